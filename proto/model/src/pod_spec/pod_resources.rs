//! Pod-level resources: the CPU and memory in `spec.resources`, which all containers of a pod share (Kubernetes, KEP-2837).
//!
//! A pod-level amount replaces the sum over the containers. Kubernetes stores the default of a missing request in the pod. Here it is
//! computed on each use, so it stays correct when a LimitRange or a webhook changes the containers.

use proto::v1::{Container, PodSpec, Quantity};

use crate::pod_spec::resize::RESOURCES;
use crate::pod_spec::sidecar;
use crate::quantity::{self, Amount};
use crate::validate::{Errors, FieldError, container};

/// The CPU request of a container that only inherits the pod's limit. Without it, the request would default to that limit.
const SMALLEST_CPU_REQUEST: &str = "1m";

/// Returns the pod-level limit of a resource.
pub fn limit<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a Quantity> {
    let limit = spec.resources.as_ref()?.limits.get(name);
    limit.filter(|limit| !parse(limit).is_zero())
}

/// Returns the pod-level request of a resource. A missing request defaults to the pod-level limit if no container requests the resource
/// (pkg/apis/core/v1/defaults.go, `defaultPodRequests`). With `None`, the sum over the containers applies.
pub fn request<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a Quantity> {
    let written = spec.resources.as_ref()?.requests.get(name);
    written.or_else(|| limit(spec, name).filter(|_| container_requests(spec, name).is_zero()))
}

/// Returns the QoS class of a pod with pod-level resources, which ignores the limits of its containers (pkg/apis/core/v1/helper/qos).
pub fn qos_class(spec: &PodSpec) -> Option<&'static str> {
    let amounts = RESOURCES.map(|name| (request(spec, name).map(parse), limit(spec, name).map(parse)));
    if amounts
        .iter()
        .all(|(request, limit)| request.is_none_or(Amount::is_zero) && limit.is_none())
    {
        return None;
    }
    let is_fixed = |name: &&str| limit(spec, name).map(parse) == Some(effective_request(spec, name));
    Some(if RESOURCES.iter().all(is_fixed) {
        "Guaranteed"
    } else {
        "Burstable"
    })
}

/// Makes the defaults explicit for the pod's node. As with the kubelet, a container without a limit gets the pod's, so that runtimes that
/// read their own cgroup and the downward API see it.
pub fn resolve_for_node(spec: &mut PodSpec) {
    for name in RESOURCES {
        let Some(limit) = limit(spec, name).cloned() else {
            continue;
        };
        let requested = effective_request(spec, name).to_decimal();
        let shared = spec.resources.get_or_insert_default();
        shared.requests.insert(name.to_owned(), requested);
        for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
            let own = container.resources.get_or_insert_default();
            if own.limits.get(name).is_some_and(|own| !parse(own).is_zero()) {
                continue;
            }
            own.limits.insert(name.to_owned(), limit.clone());
            if name == "cpu" && own.requests.get(name).is_none_or(|own| parse(own).is_zero()) {
                let text = SMALLEST_CPU_REQUEST.to_owned();
                own.requests.insert(name.to_owned(), Quantity { text });
            }
        }
    }
}

/// Returns the amounts of the containers that exceed the pod's (pkg/apis/core/validation, `validatePodResourceConsistency`). The paths are
/// relative to the spec.
pub fn excesses(spec: &PodSpec) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for name in RESOURCES {
        let bound = match spec.resources.as_ref().and_then(|it| it.requests.get(name)) {
            Some(request) => Some(("requests", request)),
            None => limit(spec, name).map(|limit| ("limits", limit)),
        };
        if let Some((field, bound)) = bound.filter(|(_, bound)| container_requests(spec, name) > parse(bound))
        {
            let message = format!("{} is less than the sum of the containers' requests", bound.text);
            errors.push(FieldError::new(format!("resources.{field}[{name}]"), message));
        }
        let Some(limit) = limit(spec, name) else { continue };
        for (list, containers) in [
            ("initContainers", &spec.init_containers),
            ("containers", &spec.containers),
        ] {
            for (index, container) in containers.iter().enumerate() {
                let own = container.resources.as_ref().and_then(|it| it.limits.get(name));
                if let Some(own) = own.filter(|own| parse(own) > parse(limit)) {
                    let message = format!("{} is more than the pod's limit {}", own.text, limit.text);
                    errors.push(FieldError::new(
                        format!("{list}[{index}].resources.limits[{name}]"),
                        message,
                    ));
                }
            }
        }
    }
    errors
}

/// Returns the CPU and memory that the containers request together.
pub(crate) fn total_requests(spec: &PodSpec) -> impl Iterator<Item = (String, Quantity)> {
    RESOURCES.into_iter().filter_map(|name| {
        let amount = Some(container_requests(spec, name)).filter(|amount| !amount.is_zero())?;
        let total = if name == "cpu" {
            amount.to_decimal()
        } else {
            amount.to_binary()
        };
        Some((name.to_owned(), total))
    })
}

pub(crate) fn validate(errors: &mut Errors, path: &str, spec: &PodSpec) {
    let Some(resources) = &spec.resources else { return };
    let mut supported = resources.clone();
    for (field, amounts) in [
        ("limits", &mut supported.limits),
        ("requests", &mut supported.requests),
    ] {
        for (name, _) in amounts.extract_if(.., |name, _| !RESOURCES.contains(&name.as_str())) {
            let message = "only cpu and memory are possible for a whole pod: move it to a container";
            errors.add(format!("{path}.resources.{field}[{name}]"), message);
        }
    }
    container::validate_resources(errors, &format!("{path}.resources"), &supported);
    for excess in excesses(spec) {
        errors.add(format!("{path}.{}", excess.path), excess.message);
    }
}

fn effective_request(spec: &PodSpec, name: &str) -> Amount {
    request(spec, name).map_or_else(|| container_requests(spec, name), parse)
}

/// Returns the largest sum over containers that run at the same time. A container's missing request defaults to its limit.
fn container_requests(spec: &PodSpec, name: &str) -> Amount {
    let one = |container: &Container| {
        let resources = container.resources.as_ref()?;
        resources
            .requests
            .get(name)
            .or(resources.limits.get(name))
            .map(parse)
    };
    let sums = sidecar::concurrent_sets(spec).into_iter().map(|containers| {
        let amounts = containers.into_iter().filter_map(one);
        amounts.fold(Amount::default(), |sum, amount| sum + amount)
    });
    sums.max().unwrap_or_default()
}

/// Validation reports an invalid quantity, which counts as 0 here.
fn parse(amount: &Quantity) -> Amount {
    quantity::from_proto(amount).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proto::v1::Pod;

    use super::*;
    use crate::{object, read};

    fn read_spec(pod: &str, first: &str) -> Result<PodSpec, String> {
        let text = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: a}}, spec: {{resources: {{{pod}}}, \
             containers: [{{name: a, image: a, resources: {{{first}}}}}, {{name: b, image: b}}]}}}}"
        );
        let mut read = read::manifests("a.yaml", text.as_bytes()).map_err(|errors| errors.to_string())?;
        Ok(object::into::<Pod>(read.remove(0).object).unwrap().spec.unwrap())
    }

    #[test]
    fn missing_request_defaults_to_the_containers_or_the_limit() {
        let both = "limits: {cpu: 2, memory: 1Gi}";
        for (pod, first, millis, class) in [
            (both, "", 2000, Some("Guaranteed")),
            (both, "requests: {cpu: 100m}", 100, Some("Burstable")),
            (both, "limits: {cpu: 2}", 2000, Some("Guaranteed")),
            (
                "requests: {cpu: 1}",
                "limits: {cpu: 500m, memory: 1Gi}",
                1000,
                Some("Burstable"),
            ),
            ("", "requests: {cpu: 100m}", 100, None),
        ] {
            let mut spec = read_spec(pod, first).unwrap();
            for _ in 0..2 {
                assert_eq!(
                    (effective_request(&spec, "cpu").cpu_millis(), qos_class(&spec)),
                    (millis, class),
                    "{pod}; {first}"
                );
                resolve_for_node(&mut spec);
            }
        }
    }

    #[test]
    fn containers_must_fit_into_the_pod() {
        for (pod, first, path) in [
            (
                "requests: {cpu: 1}",
                "requests: {cpu: 2}",
                "spec.resources.requests[cpu]",
            ),
            (
                "limits: {cpu: 1}",
                "requests: {cpu: 2}",
                "spec.resources.limits[cpu]",
            ),
            (
                "limits: {cpu: 1}",
                "limits: {cpu: 2}, requests: {cpu: 1}",
                "spec.containers[0].resources.limits[cpu]",
            ),
            (
                "limits: {cpu: 1}, requests: {cpu: 2}",
                "",
                "spec.resources.requests[cpu]",
            ),
            ("limits: {ephemeral-storage: 1Gi}", "", "only cpu and memory"),
        ] {
            let errors = read_spec(pod, first).unwrap_err();
            assert!(errors.contains(path), "{errors}");
        }
    }
}

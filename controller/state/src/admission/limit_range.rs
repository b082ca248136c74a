//! LimitRanges: default resources for containers, and bounds for pods and claims (Kubernetes, plugin/pkg/admission/limitranger). They apply
//! at creation; existing pods are not affected.

use std::collections::BTreeMap;

use model::kinds::limit_range::{CLAIM, CONTAINER, POD};
use model::pod_spec::huge_pages::{PageSize, SIZES};
use model::pod_spec::{pod_resources, resize, sidecar};
use model::quantity::{self, Amount};
use model::{Kind, object};
use proto::v1::volume::Source;
use proto::v1::{
    Container, LimitRange, LimitRangeItem, Object, ObjectMeta, PersistentVolumeClaim, PodSpec, Quantity,
};

use crate::key::ObjectKey;
use crate::store::State;

/// The annotation that lists the applied defaults, as in Kubernetes.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";

type Amounts = BTreeMap<String, Quantity>;

impl State {
    fn limit_ranges<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a str, &'a LimitRangeItem)> {
        let ranges = &self.indices.quotas.limit_ranges;
        let near = ranges.range(ObjectKey::new(Kind::LimitRange, namespace, "")..);
        let near = near.take_while(move |key| key.namespace() == namespace);
        near.filter_map(move |key| Some((key.name(), self.records.get(key)?.typed::<LimitRange>()?)))
            .flat_map(|(name, range)| {
                let items = range.spec.iter().flat_map(|spec| &spec.limits);
                items.map(move |item| (name, item))
            })
    }

    /// Fills in the missing requests and limits of a new pod. Returns whether the namespace has a default for huge pages.
    pub(super) fn apply_limit_range_defaults(
        &self,
        namespace: &str,
        meta: &mut ObjectMeta,
        spec: &mut PodSpec,
    ) -> bool {
        let (mut given, mut gives_pages) = (Vec::new(), false);
        for (_, item) in self
            .limit_ranges(namespace)
            .filter(|(_, item)| item.r#type == CONTAINER)
        {
            for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
                apply_defaults(container, item, &mut given);
            }
            // A default limit implies a default request.
            gives_pages |= item
                .default_request
                .keys()
                .any(|name| PageSize::from_resource(name).is_some());
        }
        if !given.is_empty() {
            let text = format!("LimitRanger plugin set: {}", given.join("; "));
            meta.annotations.insert(ANNOTATION.to_owned(), text);
        }
        gives_pages
    }

    /// Applies the namespace's LimitRange defaults to a new pod. The error lists every violated bound.
    pub(crate) fn apply_limit_ranges(
        &self,
        namespace: &str,
        meta: &mut ObjectMeta,
        spec: &mut PodSpec,
    ) -> Result<(), String> {
        if self.indices.quotas.limit_ranges.is_empty() {
            return Ok(());
        }
        let gives_pages = self.apply_limit_range_defaults(namespace, meta, spec);
        let mut errors = Vec::new();
        for container in spec.init_containers.iter().chain(&spec.containers) {
            errors.extend(request_above_limit(container));
        }
        let excesses = pod_resources::excesses(spec).into_iter();
        errors.extend(excesses.map(|excess| format!("with the LimitRange defaults, {excess}")));
        if gives_pages {
            errors.extend(huge_page_errors(spec));
        }
        for (name, item) in self.limit_ranges(namespace) {
            let mut check = |who: &str, requests: &Amounts, limits: &Amounts| {
                let found = violations(item, requests, limits);
                errors.extend(
                    found
                        .into_iter()
                        .map(|message| format!("limitrange {name}: {who}: {message}")),
                );
            };
            match item.r#type.as_str() {
                CONTAINER => {
                    for container in spec.init_containers.iter().chain(&spec.containers) {
                        let resources = container.resources.clone().unwrap_or_default();
                        let who = format!("container {}", container.name);
                        check(&who, &resources.requests, &resources.limits);
                    }
                }
                POD => check("the pod", &pod_totals(spec, false), &pod_totals(spec, true)),
                _ => {}
            }
        }
        match errors.is_empty() {
            true => Ok(()),
            false => Err(errors.join("; ")),
        }
    }

    /// Returns the bounds that a claim violates. An unchanged request of an existing claim (`old`) is not checked again.
    pub(crate) fn claim_out_of_bounds(&self, claim: &Object, old: Option<&Object>) -> Option<String> {
        if self.indices.quotas.limit_ranges.is_empty() {
            return None;
        }
        let requests = |claim: &Object| {
            let claim = object::of::<PersistentVolumeClaim>(claim)?;
            let resources = claim.spec.as_ref()?.resources.as_ref()?;
            Some(resources.requests.clone())
        };
        let new = requests(claim)?;
        if old.and_then(requests).as_ref() == Some(&new) {
            return None;
        }
        let namespace = &object::meta(claim).namespace;
        let ranges = self
            .limit_ranges(namespace)
            .filter(|(_, item)| item.r#type == CLAIM);
        let errors = ranges.flat_map(|(name, item)| {
            // A claim has only requests, so they count as its limits too.
            let found = violations(item, &new, &new).into_iter();
            found.map(move |message| format!("limitrange {name}: {message}"))
        });
        let errors: Vec<String> = errors.collect();
        (!errors.is_empty()).then(|| errors.join("; "))
    }
}

/// Fills in missing requests and limits, and describes them in `given`.
fn apply_defaults(container: &mut Container, item: &LimitRangeItem, given: &mut Vec<String>) {
    let resources = container.resources.get_or_insert_default();
    for (what, resources_map, defaults) in [
        ("request", &mut resources.requests, &item.default_request),
        ("limit", &mut resources.limits, &item.default),
    ] {
        let new = defaults
            .iter()
            .filter(|(name, _)| !resources_map.contains_key(*name));
        let new: Vec<(String, Quantity)> = new.map(|(name, amount)| (name.clone(), amount.clone())).collect();
        if new.is_empty() {
            continue;
        }
        let names: Vec<&str> = new.iter().map(|(name, _)| name.as_str()).collect();
        given.push(format!(
            "{} {what} for container {}",
            names.join(", "),
            container.name
        ));
        resources_map.extend(new);
    }
}

/// Detects an explicit request that exceeds a default limit.
fn request_above_limit(container: &Container) -> Option<String> {
    let resources = container.resources.as_ref()?;
    resources.requests.iter().find_map(|(name, request)| {
        let limit = resources.limits.get(name)?;
        (amount(request) > amount(limit)).then(|| {
            format!(
                "container {}: it requests {} of {name} and gets the limit {} from a LimitRange: set a limit",
                container.name, request.text, limit.text
            )
        })
    })
}

/// Validates huge pages again, because defaults can make a valid spec invalid.
fn huge_page_errors(spec: &PodSpec) -> Vec<String> {
    let mut errors = Vec::new();
    for container in spec.init_containers.iter().chain(&spec.containers) {
        let Some(resources) = &container.resources else {
            continue;
        };
        for name in SIZES.map(|size| size.resource) {
            let Some(request) = resources.requests.get(name) else {
                continue;
            };
            if resources
                .limits
                .get(name)
                .is_none_or(|limit| amount(request) < amount(limit))
            {
                errors.push(format!(
                    "container {}: it gets the request {} of {name} from a LimitRange, without an equal limit: set a limit",
                    container.name, request.text
                ));
            }
        }
    }
    for volume in &spec.volumes {
        if let Some(Source::EmptyDir(empty)) = &volume.source
            && let Err(why) = PageSize::from_medium(&empty.medium, spec)
        {
            errors.push(format!(
                "volume {}: with the LimitRange defaults, {why}",
                volume.name
            ));
        }
    }
    errors
}

/// Returns the pod's effective requests or limits: the pod-level amount, or else the largest sum over containers that run at the same time.
fn pod_totals(spec: &PodSpec, is_limit: bool) -> Amounts {
    let mut most: BTreeMap<String, Amount> = BTreeMap::new();
    for containers in sidecar::concurrent_sets(spec) {
        let mut sums: BTreeMap<&String, Amount> = BTreeMap::new();
        for resources in containers
            .iter()
            .filter_map(|container| container.resources.as_ref())
        {
            let resources_map = if is_limit {
                &resources.limits
            } else {
                &resources.requests
            };
            for (name, quantity) in resources_map {
                let sum = sums.entry(name).or_default();
                *sum = *sum + amount(quantity);
            }
        }
        for (name, sum) in sums {
            let there = most.entry(name.clone()).or_default();
            *there = (*there).max(sum);
        }
    }
    let pod_level = if is_limit {
        pod_resources::limit
    } else {
        pod_resources::request
    };
    for name in resize::RESOURCES {
        most.extend(pod_level(spec, name).map(|quantity| (name.to_owned(), amount(quantity))));
    }
    let shown = |name: &str, sum: Amount| match name {
        "cpu" => sum.to_decimal(),
        _ => sum.to_binary(),
    };
    most.into_iter()
        .map(|(name, sum)| (name.clone(), shown(&name, sum)))
        .collect()
}

/// Returns the violated bounds of one LimitRange item.
fn violations(item: &LimitRangeItem, requests: &Amounts, limits: &Amounts) -> Vec<String> {
    let mut errors = Vec::new();
    for (name, least) in &item.min {
        match requests.get(name) {
            None => errors.push(format!(
                "the minimum {name} is {}, and no request is set",
                least.text
            )),
            Some(request) if amount(request) < amount(least) => {
                errors.push(format!(
                    "the minimum {name} is {}, and the request is {}",
                    least.text, request.text
                ));
            }
            Some(_) => {}
        }
    }
    for (name, most) in &item.max {
        match limits.get(name) {
            None => errors.push(format!(
                "the maximum {name} is {}, and no limit is set",
                most.text
            )),
            Some(limit) if amount(limit) > amount(most) => {
                errors.push(format!(
                    "the maximum {name} is {}, and the limit is {}",
                    most.text, limit.text
                ));
            }
            Some(_) => {}
        }
    }
    for (name, ratio) in &item.max_limit_request_ratio {
        let of = |resources_map: &Amounts| {
            resources_map
                .get(name)
                .map_or(0, |quantity| i128::from(amount(quantity).cpu_millis()))
        };
        let (request, limit) = (of(requests), of(limits));
        if request == 0 || limit == 0 {
            let message = format!(
                "the limit of {name} may be {} times its request, and one is missing or 0",
                ratio.text
            );
            errors.push(message);
        } else if limit * 1000 > i128::from(amount(ratio).cpu_millis()) * request {
            errors.push(format!(
                "the limit of {name} is more than {} times its request",
                ratio.text
            ));
        }
    }
    errors
}

/// Parses a quantity that was validated before it was stored.
fn amount(quantity: &Quantity) -> Amount {
    quantity::from_proto(quantity).unwrap_or_default()
}

//! Warnings about pod specs that Kubernetes accepts and that behave unexpectedly in Bulkhead.

use model::pod_spec::capabilities::limitation_in_user_namespace;
use model::{default, object};
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Container, Object, PodSpec};

use super::{FieldWarning, is_workload, template_spec};
use crate::record::controller_ref;
use crate::store::State;

/// Returns the warnings for a pod or for the pod template of a workload.
pub(super) fn warnings(state: &State, applied: &Object) -> Vec<FieldWarning> {
    let Some((path, spec)) = pod_spec(applied) else {
        return Vec::new();
    };
    let mut warnings = Vec::from_iter(implied_host_users(state, applied, &path, &spec));
    for (list, containers) in [
        ("initContainers", &spec.init_containers),
        ("containers", &spec.containers),
        ("ephemeralContainers", &spec.ephemeral_containers),
    ] {
        for (index, container) in containers.iter().enumerate() {
            let path = format!("{path}.{list}[{index}].securityContext");
            warnings.extend(capability_warnings(&path, &spec, container));
            warnings.extend(root_contradiction(&path, &spec, container));
        }
    }
    warnings
}

/// Returns the field path and the value of an object's pod spec. `None` for a pod of a workload, because the workload received the
/// warnings.
fn pod_spec(applied: &Object) -> Option<(String, PodSpec)> {
    if let Some(Any::Pod(pod)) = &applied.object {
        let is_managed = controller_ref(&object::meta(applied).owner_references).is_some();
        return Some(("spec".to_owned(), pod.spec.clone().filter(|_| !is_managed)?));
    }
    let kind = object::try_kind(applied).filter(|kind| is_workload(*kind))?;
    Some((format!("{}.spec", kind.template_path()), template_spec(applied)?))
}

/// Warns that a pod loses its user namespace although its manifest requests neither that nor access to the host.
fn implied_host_users(state: &State, applied: &Object, path: &str, spec: &PodSpec) -> Option<FieldWarning> {
    if spec.host_users != Some(true) || default::shares_host(spec) || state.has_written_host_users(applied) {
        return None;
    }
    if spec.spellings.iter().any(|spelling| spelling.path == "hostUsers") {
        return None;
    }
    let cause = match default::user_namespace_obstacle(spec) {
        Some(cause) => cause,
        // Releases before field ownership stored the implied value for good. It cannot be told from a value that an unrecorded client
        // wrote, and removing it would start a rollout.
        None if state.supports(Feature::ManagedFields) && object::kind(applied).rolls_out() => {
            "nothing requires that, and the value may be left from a revision that was privileged; remove the field unless you have set it"
        }
        None => return None,
    };
    let message = format!("is true, so the pod runs without a user namespace: {cause}");
    Some((format!("{path}.hostUsers"), message))
}

fn capability_warnings(path: &str, spec: &PodSpec, container: &Container) -> Vec<FieldWarning> {
    let context = container.security_context.as_ref();
    let sets = context.and_then(|context| context.capabilities.as_ref());
    let Some(sets) = sets.filter(|_| spec.host_users != Some(true)) else {
        return Vec::new();
    };
    let warnings = sets.add.iter().enumerate().filter_map(|(index, name)| {
        let problem = match name.trim_start_matches("CAP_") {
            "ALL" => "ALL includes capabilities that have no effect in the pod's user namespace, such as MKNOD, SYS_NICE, \
                      IPC_LOCK and SYS_RESOURCE"
                .to_owned(),
            name => {
                let limitation = limitation_in_user_namespace(name)?;
                format!("{name} has no effect in the pod's user namespace: {limitation}")
            }
        };
        let message = format!("{problem}. Set hostUsers: true if the container needs the capability itself");
        Some((format!("{path}.capabilities.add[{index}]"), message))
    });
    warnings.collect()
}

/// Warns about a container that runs as root with `runAsNonRoot`. Kubernetes accepts this combination, and the kubelet refuses to start the
/// container (pkg/kubelet/kuberuntime, verifyRunAsNonRoot).
fn root_contradiction(path: &str, spec: &PodSpec, container: &Container) -> Option<FieldWarning> {
    let (own, pod) = (
        container.security_context.as_ref(),
        spec.security_context.as_ref(),
    );
    let user = own.and_then(|own| own.run_as_user);
    let user = user.or(pod.and_then(|pod| pod.run_as_user));
    let non_root = own.and_then(|own| own.run_as_non_root);
    let non_root = non_root.or(pod.and_then(|pod| pod.run_as_non_root));
    (user == Some(0) && non_root == Some(true)).then(|| {
        let message =
            "is 0 with runAsNonRoot: true, so the container will not start; change one of the two fields";
        (format!("{path}.runAsUser"), message.to_owned())
    })
}

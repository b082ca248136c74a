//! Decides whether a pod may fall back to the host's user namespace if one of its volumes cannot be idmapped.
//!
//! A tenant can provoke the fallback by choosing such a volume. So it is allowed only if validation and Pod Security would also accept the
//! pod with `hostUsers: true`.

use std::collections::BTreeMap;

use proto::v1::volume::Source;
use proto::v1::{ObjectMeta, PodSpec, Spelling};

use super::{EvaluatedPod, Standard};

/// The namespace annotation that forbids the fallback with the value `false`. On [`super::SETTINGS_NAMESPACE`], it applies to all namespaces.
pub const FALLBACK: &str = "pod-security.bulkhead.io/host-users-fallback";

/// Whether the annotations of a namespace forbid the fallback. An invalid value forbids it.
pub fn is_forbidden(annotations: &BTreeMap<String, String>) -> bool {
    annotations.get(FALLBACK).is_some_and(|value| value != "true")
}

/// Whether a pod has a user namespace and a volume that must be idmapped.
pub fn may_need_fallback(spec: &PodSpec) -> bool {
    let mut sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    spec.host_users != Some(true)
        && sources.any(|source| match source {
            Source::HostPath(_)
            | Source::Csi(_)
            | Source::Nfs(_)
            | Source::PersistentVolumeClaim(_)
            | Source::Ephemeral(_) => true,
            Source::EmptyDir(_)
            | Source::ConfigMap(_)
            | Source::Image(_)
            | Source::Secret(_)
            | Source::DownwardApi(_)
            | Source::Projected(_) => false,
        })
}

/// Returns why a pod needs its user namespace, or `None` if it may fall back. Ephemeral containers count too.
pub fn find_denial(standard: Standard, meta: Option<&ObjectMeta>, spec: &PodSpec) -> Option<String> {
    if spec.spellings.iter().any(is_explicit_false) {
        return Some(
            "the pod sets hostUsers: false; recreate it without that field, or use another volume".to_owned(),
        );
    }
    let spec = &PodSpec {
        host_users: Some(true),
        ..spec.clone()
    };
    let pod = EvaluatedPod { meta, spec, standard };
    if let Some(name) = pod
        .containers_where(|context| context.proc_mount == "Unmasked")
        .first()
    {
        return Some(format!(
            "container \"{name}\" sets procMount: Unmasked, which needs a user namespace"
        ));
    }
    let violations = standard.evaluate(meta, spec)?;
    Some(format!("the pod would then violate {violations}"))
}

/// Whether a spelling of a pod spec records that a client wrote `hostUsers: false`. The stored field has that value by default too.
pub(crate) fn is_explicit_false(spelling: &Spelling) -> bool {
    spelling.path == "hostUsers" && spelling.json == "false"
}

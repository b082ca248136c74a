//! Warnings for manifests that set `replicas` of an autoscaled workload: each apply undoes the autoscaler's work.

use model::kinds::horizontal_pod_autoscaler::target_kind;
use model::{Kind, managed_fields, object};
use proto::state::v1::Key;
use proto::v1::{HorizontalPodAutoscaler, Object};

use super::FieldWarning;
use crate::store::State;

pub(super) fn warning(state: &State, applied: &Object) -> Option<FieldWarning> {
    let kind = object::try_kind(applied)?;
    if let Some(autoscaler) = object::of::<HorizontalPodAutoscaler>(applied) {
        let target = scale_target(autoscaler)?;
        let message = format!(
            "each apply of {} resets the replicas to the value in its manifest: remove spec.replicas from that manifest",
            format_key(&target)
        );
        return manifest_sets_replicas(state, &target).then(|| ("spec.scaleTargetRef".to_owned(), message));
    }
    if !kind.has_replicas() {
        return None;
    }
    let key = object::key(applied);
    let all = state.entries(Kind::HorizontalPodAutoscaler, Some(&key.namespace), None);
    let mut all = all.filter_map(|(other, record)| Some((other, record.typed::<HorizontalPodAutoscaler>()?)));
    let (autoscaler, _) = all.find(|(_, it)| scale_target(it).as_ref() == Some(&key))?;
    let message = format!(
        "horizontalpodautoscaler/{} scales it, and each apply resets the replicas: remove the field",
        autoscaler.name()
    );
    manifest_sets_replicas(state, &key).then(|| ("spec.replicas".to_owned(), message))
}

fn scale_target(autoscaler: &HorizontalPodAutoscaler) -> Option<Key> {
    let target = autoscaler.spec.as_ref()?.scale_target_ref.as_ref()?;
    let namespace = &autoscaler.metadata.as_ref()?.namespace;
    Some(object::make_key(
        target_kind(target).ok()?,
        namespace,
        &target.name,
    ))
}

/// Whether a field manager has applied `replicas`.
fn manifest_sets_replicas(state: &State, key: &Key) -> bool {
    let is_applied =
        |object: Object| managed_fields::is_field_applied(object::meta(&object), "spec.replicas");
    if state.get(key).is_some_and(is_applied) {
        return true;
    }
    let last_applied = state.last_applied(key).into_iter();
    last_applied
        .map(|(_, last_applied)| last_applied)
        .any(|mut last_applied| {
            let pods = object::workload_mut(&mut last_applied);
            pods.and_then(|pods| *pods.replicas?).is_some()
        })
}

fn format_key(key: &Key) -> String {
    format!("{}/{}", key.kind.to_ascii_lowercase(), key.name)
}

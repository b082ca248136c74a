//! Warnings for manifests that set `replicas` of an autoscaled workload: each apply undoes the autoscaler's work.

use model::kinds::horizontal_pod_autoscaler::scaled;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{HorizontalPodAutoscaler, Object};

use super::Said;
use crate::store::State;

pub(super) fn said(state: &State, applied: &Object) -> Option<Said> {
    let kind = object::try_kind(applied)?;
    if let Some(autoscaler) = object::of::<HorizontalPodAutoscaler>(applied) {
        let target = scaled_by(autoscaler)?;
        let message = format!(
            "each apply of {} resets the replicas to the value in its manifest: remove spec.replicas from that manifest",
            shown(&target)
        );
        return says(state, &target).then(|| ("spec.scaleTargetRef".to_owned(), message));
    }
    if !kind.has_replicas() {
        return None;
    }
    let key = object::key(applied);
    let all = state.entries(Kind::HorizontalPodAutoscaler, Some(&key.namespace), None);
    let mut all = all.filter_map(|(other, record)| Some((other, record.typed::<HorizontalPodAutoscaler>()?)));
    let (autoscaler, _) = all.find(|(_, it)| scaled_by(it).as_ref() == Some(&key))?;
    let message = format!(
        "horizontalpodautoscaler/{} scales it, and each apply resets the replicas: remove the field",
        autoscaler.name()
    );
    says(state, &key).then(|| ("spec.replicas".to_owned(), message))
}

fn scaled_by(autoscaler: &HorizontalPodAutoscaler) -> Option<Key> {
    let target = autoscaler.spec.as_ref()?.scale_target_ref.as_ref()?;
    let namespace = &autoscaler.metadata.as_ref()?.namespace;
    Some(object::key_of(scaled(target).ok()?, namespace, &target.name))
}

/// Whether any field manager's last applied configuration sets `replicas`.
fn says(state: &State, key: &Key) -> bool {
    let said = state.said(key).into_iter();
    said.map(|(_, said)| said).any(|mut said| {
        let pods = object::pods(&mut said);
        pods.and_then(|pods| *pods.replicas?).is_some()
    })
}

fn shown(key: &Key) -> String {
    format!("{}/{}", key.kind.to_ascii_lowercase(), key.name)
}

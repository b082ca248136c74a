//! The identity of a StatefulSet's pods. A pod stores only its ordinal. Its hostname, labels and claim names are derived when it is
//! assembled or selected, so that all pods share one template.

use std::collections::BTreeMap;

use model::kinds::stateful_set::{POD_INDEX, POD_NAME};
use proto::v1::PodSpec;
use proto::v1::volume::Source;

/// The name of a set's pod.
pub fn pod_name(set: &str, ordinal: i32) -> String {
    format!("{set}-{ordinal}")
}

/// Returns the name of a pod's claim for a volume claim template.
pub fn claim_name(volume: &str, pod: &str) -> String {
    format!("{volume}-{pod}")
}

/// Returns the names of the StatefulSets that a claim could belong to. There can be several, because names may contain hyphens.
pub fn candidate_sets_of_claim(claim: &str) -> impl Iterator<Item = &str> {
    let pods = claim.match_indices('-').map(|(at, _)| &claim[at + 1..]);
    pods.filter_map(set_name_of_pod)
}

/// Fills in the per-pod claim names, which are empty in the template.
pub(crate) fn fill_claim_names(spec: &mut PodSpec, pod: &str) {
    for volume in &mut spec.volumes {
        if let Some(Source::PersistentVolumeClaim(source)) = &mut volume.source
            && source.claim_name.is_empty()
        {
            source.claim_name = claim_name(&volume.name, pod);
        }
    }
}

/// Clears the claim names that are empty in the template.
pub(crate) fn strip_claims(spec: &mut PodSpec, template: &PodSpec, pod: &str) {
    let mut open = template.clone();
    fill_claim_names(&mut open, pod);
    for (volume, (open, shared)) in spec
        .volumes
        .iter_mut()
        .zip(open.volumes.iter().zip(&template.volumes))
    {
        if volume == open {
            volume.source.clone_from(&shared.source);
        }
    }
}

/// Returns the name of the StatefulSet that a pod of this name would belong to.
pub fn set_name_of_pod(pod: &str) -> Option<&str> {
    let (set, ordinal) = pod.rsplit_once('-')?;
    ordinal.parse::<i32>().is_ok().then_some(set)
}

/// Adds the per-pod labels.
pub(crate) fn add_labels(labels: &mut BTreeMap<String, String>, pod: &str, ordinal: i32) {
    labels.insert(POD_NAME.to_owned(), pod.to_owned());
    labels.insert(POD_INDEX.to_owned(), ordinal.to_string());
}

/// Removes the per-pod labels.
pub(crate) fn strip_labels(labels: &mut BTreeMap<String, String>) {
    labels.remove(POD_NAME);
    labels.remove(POD_INDEX);
}

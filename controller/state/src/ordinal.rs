//! What sets the pods of a StatefulSet apart. Each keeps its ordinal alone; host name, labels and the names of its own claims are
//! put in where the pod is shown or selected, so that all of them share a template.

use std::collections::BTreeMap;

use model::kinds::stateful_set::{POD_INDEX, POD_NAME};
use proto::v1::PodSpec;
use proto::v1::volume::Source;

/// The name of a set's pod.
pub fn name(set: &str, ordinal: i32) -> String {
    format!("{set}-{ordinal}")
}

/// The name of the claim that a pod has of its own for a volume.
pub fn claim(volume: &str, pod: &str) -> String {
    format!("{volume}-{pod}")
}

/// The sets of whose pods a claim of this name may be: names may have hyphens too.
pub fn sets_of_claim(claim: &str) -> impl Iterator<Item = &str> {
    let pods = claim.match_indices('-').map(|(at, _)| &claim[at + 1..]);
    pods.filter_map(set)
}

/// Names the claims that a pod has of its own, which its template leaves open.
pub(crate) fn name_claims(spec: &mut PodSpec, pod: &str) {
    for volume in &mut spec.volumes {
        if let Some(Source::PersistentVolumeClaim(source)) = &mut volume.source
            && source.claim_name.is_empty()
        {
            source.claim_name = claim(&volume.name, pod);
        }
    }
}

/// Takes those names out, where the template leaves them open.
pub(crate) fn strip_claims(spec: &mut PodSpec, template: &PodSpec, pod: &str) {
    let mut open = template.clone();
    name_claims(&mut open, pod);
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

/// The set whose pod may have this name.
pub fn set(pod: &str) -> Option<&str> {
    let (set, ordinal) = pod.rsplit_once('-')?;
    ordinal.parse::<i32>().is_ok().then_some(set)
}

/// Puts in the labels that a pod has of its own.
pub(crate) fn label(labels: &mut BTreeMap<String, String>, pod: &str, ordinal: i32) {
    labels.insert(POD_NAME.to_owned(), pod.to_owned());
    labels.insert(POD_INDEX.to_owned(), ordinal.to_string());
}

/// Takes them out.
pub(crate) fn strip(labels: &mut BTreeMap<String, String>) {
    labels.remove(POD_NAME);
    labels.remove(POD_INDEX);
}

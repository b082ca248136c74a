//! Copies a Deployment's annotations to its ReplicaSets, because `kubectl rollout undo` replaces the Deployment's annotations with those
//! of a ReplicaSet (Kubernetes, `copyDeploymentAnnotationsToReplicaSet`).

use std::collections::BTreeMap;

use model::annotations::rollout;
use state::REVISION_ANNOTATION;

use super::{CHANGE_CAUSE, DeploymentSync};

/// Helm and Argo CD recognize their objects by these annotations.
const OWNERSHIP: [&str; 3] = [
    "argocd.argoproj.io/tracking-id",
    "meta.helm.sh/release-name",
    "meta.helm.sh/release-namespace",
];
/// An undo keeps the Deployment's own values of these annotations.
const SKIPPED: [&str; 6] = [
    REVISION_ANNOTATION,
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
    "deployment.kubernetes.io/revision-history",
    "deprecated.deployment.rollback.to",
    "kubectl.kubernetes.io/last-applied-configuration",
];
/// As in Kubernetes, a ReplicaSet keeps an annotation that its Deployment has lost. Above this size, the limit for the annotations of one
/// object, it loses them too.
const RETAINED_BYTES_MAX: usize = 256 << 10;

impl DeploymentSync<'_> {
    /// Copies the annotations that every revision needs, so that no undo turns off a rollout feature or removes the Deployment from its
    /// release.
    pub(super) fn copy_shared_annotations(&self, annotations: &mut BTreeMap<String, String>) {
        for key in rollout::keys().chain(OWNERSHIP) {
            match self.meta.annotations.get(key) {
                Some(value) => annotations.insert(key.to_owned(), value.clone()),
                None => annotations.remove(key),
            };
        }
    }

    /// Copies the annotations that belong to the current revision.
    pub(super) fn copy_user_annotations(&self, annotations: &mut BTreeMap<String, String>) {
        let own = &self.meta.annotations;
        let copied = own.iter().filter(|(key, _)| is_user_annotation(key));
        annotations.extend(copied.map(|(key, value)| (key.clone(), value.clone())));
        let bytes: usize = annotations
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        if bytes > RETAINED_BYTES_MAX {
            annotations.retain(|key, _| own.contains_key(key) || !is_user_annotation(key));
        }
    }
}

/// The change cause and Bulkhead's annotations have rules of their own.
fn is_user_annotation(key: &str) -> bool {
    !SKIPPED.contains(&key) && key != CHANGE_CAUSE && !key.starts_with("bulkhead.io/")
}

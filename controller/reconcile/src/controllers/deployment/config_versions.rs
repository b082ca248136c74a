//! Stores the configuration versions of each ReplicaSet so that only the current one has the Deployment's template
//! ([`model::config_rollout`]).

use std::collections::BTreeMap;

use model::config_rollout::{CURRENT_VERSIONS_ANNOTATION, VERSIONS_ANNOTATION, replica_set_template};
use proto::Feature;
use proto::v1::{PodTemplateSpec, ReplicaSet};

use super::DeploymentSync;

/// Distinguishes the template of a revision from before configuration rollouts were enabled. It lists no version.
const NO_VERSIONS: &str = "none";

impl DeploymentSync<'_> {
    /// Updates the ReplicaSet's `annotations`, and returns its template if that must change. Its pods are the same either way.
    pub(super) fn place_versions(
        &self,
        set: &ReplicaSet,
        is_current: bool,
        annotations: &mut BTreeMap<String, String>,
    ) -> Option<PodTemplateSpec> {
        if !self.view.state.supports(Feature::RolloutsInStatus) {
            return None;
        }
        let mut template = replica_set_template(set)?;
        annotations.remove(CURRENT_VERSIONS_ANNOTATION);
        let config = self.deployment.status.as_ref().and_then(|it| it.config.as_ref());
        if config.is_some_and(|it| !it.sources.is_empty()) {
            let own = &mut template.metadata.get_or_insert_default().annotations;
            if !is_current {
                own.entry(VERSIONS_ANNOTATION.to_owned())
                    .or_insert_with(|| NO_VERSIONS.to_owned());
            } else if let Some(versions) = own.remove(VERSIONS_ANNOTATION) {
                annotations.insert(CURRENT_VERSIONS_ANNOTATION.to_owned(), versions);
            }
        }
        (set.spec.as_ref()?.template.as_ref() != Some(&template)).then_some(template)
    }
}

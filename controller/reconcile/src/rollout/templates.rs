//! Reads and compares the pod templates of a workload's revisions.

use model::Kind;
use model::apply::equality::templates_equal;
use model::config_rollout::{self, Versions};
use proto::v1::{ControllerRevision, PodTemplateSpec};
use state::State;
use state::key::ObjectKey;
use state::record::Record;

/// The template annotation that `rollout restart` sets.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// Returns the template of a ReplicaSet or ControllerRevision.
pub(crate) fn revision_template(record: &Record) -> Option<PodTemplateSpec> {
    match record.replica_set() {
        Some(set) => config_rollout::replica_set_template(set),
        None => record
            .typed::<ControllerRevision>()?
            .data
            .as_ref()?
            .template
            .clone(),
    }
}

/// Returns the template of a workload's revision.
pub(crate) fn find_template(state: &State, workload: &ObjectKey, revision: &str) -> Option<PodTemplateSpec> {
    let kind = match workload.kind {
        Kind::Deployment => Kind::ReplicaSet,
        _ => Kind::ControllerRevision,
    };
    revision_template(
        state
            .records()
            .get(&ObjectKey::new(kind, workload.namespace(), revision))?,
    )
}

/// Whether two templates are equivalent except for the versions of their configuration.
pub(crate) fn differ_only_in_versions(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let [one, other] = [one, other].map(|it| config_rollout::with_versions(it, &Versions::new()));
    templates_equal(&one, &other)
}

/// Like [`differ_only_in_versions`], but also ignores a restart, which commonly follows the rotation of a Secret.
pub(crate) fn is_same_release(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    templates_equal(&manifest_template(one), &manifest_template(other))
}

/// Returns the part of a template that a manifest determines.
pub(crate) fn manifest_template(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = config_rollout::with_versions(template, &Versions::new());
    template
        .metadata
        .get_or_insert_default()
        .annotations
        .remove(RESTARTED_AT);
    template
}

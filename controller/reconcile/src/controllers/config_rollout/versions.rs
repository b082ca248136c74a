//! Selects the version of each source that new pods use. The first matching row decides:
//!
//! | since the last reconcile | version |
//! |---|---|
//! | the values of the source have changed | the latest |
//! | the template was replaced by that of a revision: a rollback | that revision's, which pins the source |
//! | the template is unchanged, or only restarted | the same as before |
//! | the template has changed otherwise | the latest |

use std::collections::BTreeMap;

use model::apply::equality::templates_equal;
use model::config_rollout::{self, ABSENT, Need, Source, Versions};
use model::pod_spec::template_hash;
use proto::v1::{ConfigRolloutStatus, ConfigSourceStatus, PodTemplateSpec};
use state::event::PendingEvent;

use super::ConfigSync;
use crate::rollout::manifest_template;

/// The versions for new pods, with the status and the events that describe them.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) current: Versions,
    pub(super) status: ConfigRolloutStatus,
    pub(super) events: Vec<PendingEvent>,
}

/// Selects the versions. `latest` has no entry for a source that has never been copied; its reference is left unchanged.
pub(super) fn select(sync: &ConfigSync, sources: &BTreeMap<Source, Need>, latest: &Versions) -> Selection {
    let recorded: BTreeMap<Source, &ConfigSourceStatus> = sync.workload.entries().collect();
    let requested = requested_versions(sync);
    let subject = sync.subject();
    let mut selection = Selection::default();
    for (source, need) in sources {
        let latest = latest.get(source).map_or("", String::as_str);
        let before = recorded.get(source);
        let is_available = |version: &str| match version {
            ABSENT => *need == Need::Optional,
            _ => sync.copies.contains(source, version),
        };
        let current = match requested.get(source).filter(|version| *version != latest) {
            _ if before.is_some_and(|before| before.latest_version != latest) => {
                let message = format!("{source} has changed");
                selection.events.push(subject.normal("ConfigChanged", message));
                latest
            }
            Some(version) if config_rollout::is_shared(version) => latest,
            Some(version) if is_available(version) => {
                if before.is_none_or(|before| before.current_version != *version) {
                    let message = config_rollout::pin_notice(source, version);
                    selection.events.push(subject.normal("ConfigPinned", message));
                }
                version.as_str()
            }
            Some(version) => {
                let copy = source.copy_name(version);
                let message =
                    format!("the copy {copy} was deleted, so new pods get the current values of {source}");
                selection
                    .events
                    .push(subject.warning("ConfigCopyMissing", message));
                latest
            }
            None => latest,
        };
        selection.add(source, latest, current);
    }
    let mut entries = selection.status.sources.iter();
    if entries.any(|entry| entry.current_version != entry.latest_version) {
        selection.status.pinned_template_hash = written_hash(sync.workload.template);
    }
    selection
}

impl Selection {
    fn add(&mut self, source: &Source, latest: &str, current: &str) {
        if !current.is_empty() {
            self.current.insert(source.clone(), current.to_owned());
        }
        self.status.sources.push(ConfigSourceStatus {
            kind: source.kind.as_str().to_owned(),
            name: source.name.clone(),
            latest_version: latest.to_owned(),
            current_version: current.to_owned(),
            changed: false,
            rotation_time: None,
            rotation_blocked: false,
        });
    }
}

/// Returns the versions that a rollback has requested, now or earlier. Versions in any other template are ignored: they come from an
/// exported manifest, or the user has not touched them.
fn requested_versions(sync: &ConfigSync) -> Versions {
    let template = sync.workload.template;
    let written = config_rollout::versions(template);
    let in_use = sync.workload.current_versions();
    let pinned_hash = sync
        .workload
        .status
        .map_or("", |status| &status.pinned_template_hash);
    let is_still_pinned = !pinned_hash.is_empty() && pinned_hash == written_hash(template);
    // The common cases need no comparison of templates.
    if written == in_use && (is_still_pinned || pinned_hash.is_empty()) {
        return written;
    }
    let is_restored = |revision: &PodTemplateSpec| {
        config_rollout::versions(revision) == written && templates_equal(revision, template)
    };
    if !written.is_empty() && sync.revisions.values().any(is_restored) {
        written
    } else if is_still_pinned {
        in_use
    } else {
        Versions::new()
    }
}

/// Hashes the part of a template that a manifest determines.
fn written_hash(template: &PodTemplateSpec) -> String {
    template_hash::compute(&manifest_template(template))
}

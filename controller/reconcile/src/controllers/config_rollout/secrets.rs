//! The rules that let a changed Secret reach the pods in every case, because its old values may stop working.

use std::collections::BTreeMap;

use model::config_rollout::{self, Need, SHARED_PREFIX, SOURCES_MAX, Source, Versions};
use model::{Kind, object, rollout};
use proto::Feature;
use proto::v1::{ConfigRolloutStatus, ConfigSourceStatus, Deployment, Object, RolloutStatus};
use state::event::PendingEvent;
use state::record::timestamp;

use super::ConfigSync;
use crate::controllers::ReconcileResult;
use crate::rollout::{find_template, is_same_release};

impl ConfigSync<'_> {
    /// Adds the Secrets of the revisions that a rollback may restore, as far as [`SOURCES_MAX`] allows. A failed template may lack them.
    pub(super) fn with_stable_secrets(&self, own: &BTreeMap<Source, Need>) -> BTreeMap<Source, Need> {
        let mut all = own.clone();
        let status = rollout::status(self.object).filter(|_| self.workload.is_enabled());
        let names = status
            .into_iter()
            .flat_map(|it| [&it.stable_revision, &it.revision]);
        for template in names.filter_map(|name| find_template(self.view.state, self.key, name)) {
            let copied = config_rollout::versions(&template);
            for (source, need) in config_rollout::sources(&template) {
                if copied.contains_key(&source) && all.len() < SOURCES_MAX && self.must_advance(&source) {
                    all.entry(source).or_insert(need);
                }
            }
        }
        all
    }

    /// Takes the Secrets out of `missing`, and creates their copies. If a quota rejects those, it selects versions without a copy, and
    /// returns the warnings.
    pub(super) fn copy_or_share_secrets(
        &self,
        result: &mut ReconcileResult,
        latest: &mut Versions,
        missing: &mut BTreeMap<Source, Object>,
    ) -> Vec<PendingEvent> {
        let (sources, copies): (Vec<Source>, Vec<Object>) = missing
            .extract_if(.., |source, _| self.must_advance(source))
            .unzip();
        let mut events = Vec::new();
        if !copies.is_empty()
            && let Err(rejection) = self.copies.create(result, copies)
        {
            for source in sources {
                let Some(shared) = self.copies.stored(source.kind, &source.name) else {
                    continue;
                };
                let message = format!(
                    "new pods use the shared {source}, so a rollback cannot restore its values: {rejection}"
                );
                events.push(self.subject().warning("FailedConfigCopy", message));
                latest.insert(
                    source,
                    format!("{SHARED_PREFIX}{}", object::meta(shared).resource_version),
                );
            }
        }
        events
    }

    /// Whether a source gets a new version regardless of quotas. The pods of an unchanged Secret without any version have its values.
    pub(super) fn must_advance(&self, source: &Source) -> bool {
        source.kind == Kind::Secret
            && self.view.state.supports(Feature::RolloutsInStatus)
            && self
                .entry(source)
                .is_none_or(|it| it.changed || !it.latest_version.is_empty())
    }

    /// Returns the stored status of a source.
    pub(super) fn entry(&self, source: &Source) -> Option<&ConfigSourceStatus> {
        let mut entries = self.workload.status?.sources.iter();
        entries.find(|it| it.name == source.name && it.kind == source.kind.as_str())
    }

    /// Returns `rotatedVersions` for the configuration `new`. A Secret that changes together with the template or a ConfigMap is part of
    /// that release: it may be the cause of a failure, so the stable pods must not get it.
    pub(super) fn rotated_versions(
        &self,
        managed: &RolloutStatus,
        new: Option<&ConfigRolloutStatus>,
    ) -> Vec<String> {
        if !self.view.state.supports(Feature::RolloutsInStatus) {
            return Vec::new();
        }
        let entries = || new.into_iter().flat_map(|it| &it.sources);
        let last = find_template(self.view.state, self.key, &managed.revision);
        let is_rotation = new.is_some_and(|it| self.changes_only_secrets(it))
            && last.is_some_and(|last| is_same_release(&last, self.workload.template));
        let unpinned = entries().filter(|it| is_secret(it) && it.current_version == it.latest_version);
        let rotated = unpinned.filter(|it| {
            (is_rotation && self.has_changed(it)) || managed.rotated_versions.contains(&it.latest_version)
        });
        rotated
            .map(|it| it.latest_version.clone())
            .filter(|version| !version.is_empty())
            .collect()
    }

    /// Sets `rotationTime` for the Secrets whose latest version is not part of a release.
    pub(super) fn mark_rotations(&self, new: &mut ConfigRolloutStatus) {
        let may_rotate =
            self.view.state.supports(Feature::RolloutsInStatus) && self.changes_only_secrets(new);
        for entry in new.sources.iter_mut().filter(|it| is_secret(it)) {
            entry.rotation_time = match self.has_changed(entry) {
                true => (may_rotate && !self.has_new_template()).then(|| timestamp(self.view.now)),
                false => self.stored_entry(entry).and_then(|it| it.rotation_time),
            };
        }
    }

    /// Whether the template has changed together with the configuration.
    fn has_new_template(&self) -> bool {
        let spec = object::of::<Deployment>(self.object).and_then(|it| it.spec.as_ref());
        // The template of a paused Deployment gets no revision. `changeTime` shows that the configuration was written separately.
        let is_earlier = spec.is_some_and(|it| it.paused)
            && self.workload.status.is_some_and(|it| it.change_time.is_some());
        !is_earlier
            && !self
                .revisions
                .values()
                .any(|it| is_same_release(it, self.workload.template))
    }

    fn changes_only_secrets(&self, new: &ConfigRolloutStatus) -> bool {
        new.sources
            .iter()
            .all(|it| is_secret(it) || !self.has_changed(it))
    }

    fn has_changed(&self, new: &ConfigSourceStatus) -> bool {
        self.stored_entry(new)
            .is_some_and(|it| it.latest_version != new.latest_version)
    }

    fn stored_entry(&self, new: &ConfigSourceStatus) -> Option<&ConfigSourceStatus> {
        self.entry(&Source::from_status(new)?)
    }
}

fn is_secret(entry: &ConfigSourceStatus) -> bool {
    entry.kind == Kind::Secret.as_str()
}

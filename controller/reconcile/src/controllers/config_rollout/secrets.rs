//! The rules that let a changed Secret reach the pods in every case, because its old values may stop working.

use std::collections::BTreeMap;

use model::config_rollout::{self, Need, SHARED_PREFIX, SOURCES_MAX, Source, Versions};
use model::{Kind, object, rollout};
use proto::v1::{ConfigRolloutStatus, ConfigSourceStatus, Object, RolloutStatus};
use state::event::PendingEvent;
use state::schema_level::ROLLOUTS_IN_STATUS;

use super::ConfigSync;
use crate::controllers::ReconcileResult;
use crate::rollout::{differ_only_in_versions, find_template};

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
            && self.view.state.level() >= ROLLOUTS_IN_STATUS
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
        if self.view.state.level() < ROLLOUTS_IN_STATUS {
            return Vec::new();
        }
        let entries = || new.into_iter().flat_map(|it| &it.sources);
        let has_changed = |entry: &ConfigSourceStatus| {
            let before = Source::from_status(entry).and_then(|source| self.entry(&source));
            before.is_some_and(|it| it.latest_version != entry.latest_version)
        };
        let is_secret = |entry: &ConfigSourceStatus| entry.kind == Kind::Secret.as_str();
        let last = find_template(self.view.state, self.key, &managed.revision);
        let is_rotation = entries().all(|it| is_secret(it) || !has_changed(it))
            && last.is_some_and(|last| differ_only_in_versions(&last, self.workload.template));
        let unpinned = entries().filter(|it| is_secret(it) && it.current_version == it.latest_version);
        let rotated = unpinned.filter(|it| {
            (is_rotation && has_changed(it)) || managed.rotated_versions.contains(&it.latest_version)
        });
        rotated
            .map(|it| it.latest_version.clone())
            .filter(|version| !version.is_empty())
            .collect()
    }
}

//! Keeps the configuration versions in a workload's status up to date ([`model::config_rollout`]).
//!
//! It runs before the workload's own controller, which therefore never creates a revision from an outdated template. Each reconcile takes
//! the first of these steps that has work:
//!
//! 1. Wait for the rest of a change.
//! 2. Adopt the orphaned copies that the revisions use.
//! 3. Copy the sources that have new values ([`copies`]).
//! 4. Write the versions to the status ([`versions`]), and remove those that a rollback has written into the template.
//! 5. Revoke the rotated Secrets that were rolled back.
//! 6. Delete the copies that nothing uses.
//!
//! When the workload's controller has no work either, the remaining pods get rotated Secrets [`in_place`].

mod copies;
mod in_place;
mod secrets;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

use model::config_rollout::{self, Need, Source, Versions, Workload};
use model::{object, rollout};
use proto::Feature;
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{ConfigRolloutStatus, Object, PodTemplateSpec};
use state::event::{EventSubject, PendingEvent};
use state::key::ObjectKey;
use state::record::{Record, millis};

use self::copies::Copies;
use super::{ReconcileContext, ReconcileResult, expect_version, set_status};
use crate::rollout::revision_template;

/// Time from the first change of a source to its rollout. kubectl and Helm write one object at a time, and without this wait an upgrade
/// would leave a revision with the new values and the old image. Later changes do not extend it, because the workload's own controller
/// waits too.
const SETTLE_MS: i64 = 2_000;

/// Reconciles a workload's configuration, and runs `controller` once that is up to date.
pub(super) fn reconcile_before(
    controller: fn(&ReconcileContext, &ObjectKey) -> ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
) -> ReconcileResult {
    let Some(sync) = ConfigSync::new(view, key) else {
        return controller(view, key);
    };
    let own = sync.run();
    if !own.steps.is_empty() || own.requeue_at.is_some() {
        return own;
    }
    let mut result = controller(view, key);
    // A controller with work may be about to create the pod that tests the new values.
    if result.steps.is_empty() {
        sync.deliver_rotations(&mut result);
    }
    result.is_quota_blocked |= own.is_quota_blocked;
    result
}

/// Returns the template of a workload's current revision: the written one, with the versions of its configuration.
pub(super) fn current_template(view: &ReconcileContext, key: &ObjectKey) -> Option<PodTemplateSpec> {
    match view.state.records().get(key)? {
        Record::Whole(object) => Some(Workload::from_object(object)?.revision_template()),
        Record::Pod(_) => None,
    }
}

/// One reconcile of a workload's configuration.
struct ConfigSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    object: &'a Object,
    workload: Workload<'a>,
    /// The templates of the workload's ReplicaSets or ControllerRevisions, by name.
    revisions: BTreeMap<&'a str, PodTemplateSpec>,
    copies: Copies<'a>,
}

impl<'a> ConfigSync<'a> {
    /// Returns `None` for a workload that has nothing to copy or to clean up.
    fn new(view: &'a ReconcileContext<'a>, key: &'a ObjectKey) -> Option<ConfigSync<'a>> {
        let record = view.state.records().get(key)?;
        let Record::Whole(object) = record else {
            return None;
        };
        let workload = Workload::from_object(object)?;
        let is_involved = workload.is_enabled()
            || workload.status.is_some()
            || !config_rollout::versions(workload.template).is_empty();
        if !is_involved
            || !view.state.supports(Feature::ConfigRollouts)
            || record.is_terminating()
            || view.is_namespace_terminating(key.namespace())
        {
            return None;
        }
        let owned = view.state.owned(&workload.meta.uid);
        Some(ConfigSync {
            view,
            key,
            object,
            workload,
            revisions: owned
                .filter_map(|(key, record)| Some((key.name(), revision_template(record)?)))
                .collect(),
            copies: Copies::new(view, key, workload.meta),
        })
    }

    fn run(&self) -> ReconcileResult {
        let mut result = ReconcileResult::default();
        result.requeue(self.settle_deadline());
        if result.requeue_at.is_some() {
            return result;
        }
        let in_revisions = self.revisions.values().flat_map(config_rollout::versions);
        let mut used: BTreeSet<(Source, String)> = in_revisions.collect();
        self.copies.adopt(&mut result, &used);
        if !result.steps.is_empty() {
            return result;
        }
        let (own_sources, mut message) = self.sources();
        let sources = self.with_stable_secrets(&own_sources);
        let (mut latest, mut missing) = self.latest_versions(&sources);
        let mut events = self.copy_or_share_secrets(&mut result, &mut latest, &mut missing);
        if !result.steps.is_empty() {
            return result;
        }
        if !missing.is_empty() {
            let Err(rejection) = self.copies.create(&mut result, missing.into_values().collect()) else {
                return result;
            };
            // Only Secrets advance, because the new values of other ConfigMaps may depend on the rejected one.
            latest.retain(|source, _| self.must_advance(source));
            for (source, version) in self.recorded_latest_versions() {
                latest.entry(source).or_insert(version);
            }
            message = format!(
                "cannot copy its configuration: {rejection}; raise the quota or lower revisionHistoryLimit"
            );
            result.is_quota_blocked = true;
        }
        let mut selection = versions::select(self, &sources, &latest);
        selection
            .current
            .retain(|source, _| own_sources.contains_key(source));
        self.mark_rotations(&mut selection.status);
        events.extend(self.mark_blocked_rotations(&mut selection.status));
        events.extend(selection.events);
        if !message.is_empty() && self.workload.status.is_none_or(|it| it.message != message) {
            events.push(self.subject().warning("FailedConfigCopy", message.clone()));
        }
        // After the annotation is removed, the status remains as long as there are copies to delete.
        let status = (self.workload.is_enabled() || !self.copies.is_empty()).then_some(ConfigRolloutStatus {
            message,
            ..selection.status
        });
        self.write(&mut result, &selection.current, status, events);
        if result.steps.is_empty() {
            self.revoke_rotations(&mut result);
        }
        if result.steps.is_empty() {
            used.extend(latest.into_iter().chain(selection.current));
            used.extend(self.copies.superseding_versions());
            self.copies.delete_unused(&mut result, &used);
        }
        result
    }

    /// Returns the end of the wait for further changes, if that is still ahead.
    fn settle_deadline(&self) -> Option<i64> {
        let changed = millis(Some(self.workload.status?.change_time.as_ref()?));
        // The time comes from the clock of any member. A time far in the future is ignored.
        let is_recent = changed.abs_diff(self.view.now) < SETTLE_MS.unsigned_abs();
        is_recent.then(|| changed.saturating_add(SETTLE_MS))
    }

    /// Returns the sources to copy, or none and the reason.
    fn sources(&self) -> (BTreeMap<Source, Need>, String) {
        if !self.workload.is_enabled() {
            return Default::default();
        }
        let sources = config_rollout::sources(self.workload.template);
        match config_rollout::limit_error(sources.len()) {
            None => (sources, String::new()),
            // Admission refuses this, but a rollback may restore such a template from before the annotation was set.
            Some(message) => (BTreeMap::new(), message),
        }
    }

    fn recorded_latest_versions(&self) -> Versions {
        let entries = self.workload.entries();
        let copied = entries.filter(|(_, entry)| !entry.latest_version.is_empty());
        copied
            .map(|(source, entry)| (source, entry.latest_version.clone()))
            .collect()
    }

    /// Returns the version that holds each source's values, and the copies to create for the sources that have none.
    fn latest_versions(&self, sources: &BTreeMap<Source, Need>) -> (Versions, BTreeMap<Source, Object>) {
        let recorded = self.recorded_latest_versions();
        let (mut latest, mut missing) = (Versions::new(), BTreeMap::new());
        for (source, need) in sources {
            let recorded = recorded.get(source).map(String::as_str);
            let version = match (self.copies.stored(source.kind, &source.name), need) {
                // A copy would only restart the pods once more.
                (Some(_), _)
                    if recorded.is_some_and(config_rollout::is_shared)
                        && self.entry(source).is_some_and(|it| !it.changed) =>
                {
                    recorded
                }
                (Some(shared), _) => {
                    let found = self.copies.find_equal(source, shared, recorded);
                    if found.is_none() {
                        missing.insert(source.clone(), self.copies.build(source, shared));
                    }
                    found
                }
                (None, Need::Optional) => Some(config_rollout::ABSENT),
                // No pod could start without a required source, so its deletion changes nothing.
                (None, Need::Required) => recorded.filter(|version| {
                    config_rollout::is_shared(version) || self.copies.contains(source, version)
                }),
            };
            latest.extend(version.map(|version| (source.clone(), version.to_owned())));
        }
        (latest, missing)
    }

    /// Writes the template and the status in one transaction, if either differs.
    fn write(
        &self,
        result: &mut ReconcileResult,
        current: &Versions,
        status: Option<ConfigRolloutStatus>,
        events: Vec<PendingEvent>,
    ) {
        let mut operations = Vec::new();
        let template = match self.view.state.supports(Feature::RolloutsInStatus) {
            true => config_rollout::with_versions(self.workload.template, &Versions::new()),
            // An older leader reads the versions from the template.
            false => config_rollout::with_versions(self.workload.template, current),
        };
        if template != *self.workload.template {
            let mut object = self.object.clone();
            if let Some(fields) = object::workload_mut(&mut object) {
                *fields.template = Some(template);
            }
            operations.push(Op::Put(Box::new(Put { object: Some(object) })));
        }
        if status.as_ref() != self.workload.status {
            let mut object = object::with_key(self.key.kind, self.key.namespace(), self.key.name());
            object::meta_mut(&mut object)
                .uid
                .clone_from(&self.workload.meta.uid);
            object::copy_status(&mut object, self.object);
            if let Some(Some(managed)) = rollout::status_mut(&mut object) {
                managed.rotated_versions = self.rotated_versions(managed, status.as_ref());
            }
            config_rollout::set_status(&mut object, status);
            operations.push(set_status(object, Vec::new()));
        }
        if !operations.is_empty() {
            let unchanged = expect_version(self.key, &self.workload.meta.resource_version);
            result.add_step(vec![unchanged], operations, events);
        }
    }

    fn subject(&self) -> EventSubject<'_> {
        EventSubject {
            key: self.key,
            uid: &self.workload.meta.uid,
            version: &self.workload.meta.resource_version,
            now: self.view.now,
        }
    }
}

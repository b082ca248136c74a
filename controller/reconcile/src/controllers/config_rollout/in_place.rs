//! Brings a rotated Secret to the pods that no rollout replaces, as Kubernetes does for every mounted Secret.
//!
//! The decision does not depend on the cause, such as a pause, a partition, `OnDelete` or missing capacity. When the pods have stopped
//! changing, the copies that they still use get an annotation with the rotated version, and the nodes receive that version's values under
//! the old names. The copies keep their own values, so a rollback only removes the annotation.
//!
//! Only evidence against the new values holds them back: pods that differ from ready ones by nothing else run, but do not become ready.
//! The status then reports the rotation as blocked.

use model::config_rollout::{
    ABSENT, ROTATION_BLOCKED, SUPERSEDED_ANNOTATION, Source, blocked_rotation_notice, versions,
};
use model::{Kind, object, rollout};
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::object::Object as Any;
use proto::v1::{ConfigRolloutStatus, ConfigSourceStatus, Object, PodTemplateSpec, Secret};
use state::event::PendingEvent;
use state::key::ObjectKey;
use state::record::{PodRecord, millis};

use super::ConfigSync;
use super::copies::superseded_by;
use crate::controllers::{ReconcileResult, expect_version};
use crate::rollout::{
    describes_pull_failure, is_same_release, is_unschedulable, is_waiting_to_start, revision_pods,
};

/// A rollout has stopped if no pod has terminated or become available for this long.
const QUIET_MS: i64 = 10_000;
/// The longest wait for a rollout that has not stopped, and for the start of a pod that tests the new values.
const ROLLOUT_WAIT_MS_MAX: i64 = 300_000;

/// The treatment of a Secret's latest version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// It is a rotation at this time, which all pods must get.
    Required(i64),
    /// No further pod gets it in place.
    Suspended,
    /// It was rolled back, so the pods that got it in place return to the values of their revision.
    Revoked,
}

/// A revision that uses the Secret.
struct Revision<'a> {
    name: &'a str,
    template: &'a PodTemplateSpec,
    version: String,
}

/// A rotation that some pods have not received.
struct PendingRotation<'a> {
    rotated_at: i64,
    /// The revisions with the new values.
    rotated: Vec<Revision<'a>>,
    /// The other revisions that have pods.
    outdated: Vec<Revision<'a>>,
    /// The copies to supersede.
    copies: Vec<&'a Object>,
    /// The Secret has lost a key, which can keep a pod from starting.
    removes_keys: bool,
    is_blocked: bool,
}

impl PendingRotation<'_> {
    /// Returns the time from which unready pods block the rotation.
    fn deadline(&self) -> i64 {
        self.rotated_at.saturating_add(ROLLOUT_WAIT_MS_MAX)
    }
}

impl ConfigSync<'_> {
    /// Returns the copies that a rollback uses to their own values. This must precede the creation of the rollback's pods.
    pub(super) fn revoke_rotations(&self, result: &mut ReconcileResult) {
        for (source, entry) in self.workload.entries() {
            for (version, copy) in self.copies.list(&source) {
                let is_revoked = superseded_by(copy).is_some_and(|by| {
                    version == entry.current_version
                        || (by == entry.latest_version && self.delivery(&source, entry) == Delivery::Revoked)
                });
                if is_revoked {
                    self.supersede(result, &source, copy, None);
                }
            }
        }
    }

    /// Supersedes the outdated copies that pods use, or schedules that.
    pub(super) fn deliver_rotations(&self, result: &mut ReconcileResult) {
        for (source, entry) in self.workload.entries() {
            let Some(rotation) = self.pending_rotation(&source, entry) else {
                continue;
            };
            let Some(proven_at) = self.trial_end(&rotation) else {
                // After the deadline, a change of a pod's readiness triggers the next reconcile.
                result.requeue(Some(rotation.deadline()).filter(|time| *time > self.view.now));
                continue;
            };
            let due = proven_at.max(self.rollout_wait_end(&rotation.rotated, rotation.rotated_at));
            if due > self.view.now {
                result.requeue(Some(due));
                continue;
            }
            for copy in rotation.copies {
                self.supersede(result, &source, copy, Some(&entry.latest_version));
            }
        }
    }

    /// Sets `rotationBlocked`, and returns a warning for each rotation that becomes blocked.
    pub(super) fn mark_blocked_rotations(&self, new: &mut ConfigRolloutStatus) -> Vec<PendingEvent> {
        let mut events = Vec::new();
        for entry in &mut new.sources {
            let Some(source) = Source::from_status(entry) else {
                continue;
            };
            let blocked = self
                .pending_rotation(&source, entry)
                .filter(|it| it.deadline() <= self.view.now && self.trial_end(it).is_none());
            let was_blocked = blocked.map(|it| it.is_blocked);
            entry.rotation_blocked = was_blocked.is_some();
            if was_blocked == Some(false) {
                events.push(
                    self.subject()
                        .warning(ROTATION_BLOCKED, blocked_rotation_notice(&source)),
                );
            }
        }
        events
    }

    fn delivery(&self, source: &Source, entry: &ConfigSourceStatus) -> Delivery {
        let latest = &entry.latest_version;
        if entry.current_version != *latest {
            return Delivery::Revoked;
        }
        if entry.rotation_time.is_none() || latest.is_empty() || latest == ABSENT {
            return Delivery::Suspended;
        }
        // A managed rollout drops a version from `rotatedVersions` when it blames a failure on it.
        let blaming = rollout::status(self.object).filter(|it| !it.rotated_versions.contains(latest));
        let failure = blaming.into_iter().flat_map(|it| &it.failures).rfind(|it| {
            let template = self.revisions.get(it.revision.as_str());
            !it.retried && template.is_some_and(|it| versions(it).get(source) == Some(latest))
        });
        // A retry tests the values again, so the waits for its pods restart.
        let retry = blaming.filter(|it| {
            it.failures
                .iter()
                .any(|one| one.retried && one.revision == it.revision)
        });
        let retried_at = millis(retry.and_then(|it| it.start_time.as_ref()));
        match failure {
            Some(it) if it.reason != "ProgressDeadlineExceeded" => Delivery::Revoked,
            // If the pod was unschedulable, the values have been delivered. If it never became ready, they have not.
            Some(it) if !it.pod.is_empty() && !describes_pull_failure(&it.message) => Delivery::Suspended,
            _ => Delivery::Required(millis(entry.rotation_time.as_ref()).max(retried_at)),
        }
    }

    fn pending_rotation<'s>(
        &'s self,
        source: &'s Source,
        entry: &ConfigSourceStatus,
    ) -> Option<PendingRotation<'s>> {
        let Delivery::Required(rotated_at) = self.delivery(source, entry) else {
            return None;
        };
        let latest = entry.latest_version.as_str();
        let revisions = self.revisions.iter().filter_map(|(name, template)| {
            let version = versions(template).remove(source)?;
            Some(Revision {
                name,
                template,
                version,
            })
        });
        let (rotated, mut outdated): (Vec<_>, Vec<_>) = revisions.partition(|it| it.version == latest);
        outdated.retain(|it| self.pods(it.name).any(PodRecord::is_active));
        let pending = self.copies.list(source).filter(|(version, copy)| {
            superseded_by(copy) != Some(latest) && outdated.iter().any(|it| it.version == *version)
        });
        let copies: Vec<&Object> = pending.map(|(_, copy)| copy).collect();
        let shared = self
            .copies
            .stored(source.kind, &source.name)
            .and_then(object::of::<Secret>);
        let removes_keys = copies
            .iter()
            .copied()
            .filter_map(object::of::<Secret>)
            .flat_map(|copy| copy.data.keys())
            .any(|key| shared.is_none_or(|it| !it.data.contains_key(key)));
        let is_blocked = self
            .entry(source)
            .is_some_and(|it| it.rotation_blocked && it.latest_version == latest);
        (!copies.is_empty()).then_some(PendingRotation {
            rotated_at,
            rotated,
            outdated,
            copies,
            removes_keys,
            is_blocked,
        })
    }

    /// Returns the time from which the new values count as working, or `None` while there is evidence against them.
    fn trial_end(&self, rotation: &PendingRotation) -> Option<i64> {
        let PendingRotation {
            rotated, outdated, ..
        } = rotation;
        let working = outdated
            .iter()
            .filter(|it| self.pods(it.name).any(|pod| pod.status.ready));
        let working: Vec<&PodTemplateSpec> = working.map(|it| it.template).collect();
        let trials = rotated.iter().filter(|new| {
            working
                .iter()
                .any(|old| differ_only_in_secrets(old, new.template))
        });
        let trials: Vec<&str> = trials.map(|it| it.name).collect();
        let pods = trials.iter().flat_map(|name| self.pods(name));
        let scheduled: Vec<&PodRecord> = pods
            .filter(|pod| pod.is_active() && self.view.state.is_node_alive(&pod.node))
            .collect();
        let Some(available_at) = scheduled.iter().filter_map(|pod| self.available_at(pod)).min() else {
            let works_elsewhere = rotated
                .iter()
                .flat_map(|it| self.pods(it.name))
                .any(|pod| pod.status.ready);
            // Deleting or evicting the pods that have failed does not clear the values.
            let has_failed = (rotation.is_blocked && !trials.is_empty() && !works_elsewhere)
                || scheduled
                    .iter()
                    .any(|pod| rotation.removes_keys || !is_waiting_to_start(pod));
            let created_at = scheduled.iter().map(|pod| millis(pod.created.as_ref())).min();
            return (!has_failed).then(|| created_at.map_or(0, |it| it.saturating_add(ROLLOUT_WAIT_MS_MAX)));
        };
        let managed = rollout::status(self.object).filter(|it| trials.contains(&it.revision.as_str()));
        let promote_at = millis(managed.and_then(|it| it.canary?.promote_at).as_ref());
        Some(available_at.max(promote_at).saturating_add(QUIET_MS))
    }

    /// Returns the time until which the rollout may still replace the outdated pods.
    fn rollout_wait_end(&self, rotated: &[Revision], rotated_at: i64) -> i64 {
        let new_pods = || rotated.iter().flat_map(|it| self.pods(it.name));
        let terminated_at = self
            .revisions
            .keys()
            .flat_map(|name| self.pods(name))
            .filter_map(|pod| {
                let grace = i64::from(pod.grace_seconds.unwrap_or(0)) * 1000;
                Some(millis(Some(pod.deleted.as_ref()?)).saturating_add(grace))
            });
        // An unschedulable pod ends the wait at once, because a short progress deadline would suspend the delivery.
        let started_at = (!new_pods().any(is_unschedulable)).then_some(rotated_at);
        // A pod that is still starting is progress too, unless no pod with the new values has become ready.
        let is_starting = new_pods().any(|pod| pod.status.ready)
            && new_pods().any(|pod| pod.is_bound() && !pod.status.ready);
        let changes = new_pods()
            .filter_map(|pod| self.available_at(pod))
            .chain(is_starting.then_some(i64::MAX))
            .chain(terminated_at)
            .chain(started_at);
        let quiet_at = changes.max().map_or(0, |last| last.saturating_add(QUIET_MS));
        quiet_at.min(rotated_at.saturating_add(ROLLOUT_WAIT_MS_MAX))
    }

    /// Returns the end of a ready pod's `minReadySeconds`.
    fn available_at(&self, pod: &PodRecord) -> Option<i64> {
        let seconds = match self.object.object.as_ref()? {
            Any::Deployment(it) => it.spec.as_ref()?.min_ready_seconds,
            Any::StatefulSet(it) => it.spec.as_ref()?.min_ready_seconds,
            Any::DaemonSet(it) => it.spec.as_ref()?.min_ready_seconds,
            _ => 0,
        };
        pod.status
            .ready
            .then(|| pod.status.ready_since.saturating_add(i64::from(seconds) * 1000))
    }

    fn pods<'s>(&'s self, revision: &'s str) -> impl Iterator<Item = &'s PodRecord> {
        revision_pods(self.view.state, self.key, revision).map(|(_, pod)| pod)
    }

    /// Sets or removes the version that supersedes a copy.
    fn supersede(&self, result: &mut ReconcileResult, source: &Source, copy: &Object, version: Option<&str>) {
        let mut copy = copy.clone();
        let meta = object::meta_mut(&mut copy);
        meta.annotations.remove(SUPERSEDED_ANNOTATION);
        meta.annotations
            .extend(version.map(|it| (SUPERSEDED_ANNOTATION.to_owned(), it.to_owned())));
        let event = version.map(|_| {
            let message = format!(
                "The rollout has not replaced the pods that use {}, so their files get the new values of {source}. Environment variables \
                 change when a container restarts",
                meta.name
            );
            self.subject().normal("SecretRefreshed", message)
        });
        let unchanged = vec![
            expect_version(self.key, &self.workload.meta.resource_version),
            expect_version(
                &ObjectKey::new(source.kind, &meta.namespace, &meta.name),
                &meta.resource_version,
            ),
        ];
        let put = Op::Put(Box::new(Put { object: Some(copy) }));
        result.add_step(unchanged, vec![put], Vec::from_iter(event));
    }
}

fn differ_only_in_secrets(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let config_maps = |template| {
        versions(template)
            .into_iter()
            .filter(|(source, _)| source.kind == Kind::ConfigMap)
    };
    config_maps(one).eq(config_maps(other)) && is_same_release(one, other)
}

//! Brings a rotated Secret to the pods that no rollout replaces, as Kubernetes does for every mounted Secret.
//!
//! The decision does not depend on the cause, such as a pause, a partition, `OnDelete` or missing capacity. When the pods have stopped
//! changing, the copies that they still use get an annotation with the rotated version, and the nodes receive that version's values under
//! the old names. The copies keep their own values, so a rollback only removes the annotation.
//!
//! Only evidence against the new values holds them back: pods that differ from ready ones by nothing else do not become ready.

use model::config_rollout::{ABSENT, SUPERSEDED_ANNOTATION, Source, versions};
use model::{Kind, object, rollout};
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::object::Object as Any;
use proto::v1::{ConfigSourceStatus, Object, PodTemplateSpec};
use state::key::ObjectKey;
use state::record::{PodRecord, millis};

use super::ConfigSync;
use super::copies::superseded_by;
use crate::controllers::{ReconcileResult, expect_version};
use crate::rollout::{differ_only_in_versions, is_unschedulable, revision_pods};

/// A rollout has stopped if no pod has terminated or become available for this long.
const QUIET_MS: i64 = 10_000;
/// The longest wait for a rollout that has not stopped.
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
            if let Delivery::Required(rotated_at) = self.delivery(&source, entry) {
                self.deliver(result, &source, &entry.latest_version, rotated_at);
            }
        }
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
        match failure {
            Some(it) if it.reason != "ProgressDeadlineExceeded" => Delivery::Revoked,
            // If the pod was unschedulable, the values have been delivered. If it never became ready, they have not.
            Some(it) if !it.pod.is_empty() => Delivery::Suspended,
            _ => Delivery::Required(millis(entry.rotation_time.as_ref())),
        }
    }

    fn deliver(&self, result: &mut ReconcileResult, source: &Source, latest: &str, rotated_at: i64) {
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
        let pending: Vec<&Object> = pending.map(|(_, copy)| copy).collect();
        if pending.is_empty() {
            return;
        }
        let Some(proven_at) = self.trial_end(&rotated, &outdated) else {
            return; // a change of a pod's readiness triggers the next reconcile
        };
        let due = proven_at.max(self.rollout_wait_end(&rotated, rotated_at));
        if due > self.view.now {
            return result.requeue(Some(due));
        }
        for copy in pending {
            self.supersede(result, source, copy, Some(latest));
        }
    }

    /// Returns the time from which the new values count as working: 0 if no pod tests them, and `None` while no such pod is ready.
    fn trial_end(&self, rotated: &[Revision], outdated: &[Revision]) -> Option<i64> {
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
        let mut started = pods
            .filter(|pod| pod.is_active() && self.view.state.is_node_alive(&pod.node))
            .peekable();
        if started.peek().is_none() {
            return Some(0);
        }
        let available_at = started.filter_map(|pod| self.available_at(pod)).min()?;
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
    config_maps(one).eq(config_maps(other)) && differ_only_in_versions(one, other)
}

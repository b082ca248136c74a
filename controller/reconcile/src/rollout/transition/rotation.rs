//! Brings rotated Secrets to the stable pods during a canary or a rollback.
//!
//! A revision never changes, so a new revision with the stable template and the rotated Secrets becomes the stable one. The workload's
//! controller then replaces the pods within the bounds of its strategy. If they fail, the previous stable revision returns.

use model::Kind;
use model::config_rollout::{Source, Workload, versions, with_versions};
use model::rollout::Phase;
use proto::Feature;
use proto::v1::{PodTemplateSpec, RolloutFailure, Secret};
use state::key::ObjectKey;
use state::record::{Record, is_recently_ready, millis};

use super::{Rollout, WATCH_MS};
use crate::rollout::pods::{self, revision_pods};
use crate::rollout::{differ_only_in_versions, find_template, is_same_release};

impl Rollout<'_> {
    pub(super) fn rotate_secrets(&mut self) {
        match self.phase() {
            Phase::Canary | Phase::RollingBack | Phase::RolledBack => {
                self.watch_rotation();
                self.start_rotation();
            }
            Phase::Verifying | Phase::Complete => self.status.fallback_revision.clear(),
            Phase::Progressing | Phase::Failed => {}
        }
    }

    /// Whether the template differs from the stable one only by rotated Secrets, and possibly a restart.
    pub(super) fn is_rotation(&self) -> bool {
        self.rotated_stable_template().is_some_and(|it| {
            versions(&it) == versions(self.seen.template) && is_same_release(&it, self.seen.template)
        })
    }

    /// Keeps a failed template rejected if only Secrets have changed that cannot have caused the failure: the stable pods run with their
    /// previous values, and they have no other keys. Otherwise the renewal of a certificate would roll out an aborted release.
    pub(super) fn inherit_rejection(&mut self, previous: &str) {
        let (Some(failure), Some(failed), Some(stable)) = (
            self.rejection(previous),
            self.template(previous),
            self.template(&self.status.stable_revision),
        ) else {
            return;
        };
        let [before, stable, now] = [&failed, &stable, self.seen.template].map(versions);
        let is_unrelated = |(source, version): (&Source, &String)| {
            before.get(source).is_some_and(|old| {
                old == version
                    || (self.status.rotated_versions.contains(version)
                        && stable.get(source) == Some(old)
                        && self.secret_keys(source, old) == self.secret_keys(source, version))
            })
        };
        if self.seen.state.supports(Feature::RolloutsInStatus)
            && before.len() == now.len()
            && now.iter().all(is_unrelated)
            && differ_only_in_versions(&failed, self.seen.template)
        {
            let inherited = RolloutFailure {
                revision: self.status.revision.clone(),
                revision_number: self.status.revision_number,
                ..failure.clone()
            };
            self.reject(inherited);
        }
    }

    fn start_rotation(&mut self) {
        // A template that only rotates Secrets has its own rollout.
        if self.phase() == Phase::Canary && self.is_rotation() {
            return;
        }
        let Some(template) = self
            .rotated_stable_template()
            .filter(|it| !is_same(it, self.seen.template))
        else {
            return;
        };
        let mut revisions = self.seen.revisions.iter();
        let Some(rotated) =
            revisions.find(|it| self.template(it.name).is_some_and(|own| is_same(&own, &template)))
        else {
            self.missing_revision = Some(template);
            return;
        };
        // While an earlier rotation is unfinished, its fallback is the last revision that is known to work.
        if self
            .find(&self.status.fallback_revision)
            .is_none_or(|it| it.active == 0)
        {
            self.status
                .fallback_revision
                .clone_from(&self.status.stable_revision);
        }
        self.replace_stable_revision(rotated.name);
        let message = format!(
            "Replacing the stable pods with revision {}, which has the changed Secrets",
            rotated.number
        );
        self.record("SecretRotated", message);
    }

    /// Restores the fallback if the rotated pods fail, and forgets it once they have been ready for [`WATCH_MS`].
    fn watch_rotation(&mut self) {
        let fallback = self.find(&self.status.fallback_revision);
        let revisions = fallback.zip(self.find(&self.status.stable_revision));
        let Some((fallback, stable)) = revisions.filter(|(one, other)| one.name != other.name) else {
            return self.status.fallback_revision.clear();
        };
        self.is_watched = true;
        let (seen, now) = (self.seen, self.now());
        let failure = self.unready_pods(stable.name).find_map(|(key, pod)| {
            let age = now.saturating_sub(millis(pod.created.as_ref()));
            // `routing_revision` is 0 for a pod that was never ready. A Secret cannot keep a pod from being scheduled.
            let is_overdue = pod.is_bound()
                && pod.routing_revision == 0
                && age >= seen.deadline_seconds.saturating_mul(1000);
            let crash = pods::crash_loop(key, pod).map(|finding| ("CrashLoop", finding));
            crash.or_else(|| {
                is_overdue.then(|| ("ProgressDeadlineExceeded", pods::describe_unready(key, pod)))
            })
        });
        let mut rotated = revision_pods(seen.state, seen.subject.key, stable.name);
        if let Some((reason, finding)) = failure {
            self.record_failure(stable.name.to_owned(), stable.number, reason, finding);
            self.status.rotated_versions.clear();
            self.status.fallback_revision.clear();
            self.replace_stable_revision(fallback.name);
        } else if stable.active > 0
            && rotated
                .all(|(_, pod)| pod.status.ready && !is_recently_ready(pod.status.ready_since, WATCH_MS, now))
        {
            self.status.fallback_revision.clear();
        }
    }

    fn replace_stable_revision(&mut self, revision: &str) {
        revision.clone_into(&mut self.status.stable_revision);
        self.number_revisions();
        if self.phase() == Phase::RolledBack {
            self.enter(Phase::RollingBack);
        }
    }

    /// Returns the stable template with the rotated Secrets; `None` if it has them already.
    fn rotated_stable_template(&self) -> Option<PodTemplateSpec> {
        if self.status.rotated_versions.is_empty() {
            return None;
        }
        let Record::Whole(workload) = self.seen.state.records().get(self.seen.subject.key)? else {
            return None;
        };
        let stable = self.template(&self.status.stable_revision)?;
        let mut wanted = versions(&stable);
        for (source, entry) in Workload::from_object(workload)?.entries() {
            if source.kind == Kind::Secret
                && self.status.rotated_versions.contains(&entry.latest_version)
                && let Some(version) = wanted.get_mut(&source)
            {
                version.clone_from(&entry.latest_version);
            }
        }
        (wanted != versions(&stable)).then(|| with_versions(&stable, &wanted))
    }

    pub(super) fn template(&self, revision: &str) -> Option<PodTemplateSpec> {
        find_template(self.seen.state, self.seen.subject.key, revision)
    }

    fn secret_keys(&self, source: &Source, version: &str) -> Option<Vec<&String>> {
        let name = source.object_name(version);
        let key = ObjectKey::new(source.kind, self.seen.subject.key.namespace(), &name);
        let secret = self.seen.state.records().get(&key)?.typed::<Secret>()?;
        Some(secret.data.keys().collect())
    }
}

fn is_same(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    versions(one) == versions(other) && differ_only_in_versions(one, other)
}

//! Summarizes the verifications of snapshots, for the status of each BackupRepository and for metrics. Pure.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::volume_operations::{self, Phase, RestoreMode, source_claim};
use model::{Kind, object};
use proto::v1::{BackupRepository, BackupRepositoryStatus, Object, VolumeBackup, VolumeRestore};
use state::State;
use state::key::ObjectKey;
use state::record::{millis, timestamp};

use super::repository::Repository;
use crate::queue;

/// Returns the number of claims that have damaged backups, or a schedule and an unverified newest snapshot.
pub fn unverified_claims(state: &State) -> i64 {
    statuses(state)
        .map(|status| i64::from(status.unverified_claims))
        .sum()
}

/// Returns the earliest `lastVerificationTime` of all BackupRepositories in seconds since 1970; 0 if none has one.
pub fn oldest_verification_seconds(state: &State) -> i64 {
    let times = statuses(state).filter_map(|status| status.last_verification_time);
    times.map(|time| time.seconds).min().unwrap_or(0)
}

/// The verifications that the stored operations record.
#[derive(Default)]
pub(super) struct Verifications<'a> {
    /// The time of the last success in each repository.
    last_ms: BTreeMap<&'a ObjectKey, i64>,
    /// By repository, namespace and claim: the time of the last operation on the newest snapshot, and whether it verified the snapshot.
    newest: BTreeMap<(&'a ObjectKey, &'a str, &'a str), (i64, bool)>,
    /// The last operation that has failed on damaged data, by the same key.
    damaged: BTreeMap<(&'a ObjectKey, &'a str, &'a str), &'a Object>,
}

impl<'a> Verifications<'a> {
    pub(super) fn collect(state: &'a State) -> Self {
        let mut all = Self::default();
        let mut operations = Vec::from_iter(queue::operations(state));
        operations.sort_by_key(|(_, stored)| queue::finished_ms(stored));
        for (key, stored) in operations {
            let Some(status) =
                volume_operations::status(stored).filter(|_| queue::phase(stored).is_finished())
            else {
                continue;
            };
            let backup = object::of::<VolumeBackup>(stored).and_then(|it| it.spec.as_ref());
            let restore = object::of::<VolumeRestore>(stored).and_then(|it| it.spec.as_ref());
            let (repository, claim, concerns_newest) = match (backup, restore) {
                (Some(spec), _) => (
                    &spec.repository,
                    spec.claim_name.as_str(),
                    queue::phase(stored) == Phase::Succeeded,
                ),
                (_, Some(spec)) if RestoreMode::from_spec(spec) == RestoreMode::Verify => {
                    (&spec.repository, source_claim(spec), spec.snapshot.is_empty())
                }
                (_, Some(spec)) if status.damage_found => (&spec.repository, source_claim(spec), false),
                _ => continue,
            };
            let Some(repository) = Repository::used_by(state, stored, repository) else {
                continue;
            };
            let series = (repository.key, key.namespace(), claim);
            if queue::phase(stored) == Phase::Failed {
                if status.damage_found {
                    all.damaged.insert(series, stored);
                }
            } else if all.damaged.get(&series).is_some_and(|failed| {
                backup.is_some() || requested_snapshot(failed) == requested_snapshot(stored)
            }) {
                // The first backup after a failed read checks all of its data, and repairs the repository.
                all.damaged.remove(&series);
            }
            let last = all.last_ms.entry(repository.key).or_default();
            *last = millis(status.verification_time.as_ref()).max(*last);
            if concerns_newest {
                let newest = all.newest.entry(series).or_default();
                *newest = (queue::finished_ms(stored), status.verification_time.is_some()).max(*newest);
            }
        }
        all
    }

    /// Updates the status of a repository whose schedule selects `claims`.
    pub(super) fn report(
        &self,
        repository: &'a ObjectKey,
        claims: &[&'a ObjectKey],
        status: &mut BackupRepositoryStatus,
    ) {
        let last_ms = self.last_ms.get(repository).copied().unwrap_or(0);
        if last_ms > millis(status.last_verification_time.as_ref()) {
            status.last_verification_time = Some(timestamp(last_ms));
        }
        let scheduled = claims
            .iter()
            .map(|&claim| (repository, claim.namespace(), claim.name()));
        let mut unverified = BTreeSet::from_iter(
            scheduled.filter(|series| matches!(self.newest.get(series), Some((_, false)))),
        );
        for (&series, &failed) in self.damaged.iter().filter(|(series, _)| series.0 == repository) {
            unverified.insert(series);
            if status.failure.is_empty() {
                let (_, namespace, claim) = series;
                let (kind, name) = (object::kind(failed).singular(), &object::meta(failed).name);
                let cause = volume_operations::status(failed).map_or("", |status| &status.message);
                status.failure =
                    format!("pvc/{claim} in namespace {namespace}: {kind}/{name} failed: {cause}");
            }
        }
        status.unverified_claims = i32::try_from(unverified.len()).unwrap_or(i32::MAX);
    }
}

/// Returns `spec.snapshot` of a restore. Empty: the newest snapshot.
fn requested_snapshot(operation: &Object) -> &str {
    let spec = object::of::<VolumeRestore>(operation).and_then(|restore| restore.spec.as_ref());
    spec.map_or("", |spec| &spec.snapshot)
}

fn statuses(state: &State) -> impl Iterator<Item = &BackupRepositoryStatus> {
    let stored = state.entries(Kind::BackupRepository, None, None);
    stored.filter_map(|(_, record)| record.typed::<BackupRepository>()?.status.as_ref())
}

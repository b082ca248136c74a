//! Plans the scheduled backups and the status of each BackupRepository. Pure.
//!
//! As for a CronJob with `concurrencyPolicy: Forbid`, missed times result in one late run, and a claim whose previous backup has not
//! finished is skipped.

use std::collections::BTreeMap;

use leader::Write;
use model::cron::{Schedule, time_zone};
use model::kinds::volume_operations::{self, Phase, SCHEDULED_TAG, SHARED_NAMESPACE, name_prefix};
use model::selector::Labels;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::Transaction;
use proto::v1::{
    BackupRepository, BackupRepositoryStatus, Object, ObjectMeta, PersistentVolumeClaim, VolumeBackup,
    VolumeBackupSpec,
};
use state::key::ObjectKey;
use state::record::{controller_ref, millis, timestamp};
use state::{State, identity};

use super::location;
use super::placement::local_volume;
use super::repository::Repository;
use super::tenants::record_namespaces;
use super::verification::Verifications;
use crate::queue;

/// The writes of one round.
#[derive(Default)]
pub(crate) struct SchedulePlan {
    /// Creates the backups that are due.
    pub(crate) backups: Vec<Transaction>,
    /// Updates the status of repositories.
    pub(crate) statuses: Vec<Transaction>,
    /// The next scheduled time of any repository, in milliseconds since 1970.
    pub(crate) next_ms: Option<i64>,
}

/// The backups by the key of their repository and the namespace and name of their claim.
type History<'a> = BTreeMap<(&'a ObjectKey, &'a str, &'a str), Vec<&'a Object>>;

/// A claim that a schedule selects.
struct ScheduledClaim<'a> {
    key: &'a ObjectKey,
    /// The creation time of its volume, in milliseconds since 1970.
    bound_ms: i64,
    /// Its backups in the schedule's repository.
    backups: &'a [&'a Object],
}

/// Returns the number of BackupRepositories with a failed or overdue scheduled backup, or with damaged data.
pub fn failing_repositories(state: &State) -> usize {
    let stored = state.entries(Kind::BackupRepository, None, None);
    let statuses = stored.filter_map(|(_, record)| record.typed::<BackupRepository>()?.status.as_ref());
    statuses.filter(|status| !status.failure.is_empty()).count()
}

pub(crate) fn plan_schedules(state: &State, now_ms: i64) -> SchedulePlan {
    let mut plan = SchedulePlan::default();
    let history = collect_history(state);
    let verifications = Verifications::collect(state);
    for (key, record) in state.entries(Kind::BackupRepository, None, None) {
        let Some(repository) = record.typed::<BackupRepository>() else {
            continue;
        };
        let old = repository.status.clone().unwrap_or_default();
        let mut status = BackupRepositoryStatus {
            last_schedule_time: old.last_schedule_time,
            last_verification_time: old.last_verification_time,
            ..BackupRepositoryStatus::default()
        };
        let mut selected = Vec::new();
        if let Some((due_ms, next_ms)) = scheduled_times(repository, now_ms) {
            let claims = scheduled_claims(state, key, repository, &history);
            selected.extend(claims.iter().map(|claim| claim.key));
            status.failure = describe_failures(&claims, millis(old.last_schedule_time.as_ref()));
            if let Some(due_ms) = due_ms {
                let due = claims.iter().filter(|claim| claim.needs_backup(due_ms));
                let backups = due.map(|claim| new_backup(record.uid(), key.name(), claim.key, due_ms));
                plan.backups
                    .extend(backups.map(|backup| create_scheduled(state, backup)));
                status.last_schedule_time = Some(timestamp(due_ms));
            }
            plan.next_ms = plan.next_ms.into_iter().chain(next_ms).min();
        }
        if state.supports(Feature::VolumeLineage) {
            status.namespace_ui_ds.clone_from(&old.namespace_ui_ds);
            record_namespaces(state, key, &mut status.namespace_ui_ds);
            verifications.report(key, &selected, &mut status);
            if location::is_used(state, key, repository, None) {
                status.used_location_id = location::location_id(repository);
            }
        }
        if status != old {
            let changed = object::from(BackupRepository {
                status: Some(status),
                ..repository.clone()
            });
            plan.statuses.push(Write::status(changed).into());
        }
    }
    plan
}

fn collect_history(state: &State) -> History<'_> {
    let mut history = History::new();
    for (key, stored) in queue::operations(state) {
        if let Some(spec) = backup_spec(stored)
            && let Ok(repository) = Repository::resolve(state, key.namespace(), &spec.repository)
        {
            let series = (repository.key, key.namespace(), spec.claim_name.as_str());
            history.entry(series).or_default().push(stored);
        }
    }
    history
}

fn backup_spec(stored: &Object) -> Option<&VolumeBackupSpec> {
    object::of::<VolumeBackup>(stored)?.spec.as_ref()
}

/// Returns the scheduled time that is due and the next one, in milliseconds. `None` if the repository has no schedule.
fn scheduled_times(repository: &BackupRepository, now_ms: i64) -> Option<(Option<i64>, Option<i64>)> {
    let spec = repository.spec.as_ref()?;
    let (schedule, zone) = (
        Schedule::parse(&spec.schedule).ok()?,
        time_zone(&spec.time_zone).ok()?,
    );
    let last = repository
        .status
        .as_ref()
        .and_then(|status| status.last_schedule_time);
    let last = last.or(repository.metadata.as_ref()?.creation_timestamp)?.seconds;
    let due = schedule.latest(last, now_ms / 1000, &zone);
    let next = schedule.next(due.unwrap_or(last), &zone);
    let [due, next] = [due, next].map(|time| time.map(|seconds| seconds.saturating_mul(1000)));
    Some((due, next))
}

/// Returns the selected claims that have lasting data on a node or in a CSI volume.
fn scheduled_claims<'a>(
    state: &'a State,
    key: &'a ObjectKey,
    repository: &BackupRepository,
    history: &'a History<'a>,
) -> Vec<ScheduledClaim<'a>> {
    let selector = repository.spec.as_ref().and_then(|spec| spec.selector.clone());
    let Ok(selector) = Labels::from_selector(&selector.unwrap_or_default()) else {
        return Vec::new(); // validation rejects such a selector
    };
    let scope = Some(key.namespace()).filter(|namespace| *namespace != SHARED_NAMESPACE);
    let claims = state.entries(Kind::PersistentVolumeClaim, scope, None);
    let selected = claims.filter_map(|(claim_key, record)| {
        let claim = record.typed::<PersistentVolumeClaim>()?;
        let meta = claim.metadata.as_ref()?;
        let namespace = state
            .namespace(claim_key.namespace())
            .and_then(|it| it.metadata.as_ref());
        if namespace.is_some_and(|it| it.deletion_timestamp.is_some()) {
            return None; // a terminating namespace accepts no VolumeBackup
        }
        let is_ephemeral = controller_ref(&meta.owner_references)
            .is_some_and(|it| [Kind::Pod.as_str(), Kind::VolumeRestore.as_str()].contains(&it.kind.as_str()));
        // A raw block volume counts too, so that its failed backup reports the unprotected data.
        let has_data = model::csi::source(state.bound_volume(claim)?).is_some()
            || matches!(local_volume(state, claim), Ok(Some(local)) if local.volume.made);
        // A repository in the claim's namespace hides a shared one with the same name.
        let is_visible =
            Repository::resolve(state, claim_key.namespace(), key.name()).is_ok_and(|it| it.key == key);
        let is_selected = selector.matches(&meta.labels) && !is_ephemeral && !record.is_terminating();
        let volume = state.bound_volume(claim)?.metadata.as_ref()?;
        let backups = history.get(&(key, claim_key.namespace(), claim_key.name()));
        (is_selected && has_data && is_visible).then(|| ScheduledClaim {
            key: claim_key,
            bound_ms: millis(volume.creation_timestamp.as_ref()),
            backups: backups.map_or(&[][..], Vec::as_slice),
        })
    });
    selected.collect()
}

impl ScheduledClaim<'_> {
    /// Whether the claim has no scheduled backup that is unfinished or that an interrupted round has created for this time.
    fn needs_backup(&self, due_ms: i64) -> bool {
        !self.backups.iter().any(|stored| {
            backup_spec(stored).is_some_and(|spec| spec.tag == SCHEDULED_TAG)
                && (!queue::phase(stored).is_finished() || queue::created_ms(stored) >= due_ms)
        })
    }

    /// Returns why the claim lacks a current backup. A later manual backup resolves the failure too.
    fn failure(&self, scheduled_ms: i64) -> Option<String> {
        let finished = self
            .backups
            .iter()
            .filter(|stored| queue::phase(stored).is_finished());
        let newest = finished.max_by_key(|stored| queue::finished_ms(stored));
        if let Some(failed) = newest.filter(|stored| queue::phase(stored) == Phase::Failed) {
            let cause = volume_operations::status(failed).map_or("", |status| &status.message);
            return Some(format!(
                "volumebackup/{} failed: {cause}",
                object::meta(failed).name
            ));
        }
        let is_current = self
            .backups
            .iter()
            .any(|stored| queue::finished_ms(stored) >= scheduled_ms);
        (!is_current && self.bound_ms < scheduled_ms).then(|| {
            "no backup has started since the last scheduled time; `ctl get volumebackups -o wide` shows an unfinished one".to_owned()
        })
    }
}

fn describe_failures(claims: &[ScheduledClaim<'_>], scheduled_ms: i64) -> String {
    let mut failures = claims
        .iter()
        .filter_map(|claim| Some((claim.key, claim.failure(scheduled_ms)?)));
    let Some((key, cause)) = failures.next() else {
        return String::new();
    };
    let others = match failures.count() {
        0 => String::new(),
        count => format!(" (and {count} other claims)"),
    };
    format!(
        "pvc/{} in namespace {}{others}: {cause}",
        key.name(),
        key.namespace()
    )
}

/// Marks the backup in its status, which users cannot write.
fn create_scheduled(state: &State, mut backup: Object) -> Transaction {
    if !state.supports(Feature::VolumeLineage) {
        return Write::put(backup).into();
    }
    object::init_status(&mut backup);
    if let Some(status) = volume_operations::status_mut(&mut backup) {
        status.scheduled = true;
    }
    Transaction::from_iter([Write::put(backup.clone()), Write::status(backup)])
}

fn new_backup(repository_uid: &str, repository: &str, claim: &ObjectKey, due_ms: i64) -> Object {
    let generate_name = name_prefix(claim.name());
    let parts = [
        repository_uid,
        claim.namespace(),
        claim.name(),
        &due_ms.to_string(),
    ];
    let (name, uid) = identity::name_and_uid(&generate_name, &parts);
    object::from(VolumeBackup {
        metadata: Some(ObjectMeta {
            name,
            generate_name,
            namespace: claim.namespace().to_owned(),
            uid,
            ..ObjectMeta::default()
        }),
        spec: Some(VolumeBackupSpec {
            claim_name: claim.name().to_owned(),
            repository: repository.to_owned(),
            tag: SCHEDULED_TAG.to_owned(),
            ..VolumeBackupSpec::default()
        }),
        ..VolumeBackup::default()
    })
}

//! Runs one task for each runnable operation, and the periodic work: schedules and the deletion of finished operations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::Backoff;
use futures_util::future::join_all;
use futures_util::stream::{BoxStream, StreamExt};
use leader::Write;
use model::kinds::volume_operations::{KINDS, Phase};
use model::{Kind, object};
use proto::state::v1::Transaction;
use proto::v1::VolumeOperationStatus;
use proto::v1::object::Object as Any;
use state::Change;
use state::event::EventSubject;
use state::key::ObjectKey;
use state::record::timestamp;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::operation::{Failure, Operation};
use crate::slots::Slots;
use crate::{backups, moves, queue, replace};

/// The shortest time between two scans of all operations.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two rounds of the periodic work, and between two attempts of a waiting operation.
const TICK: Duration = Duration::from_secs(1);
/// The longest time between two rounds of the periodic work, because the clock may be set at any time.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The most repeated attempts of an operation. Their pauses add up to about four minutes, which covers the reboot of a node.
const RETRIES_MAX: i32 = 10;
/// The backoff after a failed attempt.
const BACKOFF: Backoff = Backoff::from_millis(500, 60_000);
/// The most writes of the periodic work that are in flight at once.
const BATCH_MAX: usize = 32;

/// The changes of the state, by transaction. `None` means that changes were missed.
pub type Changes = Option<Arc<[Vec<Change>]>>;

/// Runs the loop until `changes` ends. Dropping the future cancels all calls to nodes.
///
/// The caller must be the leader, and must have applied all entries of earlier terms.
pub async fn run(cluster: Arc<dyn Cluster>, mut changes: BoxStream<'static, Changes>) {
    let (any_change, changed) = watch::channel(());
    let (own_change, own_changed) = watch::channel(());
    let observe = async {
        while let Some(received) = changes.next().await {
            any_change.send_replace(());
            if received.is_none_or(|set| set.iter().flatten().any(is_own_kind)) {
                own_change.send_replace(());
            }
        }
    };
    tokio::select! {
        () = observe => {}
        () = start_tasks(&cluster, own_changed.clone(), changed.clone()) => {}
        () = backups::release_filled_volumes(&*cluster, own_changed.clone()) => {}
        () = do_periodic_work(&*cluster, own_changed) => {}
        () = replace::sweep(cluster.clone(), changed) => {}
    }
}

fn is_own_kind(change: &Change) -> bool {
    let kind = change.kind();
    kind.is_some_and(|kind| KINDS.contains(&kind) || kind == Kind::BackupRepository)
}

/// Starts the tasks of runnable operations, and cancels those of deleted ones.
async fn start_tasks(
    cluster: &Arc<dyn Cluster>,
    mut own_changed: watch::Receiver<()>,
    changed: watch::Receiver<()>,
) {
    let slots = Arc::new(Slots::new());
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, (ObjectKey, AbortHandle)> = BTreeMap::new();
    loop {
        let state = cluster.state();
        running.retain(|uid, (key, task)| {
            if state.records().get(key).is_none_or(|record| record.uid() != uid) {
                task.abort();
            }
            !task.is_finished()
        });
        let runnable = queue::runnable(queue::operations(&state), &|uid| running.contains_key(uid));
        for (key, stored) in runnable {
            let uid = object::meta(stored).uid.clone();
            let identity = (key.clone(), uid.clone());
            let operation = Operation::new(cluster.clone(), identity, slots.clone(), changed.clone());
            running.insert(uid, (key.clone(), tasks.spawn(drive(operation))));
        }
        drop(state);
        sleep(SCAN_INTERVAL).await;
        tokio::select! {
            received = own_changed.changed() => if received.is_err() { return },
            Some(first) = tasks.join_next() => {
                let finished = std::iter::once(first).chain(std::iter::from_fn(|| tasks.try_join_next()));
                for cause in finished.filter_map(Result::err).filter(|cause| cause.is_panic()) {
                    tracing::error!(%cause, "a volume operation panicked");
                }
            }
        }
    }
}

/// Attempts an operation until it has a result, and stores that result.
async fn drive(operation: Operation) {
    let result = loop {
        let retries = operation.status().map_or(0, |status| status.retries);
        let (message, pause, failures) = match attempt(&operation).await {
            Ok(summary) => break Ok(summary),
            Err(Failure::Permanent(cause)) => break Err(cause),
            Err(Failure::Transient(cause)) if retries >= RETRIES_MAX => {
                break Err(format!("{cause} (attempted {} times)", retries + 1));
            }
            Err(Failure::Transient(cause)) => (format!("{cause}; trying again"), backoff(retries), 1),
            Err(Failure::Wait(reason)) => (reason, TICK, 0),
        };
        let record = |status: &mut VolumeOperationStatus| {
            status.message = message;
            status.retries += failures;
        };
        if let Err(cause) = operation.commit(backups::cleanup(&operation), record).await {
            tracing::info!(operation = %operation.key, ?cause, "the status was not written");
        }
        sleep(pause).await;
    };
    while let Err(Failure::Transient(cause)) = finish(&operation, &result).await {
        tracing::info!(operation = %operation.key, cause, "the result was not written; trying again");
        sleep(TICK).await;
    }
}

async fn attempt(operation: &Operation) -> Result<String, Failure> {
    // A former leader may have left temporary objects.
    operation.commit(backups::cleanup(operation), |_| {}).await?;
    match operation.object()?.object {
        Some(Any::VolumeBackup(it)) => backups::back_up(operation, &it.spec.unwrap_or_default()).await,
        Some(Any::VolumeRestore(it)) => backups::restore(operation, &it.spec.unwrap_or_default()).await,
        Some(Any::VolumeMove(_)) => moves::run(operation).await,
        _ => Err(Failure::Permanent(format!(
            "{} is not an operation",
            operation.key
        ))),
    }
}

fn backoff(retries: i32) -> Duration {
    BACKOFF.delay(retries.clamp(0, RETRIES_MAX).unsigned_abs())
}

/// Writes the final phase, and records an event such as `VolumeBackupFailed`.
async fn finish(operation: &Operation, result: &Result<String, String>) -> Result<(), Failure> {
    let now = operation.cluster.now_ms();
    let (phase, message) = match result {
        Ok(summary) => (Phase::Succeeded, summary),
        Err(cause) => (Phase::Failed, cause),
    };
    let complete = |status: &mut VolumeOperationStatus| {
        phase.as_str().clone_into(&mut status.phase);
        status.message.clone_from(message);
        status.completion_time = Some(timestamp(now));
    };
    operation.commit(backups::cleanup(operation), complete).await?;
    let subject = EventSubject {
        key: &operation.key,
        uid: &operation.uid,
        version: "",
        now,
    };
    let reason = format!("{}{}", operation.key.kind, phase.as_str());
    let event = match result {
        Ok(_) => subject.normal(&reason, message.clone()),
        Err(_) => subject.warning(&reason, message.clone()),
    };
    operation.cluster.record(event.into());
    Ok(())
}

/// Creates scheduled backups, updates the status of repositories, and deletes expired operations.
async fn do_periodic_work(cluster: &dyn Cluster, mut own_changed: watch::Receiver<()>) {
    loop {
        let (state, now) = (cluster.state(), cluster.now_ms());
        let plan = backups::plan_schedules(&state, now);
        let expired = queue::expired(&state, now).into_iter().cloned();
        let expired: Vec<Transaction> = expired.map(|it| Write::delete_any_version(it).into()).collect();
        drop(state);
        // Each backup has its own transaction, so that one namespace's quota cannot block the others. The status follows the backups,
        // so that a new leader completes an interrupted round.
        let mut has_failed = false;
        for transactions in [plan.backups, plan.statuses, expired] {
            has_failed |= !commit_each(cluster, &transactions).await;
        }
        sleep(TICK).await;
        let remaining = plan
            .next_ms
            .map(|next| u64::try_from(next - cluster.now_ms()).unwrap_or(0));
        let idle = remaining.map_or(IDLE_MAX, Duration::from_millis).min(IDLE_MAX);
        if !has_failed && let Ok(Err(_)) = timeout(idle, own_changed.changed()).await {
            return;
        }
    }
}

/// Commits the transactions independently. Returns whether all were applied.
async fn commit_each(cluster: &dyn Cluster, transactions: &[Transaction]) -> bool {
    let mut are_applied = true;
    for batch in transactions.chunks(BATCH_MAX) {
        let commits = batch
            .iter()
            .map(|transaction| cluster.commit(transaction.clone()));
        for cause in join_all(commits).await.into_iter().filter_map(Result::err) {
            tracing::warn!(cause = cause.0, "a write for volume backups was not applied");
            are_applied = false;
        }
    }
    are_applied
}

//! Moves the volumes of a pod to another node.
//!
//! 1. Stage a new volume on the target for each claim ([`state::kinds::storage::replacement`]).
//! 2. Copy while the pods run, until few changes remain.
//! 3. Hold the claims, which evicts their pods.
//! 4. Copy the last changes. The source waits until no container uses the volume; the target verifies and syncs its copy.
//! 5. Switch all claims in one Raft command. The pods are scheduled on the target, and the source deletes its copy.
//!
//! Until step 5 the source is authoritative, so a failure or a cancellation only discards the staged volumes ([`crate::replace`]).
//! [`plan`] decides each step from the state. A new leader repeats the current copy, which is incremental.

mod plan;
mod relay;
mod route;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use leader::Write;
use model::object;
use proto::v1::VolumeMove;
use state::event::EventSubject;
use tokio::time::sleep;

use self::plan::{Memory, Next, Pass, Transition};
use crate::operation::{Failure, Operation};
use crate::slots::Peer;

/// The pause after a failed copy or proposal. It adds to the downtime, and an agent restarts within about this time.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The interval at which a waiting or copying move checks its deadlines and reports its progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a move to its end, and returns its summary.
pub(crate) async fn run(operation: &Operation) -> Result<String, Failure> {
    let mut memory = Memory::default();
    let mut _slot = None;
    loop {
        let stored = stored_move(operation)?;
        let state = operation.cluster.state();
        let (next, revision) = (
            plan::next(&state, &stored, &memory, operation.cluster.now_ms()),
            state.revision(),
        );
        drop(state); // a copy can take hours, and an old state would keep its memory
        let outcome = match next {
            Next::Finish(result) => return result,
            Next::AcquireSlot(node) => {
                _slot = Some(operation.start_on(&node, Peer::Node).await?);
                memory.has_slot = true;
                Ok(())
            }
            Next::Commit(transition) => commit(operation, *transition).await,
            Next::Copy(passes) => copy(operation, &passes, &mut memory).await,
            Next::Sleep(duration) => {
                sleep(duration).await;
                Ok(())
            }
            Next::Wait(reason) => {
                if let Some(reason) = reason {
                    report_stall(operation, reason, &mut memory).await;
                }
                let has_changed = |state: &state::State| (state.revision() != revision).then_some(());
                operation.wait_for(CHECK_INTERVAL, has_changed).await;
                Ok(())
            }
        };
        match outcome {
            Ok(()) => {}
            Err(Failure::Transient(reason) | Failure::Wait(reason)) => {
                report_stall(operation, reason, &mut memory).await;
                sleep(RETRY_PAUSE).await;
            }
            Err(Failure::Permanent(reason)) => return Err(plan::failure(&reason)),
        }
    }
}

fn stored_move(operation: &Operation) -> Result<VolumeMove, Failure> {
    let stored = object::into(operation.object()?);
    stored.ok_or_else(|| Failure::Permanent(format!("{} is not a VolumeMove", operation.key)))
}

async fn commit(operation: &Operation, transition: Transition) -> Result<(), Failure> {
    let transaction = Write::unconditional(transition.operations);
    let message = transition.status.message.clone();
    let committed = operation.commit(transaction, |status| *status = transition.status);
    if let Err(failure) = committed.await {
        // The command may still be applied. A later write of the status breaks its precondition, so the next plan sees its outcome.
        while let Err(Failure::Transient(_)) = operation.update(|status| status.retries += 1).await {
            sleep(RETRY_PAUSE).await;
        }
        return Err(failure);
    }
    if let Some(reason) = transition.event {
        let subject = EventSubject {
            key: &operation.key,
            uid: &operation.uid,
            version: "",
            now: operation.cluster.now_ms(),
        };
        operation.cluster.record(subject.normal(reason, message).into());
    }
    Ok(())
}

/// Remembers why the move makes no progress, and shows that in its status.
async fn report_stall(operation: &Operation, reason: String, memory: &mut Memory) {
    memory.record_stall(&reason, operation.cluster.now_ms());
    if let Err(cause) = operation.update(|status| status.message = reason).await {
        tracing::debug!(operation = %operation.key, ?cause, "the reason for a delay was not written");
    }
}

/// Runs one pass for each volume, concurrently. Stops early if the move fails or a node is lost.
async fn copy(operation: &Operation, passes: &[Pass], memory: &mut Memory) -> Result<(), Failure> {
    let started = operation.cluster.now_ms();
    let meters: Vec<Meter> = passes.iter().map(|_| Meter::default()).collect();
    let copies = passes
        .iter()
        .zip(&meters)
        .map(|(pass, meter)| relay::run(operation, pass, meter));
    let outcome = tokio::select! {
        biased;
        changed = try_join_all(copies) => changed.map(Some),
        interrupted = supervise(operation, &meters, memory) => interrupted.map(|()| None),
    };
    let now = operation.cluster.now_ms();
    match &outcome {
        Ok(Some(changed)) => memory.record_passes(
            passes,
            changed.iter().copied().fold(0, u64::saturating_add),
            started,
            now,
        ),
        Ok(None) | Err(_) => memory.record_incomplete_passes(now - started),
    }
    outcome.map(drop)
}

/// Reports the progress of a copy, and returns when the copy must stop.
async fn supervise(operation: &Operation, meters: &[Meter], memory: &Memory) -> Result<(), Failure> {
    loop {
        sleep(CHECK_INTERVAL).await;
        let stored = stored_move(operation)?;
        if plan::is_interrupted(
            &operation.cluster.state(),
            &stored,
            memory,
            operation.cluster.now_ms(),
        ) {
            return Ok(());
        }
        let done = meters
            .iter()
            .map(|it| it.done.load(Ordering::Relaxed))
            .fold(0, u64::saturating_add);
        let total = meters
            .iter()
            .map(|it| it.total.load(Ordering::Relaxed))
            .fold(0, u64::saturating_add);
        if done > 0 {
            // The message announced the step or explained a delay. Without one, clients show the progress.
            operation.update(|status| status.message.clear()).await?;
        }
        operation.report_progress(done, total).await;
    }
}

/// The progress of one pass in bytes, as its source reports it.
#[derive(Default)]
struct Meter {
    done: AtomicU64,
    total: AtomicU64,
}

//! The leader's loop: it proposes the steps of the controllers and the scheduler.
//!
//! It runs only while this member is the leader. The reconciler tracks the applied changes and computes the steps. The loop proposes them,
//! waits until they are applied, and sleeps while nothing is due. Each iteration sees the results of the previous one.

mod follower;
#[cfg(test)]
mod retry_check;

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, CommandReply, RaiseLevel, StatusBatch, command};
use reconcile::{Batch, Lease, World};
use state::State;
use tokio::sync::watch;
use tokio::time::Instant;

use self::follower::Follower;
use crate::clock;
use crate::events::Events;
use crate::figures::Figures;
use crate::leases::Leases;
use crate::raft::{Node, ProposeError};
use crate::security::new_uuid;
use crate::session::node_key;

/// Longest sleep while a step waits for a time, because the clock may be set meanwhile.
const INTERVAL: Duration = Duration::from_secs(1);
/// Shortest pause after an iteration without steps.
const PAUSE: Duration = Duration::from_millis(1);
/// Commands in flight. They share disk syncs and enter the log in order.
const PROPOSALS_MAX: usize = 32;
/// Pause after a command with an unknown outcome.
const FAILED_PAUSE: Duration = Duration::from_millis(200);
/// How often the members' schema levels are queried while the cluster's level is below this member's.
const LEVEL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum age of the lease data that pods of lost nodes are replaced by.
const LOST_AGE_MAX: Duration = Duration::from_millis(100);
/// Interval of the full reconcile that detects missed changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 600 });

/// The leader's loop and its dependencies.
pub(crate) struct Drive {
    pub(crate) node: Node,
    pub(crate) leases: Leases,
    /// The revision that all nodes have reached.
    pub(crate) settled: watch::Receiver<u64>,
    pub(crate) events: Events,
    pub(crate) figures: Figures,
    /// Finished pods to keep; 0: no limit.
    pub(crate) terminated_pod_gc_threshold: usize,
}

/// The state that the loop keeps between iterations.
struct Turn {
    term: u64,
    follower: Follower,
    heard: Option<Heard>,
}

/// The outcome of one iteration.
enum Went {
    /// Steps were proposed; more may follow.
    On,
    /// The due objects needed no step.
    Nowhere,
    /// Nothing was due.
    Resting,
    /// Raft has stopped.
    Ended,
}

/// A snapshot of the node leases.
struct Heard {
    at: Instant,
    /// When the next lease expires, unless it is renewed.
    end: Option<Instant>,
    /// Lost nodes, excluding deleted ones.
    lost: usize,
    /// Some lease has expired, possibly of a deleted node.
    misses: bool,
}

impl Heard {
    /// Whether the snapshot is still current.
    fn holds(&self) -> bool {
        let is_ended = self.end.is_some_and(|end| end <= Instant::now());
        !is_ended && (!self.misses || self.at.elapsed() < LOST_AGE_MAX)
    }
}

impl Drive {
    /// Runs the loop in every term that this member leads, until Raft stops.
    pub(crate) async fn run(self) {
        let mut leadership = self.node.leadership();
        loop {
            let term = match leadership.wait_for(|now| now.is_me).await {
                Ok(now) => now.term,
                Err(_) => return,
            };
            let mut deposed = leadership.clone();
            self.leases.begin();
            let ended = tokio::select! {
                biased;
                ended = deposed.wait_for(|now| !now.is_me || now.term != term) => ended.is_err(),
                () = self.lead(term) => true,
            };
            self.leases.end();
            self.figures.follow();
            if ended {
                return;
            }
        }
    }

    async fn lead(&self, term: u64) {
        // A new leader must first apply all entries of earlier terms.
        while let Err(cause) = self.node.read().await {
            tracing::info!(%cause, "the new leader waits for a quorum");
            tokio::time::sleep(FAILED_PAUSE).await;
        }
        let mut turn = Turn {
            term,
            follower: Follower::new(&self.node, self.terminated_pod_gc_threshold),
            heard: None,
        };
        let (mut levels_asked, mut checked) = (None, Instant::now());
        let mut settled = self.settled.clone();
        loop {
            if levels_asked.is_none_or(|asked: Instant| asked.elapsed() >= LEVEL_INTERVAL) {
                levels_asked = Some(Instant::now());
                self.raise_level().await;
                if turn.follower.board.level() != Some(self.node.stale().level()) {
                    turn.follower.start_over(); // the steps depend on the schema level
                }
            }
            let pause = match self.turn(&mut turn).await {
                Went::On => continue,
                Went::Ended => return,
                Went::Nowhere => PAUSE,
                Went::Resting => Duration::ZERO,
            };
            if checked.elapsed() >= CHECK_INTERVAL && turn.follower.is_quiet() {
                checked = Instant::now();
                if !turn.follower.check().await {
                    return;
                }
            }
            let (now, due) = (clock::now_ms(), turn.follower.due());
            let wait = due.map_or(i64::MAX, |due| due.saturating_sub(now));
            let wait = Duration::from_millis(u64::try_from(wait).unwrap_or(0));
            let longest = if due.is_some() { INTERVAL } else { LEVEL_INTERVAL };
            let next = Instant::now() + wait.clamp(pause, longest);
            let end = turn.heard.as_ref().and_then(|heard| heard.end);
            tokio::select! {
                biased;
                more = turn.follower.follow() => {
                    if !more {
                        return;
                    }
                }
                () = self.leases.changed() => turn.heard = None,
                Ok(()) = settled.changed() => turn.follower.board.settle(*settled.borrow_and_update()),
                () = tokio::time::sleep_until(end.map_or(next, |end| end.min(next))) => {}
            }
        }
    }

    /// Proposes the due steps and waits until they are applied.
    async fn turn(&self, turn: &mut Turn) -> Went {
        let is_due = turn.follower.due().is_some_and(|due| due <= clock::now_ms());
        let is_heard = self.leases.changed().now_or_never().is_none()
            && !turn.follower.board.asks_for_leases()
            && turn.heard.as_ref().is_some_and(Heard::holds);
        if !is_due && is_heard {
            return Went::Resting;
        }
        let Some(state) = turn.follower.state().await else {
            return Went::Ended;
        };
        // The reconciler may have been rebuilt, and then has no leases yet.
        if !is_heard || turn.follower.board.asks_for_leases() {
            turn.heard = Some(self.hear(&mut turn.follower, &state));
        }
        let Some(batches) = decide(&mut turn.follower, state).await else {
            tokio::time::sleep(FAILED_PAUSE).await;
            return Went::Nowhere;
        };
        let (lost, misses) = turn
            .heard
            .as_ref()
            .map_or((0, false), |heard| (heard.lost, heard.misses));
        self.figures.pass(lost, turn.follower.board.unplaced().count());
        if batches.is_empty() {
            return Went::Nowhere;
        }
        // A deposed leader may already have its successor's entries, and must not act on its own stale leases.
        if misses && !self.node.leads_in(turn.term).await {
            for batch in &batches {
                turn.follower.board.refused(batch, clock::now_ms());
            }
            return Went::Nowhere;
        }
        let is_known = self.propose(turn.term, &mut turn.follower, batches).await;
        match is_known || self.barrier().await {
            true => Went::On,
            false => Went::Ended,
        }
    }

    fn hear(&self, follower: &mut Follower, state: &State) -> Heard {
        let at = Instant::now();
        let world = World {
            settled: *self.settled.borrow(),
            ..self.leases.world(state, clock::now_ms())
        };
        let lost = world.leases.iter().filter(|(_, lease)| **lease != Lease::Live);
        let heard = Heard {
            at,
            end: self.leases.next_end(),
            lost: lost
                .clone()
                .filter(|(name, _)| state.contains(&node_key(name)))
                .count(),
            misses: lost.count() > 0,
        };
        follower.board.hear(world);
        heard
    }

    /// Raises the cluster's schema level once every member supports a higher one.
    async fn raise_level(&self) {
        let used = self.node.stale().level();
        if used >= self.node.schema_level() {
            return;
        }
        let Some(level) = self.node.common_level().await.filter(|level| *level > used) else {
            return;
        };
        let raise = Command {
            request_id: new_uuid(),
            time: Some(clock::timestamp(clock::now_ms())),
            kind: Some(command::Kind::RaiseLevel(RaiseLevel { level })),
            ..Default::default()
        };
        match self.node.propose(raise).await {
            Ok(_) => tracing::info!(
                level,
                "raised the schema level, which every controller now supports"
            ),
            Err(cause) => {
                tracing::warn!(%cause, level, "failed to raise the schema level; retrying")
            }
        }
    }

    /// Proposes the batches in order and waits until each is applied here. Returns false if an outcome is unknown.
    async fn propose(&self, term: u64, follower: &mut Follower, batches: Vec<Batch>) -> bool {
        let mut is_known = true;
        let proposals = batches.into_iter().map(|batch| async move {
            let answer = self.node.propose_in(Some(term), batch.command.clone()).await;
            (batch, answer)
        });
        let mut answers = stream::iter(proposals).buffered(PROPOSALS_MAX);
        while let Some((batch, answer)) = answers.next().await {
            match answer.map(|CommandReply { reply }| reply) {
                Ok(Some(Reply::Applied(_))) => {
                    #[cfg(test)]
                    follower.retry_check.record_applied(&batch);
                    self.events.record(batch.into_events().collect());
                    continue;
                }
                Ok(Some(Reply::Refused(refused))) => {
                    tracing::debug!(
                        reason = refused.reason,
                        message = refused.message,
                        "the state machine rejected a step"
                    );
                    #[cfg(test)]
                    follower.retry_check.record_rejected(&batch);
                    follower.board.refused_at(&batch, refused.index, clock::now_ms());
                    continue;
                }
                Ok(None) => {}
                Err(cause @ ProposeError::TooLarge { .. }) => {
                    tracing::error!(%cause, "a step of the leader's loop can't be proposed");
                }
                Err(cause) => {
                    tracing::info!(%cause, "a step of the leader's loop was not confirmed");
                    is_known = false;
                }
            }
            follower.board.refused(&batch, clock::now_ms());
        }
        #[cfg(test)]
        follower.retry_check.finish_turn();
        is_known
    }

    /// Commits an empty command after a proposal with an unknown outcome, so that the proposal cannot be applied later.
    /// Returns false if Raft has stopped.
    async fn barrier(&self) -> bool {
        loop {
            tokio::time::sleep(FAILED_PAUSE).await;
            let nothing = Command {
                request_id: new_uuid(),
                time: Some(clock::timestamp(clock::now_ms())),
                kind: Some(command::Kind::Status(StatusBatch::default())),
                ..Default::default()
            };
            match self.node.propose(nothing).await {
                Ok(_) => return true,
                Err(ProposeError::Stopped { cause }) => {
                    tracing::info!(cause, "the leader's loop ends");
                    return false;
                }
                Err(cause) => tracing::info!(%cause, "the leader's loop waits"),
            }
        }
    }
}

/// Computes the next batches on a blocking thread, because the first iteration in a large cluster is slow. Returns `None` on failure.
async fn decide(follower: &mut Follower, state: State) -> Option<Vec<Batch>> {
    let mut board = std::mem::take(&mut follower.board);
    let work = move || {
        let now = clock::now_ms();
        let batches = board.next(&state, now);
        (board, now, batches)
    };
    match crate::blocking(work).await {
        Ok((board, now, batches)) => {
            (follower.board, follower.decided_ms) = (board, now);
            Some(batches)
        }
        Err(cause) => {
            tracing::error!(error = %cause, "the leader's loop failed to decide");
            follower.start_over();
            None
        }
    }
}

//! The leader's loop: what follows from the state is proposed until nothing follows.
//!
//! It runs on the member that leads and stops with its leadership. A [`state::Board`] follows what is applied and says what
//! is due; the loop proposes that, waits until it is applied, and rests while nothing is due. Each turn looks at a state in which
//! the proposals of the turn before are applied.

mod follower;
#[cfg(test)]
mod retry_check;

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, CommandReply, RaiseLevel, StatusBatch, command};
use state::{Batch, Lease, State, World};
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

/// Some steps wait for a time, and clocks may be set: they are looked at this often.
const INTERVAL: Duration = Duration::from_secs(1);
/// Where nothing came of what was due, the next look waits at least this long.
const PAUSE: Duration = Duration::from_millis(1);
/// Commands of one turn under way at a time: they share the disks' syncs, and enter the log in their order.
const PROPOSALS_MAX: usize = 32;
/// After a command of which nothing is known.
const FAILED_PAUSE: Duration = Duration::from_millis(200);
/// How often members are asked what they can apply while some know less than this one.
const LEVEL_INTERVAL: Duration = Duration::from_secs(5);
/// How old the times of lost nodes may be, by which pods are replaced.
const LOST_AGE_MAX: Duration = Duration::from_millis(100);
/// How often all that there is is looked at, in case something was overlooked.
const CHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 5 } else { 600 });

/// The loop with what it needs.
pub(crate) struct Drive {
    pub(crate) node: Node,
    pub(crate) leases: Leases,
    /// What all nodes have reached.
    pub(crate) settled: watch::Receiver<u64>,
    pub(crate) events: Events,
    pub(crate) figures: Figures,
    /// Finished pods to keep; 0: no limit.
    pub(crate) terminated_pod_gc_threshold: usize,
}

/// What the loop has from one turn to the next.
struct Turn {
    term: u64,
    follower: Follower,
    heard: Option<Heard>,
}

/// How a turn went.
enum Went {
    /// Something was proposed: more may follow.
    On,
    /// Nothing came of what was due.
    Nowhere,
    /// Nothing was due.
    Resting,
    /// Consensus has.
    Ended,
}

/// What the loop knows of leases.
struct Heard {
    at: Instant,
    /// When the next one ends, unless it is renewed.
    end: Option<Instant>,
    /// Nodes that are lost; those that were deleted are not counted.
    lost: usize,
    /// Some lease has ended, of whichever node.
    misses: bool,
}

impl Heard {
    /// Whether it still is what leases say.
    fn holds(&self) -> bool {
        let is_ended = self.end.is_some_and(|end| end <= Instant::now());
        !is_ended && (!self.misses || self.at.elapsed() < LOST_AGE_MAX)
    }
}

impl Drive {
    /// Runs while this member leads, again and again, until consensus ends.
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
        // A new leader first has to have applied all that was committed before it.
        while let Err(cause) = self.node.read().await {
            tracing::info!(%cause, "the new leader waits for most of the members");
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
                    turn.follower.start_over(); // other steps follow in another level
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

    /// Proposes what follows now, and waits until it is applied.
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
        // The board may be another one now, which was told nothing yet.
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
        // Whose state has what a later leader committed does not decide by its own leases any more.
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

    /// Lets the cluster write what every member can apply: after the last one was upgraded.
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
                "every controller knows this schema level: it is in use from now on"
            ),
            Err(cause) => {
                tracing::warn!(%cause, level, "the schema level was not raised; this is tried again")
            }
        }
    }

    /// Proposes in order; each answer comes once its command is applied here. False when nothing is known of one.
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

    /// After a proposal of which nothing is known: returns true when nothing of before can still be applied, since what
    /// follows it in the log was. False when consensus has ended.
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

/// Decides off the async threads: of a large cluster that is new to this leader it takes a while. None when that failed.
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

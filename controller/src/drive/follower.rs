//! The leader's board, which follows what this member applies.

use state::{Board, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::clock;
use crate::raft::{Applied, Changed, Node};

/// So long nothing may be due when everything is looked at, in milliseconds: what waits for its time was not overlooked.
const QUIET_MS: i64 = 15_000;

/// A board with what keeps it up to date.
pub(super) struct Follower {
    pub(super) board: Board,
    /// Changes were missed, or another state took the place of the whole: the board is made anew.
    is_outdated: bool,
    /// When it decided last, by the wall clock.
    pub(super) decided_ms: i64,
    terminated_pod_gc_threshold: usize,
    #[cfg(test)]
    pub(super) retry_check: super::retry_check::RetryCheck,
    applied: watch::Receiver<Applied>,
    changes: broadcast::Receiver<Changed>,
}

impl Follower {
    /// Its board is made when the state is asked for.
    pub(super) fn new(node: &Node, terminated_pod_gc_threshold: usize) -> Self {
        Self {
            board: Board::default(),
            is_outdated: true,
            decided_ms: i64::MIN,
            terminated_pod_gc_threshold,
            #[cfg(test)]
            retry_check: super::retry_check::RetryCheck::default(),
            // First, so that nothing comes between them and the state.
            changes: node.changes(),
            applied: node.applied(),
        }
    }

    /// Makes the board anew when the state is asked for next.
    pub(super) fn start_over(&mut self) {
        self.is_outdated = true;
    }

    /// When the board has something to decide, as [`Board::due`] says it. At once where the clock was set back: what it waits for
    /// was worked out by a time that was wrong.
    pub(super) fn due(&self) -> Option<i64> {
        if self.is_outdated || clock::now_ms() < self.decided_ms {
            Some(i64::MIN)
        } else {
            self.board.due()
        }
    }

    /// Takes in what is applied next. Whether more can come.
    pub(super) async fn follow(&mut self) -> bool {
        match self.changes.recv().await {
            Ok(Changed::By(set)) => {
                let seen = self.board.revision();
                let news = set.iter().flatten().filter(|change| change.revision > seen);
                news.for_each(|change| self.board.follow(change));
            }
            Ok(Changed::All) | Err(RecvError::Lagged(_)) => self.is_outdated = true,
            Err(RecvError::Closed) => return false,
        }
        true
    }

    /// The state that the board has followed up to: the newest. None when consensus has ended.
    pub(super) async fn state(&mut self) -> Option<State> {
        loop {
            let state = self.applied.borrow().state.clone();
            if self.is_outdated {
                let (whole, threshold) = (state.clone(), self.terminated_pod_gc_threshold);
                match crate::blocking(move || new_board(&whole, threshold)).await {
                    Ok(board) => (self.board, self.is_outdated) = (board, false),
                    Err(cause) => {
                        tracing::error!(error = %cause, "the leader's loop failed to look at the state");
                        return None;
                    }
                }
            }
            // Readers see a state before they are told what has changed.
            while !self.is_outdated && self.board.revision() < state.revision() {
                if !self.follow().await {
                    return None;
                }
            }
            if !self.is_outdated && self.board.revision() == state.revision() {
                return Some(state);
            }
        }
    }

    /// Whether nothing is due for a while.
    pub(super) fn is_quiet(&self) -> bool {
        let until = clock::now_ms().saturating_add(QUIET_MS);
        self.due().is_none_or(|due| due > until)
    }

    /// Looks at everything though nothing is due. There should be nothing to do; if there is, somebody forgot to say whom a change
    /// concerns, and the board is made anew. False when consensus has ended.
    pub(super) async fn check(&mut self) -> bool {
        let Some(state) = self.state().await else {
            return false;
        };
        if !self.is_quiet() {
            return true; // something has come meanwhile
        }
        let (world, now) = (self.board.world(), clock::now_ms());
        let threshold = self.terminated_pod_gc_threshold;
        let look = move || {
            let mut board = new_board(&state, threshold);
            board.hear(world);
            let mut batches = board.plan(&state, now);
            batches.extend(board.place(&state, now));
            batches
        };
        let found = match crate::blocking(look).await {
            Ok(found) => found,
            Err(cause) => {
                tracing::error!(error = %cause, "the leader's loop failed to look at everything");
                return true;
            }
        };
        if let Some(first) = found.first() {
            let step = &first.command.kind;
            if cfg!(test) {
                panic!("the leader's loop has overlooked something: {step:?}");
            }
            tracing::error!(
                ?step,
                "the leader's loop has overlooked something: please report this"
            );
            self.is_outdated = true;
        }
        true
    }
}

fn new_board(state: &State, terminated_pod_gc_threshold: usize) -> Board {
    let mut board = Board::of(state);
    board.set_terminated_pod_gc_threshold(terminated_pod_gc_threshold);
    board
}

//! The fence of a pod that must not run twice. Its containers run only while the agent keeps extending their deadline. When the
//! deadline passes, the monitor terminates them, regardless of the agent's state.
//!
//! Times are milliseconds since boot, including time spent suspended.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::time::{KillTimer, TimerFd, boottime_ms};

use super::container::ManagedContainer;
use super::protocol::Reply;
use super::request::failure_reply;
use super::server::Server;
use crate::spec::FenceSpec;

/// Interval between repeated SIGKILLs.
const KILL_RETRY_MS: u64 = 200;
/// Delay after the SIGKILL deadline until the kernel kills the monitor, and with it the containers. This covers a monitor that is
/// stopped, hung, or busy with another start or removal.
const LAST_RESORT_MS: u64 = 1_000;

/// The action that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FenceAction {
    Nothing,
    /// Send the stop signal to the containers.
    End,
    /// Kill the remaining containers.
    Kill,
}

/// The state machine for the fence deadline. It performs no I/O.
#[derive(Clone, Copy, Debug, Default)]
struct FenceDeadline {
    grace_ms: u64,
    /// Containers may run until this time; 0 before the first renewal.
    until: u64,
    /// Set once the containers have received the stop signal.
    termination: Option<Termination>,
}

#[derive(Clone, Copy, Debug)]
struct Termination {
    /// The time at which remaining containers are killed. A renewal cannot cancel a termination, because another pod may be
    /// waiting for it.
    kill_at: u64,
    /// The time of the next SIGKILL.
    next: u64,
}

impl FenceDeadline {
    /// Extends the deadline; never shortens it.
    fn renew(&mut self, until: u64) {
        self.until = self.until.max(until);
    }

    fn may_start(&self, now: u64) -> bool {
        self.termination.is_none() && now < self.until
    }

    /// Returns the action that is due. The caller must execute every returned action.
    fn next_action(&mut self, runs: bool, now: u64) -> FenceAction {
        if !runs {
            self.termination = None;
            return FenceAction::Nothing;
        }
        let begins = self.termination.is_none() && now >= self.until;
        if begins {
            let kill_at = self.kill_at();
            self.termination = Some(Termination {
                kill_at,
                next: kill_at,
            });
        }
        match &mut self.termination {
            Some(ending) if now >= ending.next => {
                ending.next = now + KILL_RETRY_MS;
                FenceAction::Kill
            }
            Some(_) if begins => FenceAction::End,
            _ => FenceAction::Nothing,
        }
    }

    fn kill_at(&self) -> u64 {
        match self.termination {
            Some(ending) => ending.kill_at,
            None => self.until.saturating_add(self.grace_ms),
        }
    }

    /// Returns the time of the next action, assuming that a container is running.
    fn next_action_at(&self) -> u64 {
        self.termination.map_or(self.until, |ending| ending.next)
    }
}

/// A pod's fence, with its timers.
#[derive(Debug)]
pub(super) struct Fence {
    deadline: FenceDeadline,
    timer: TimerFd,
    last_resort: KillTimer,
}

impl Fence {
    pub(super) fn new(spec: FenceSpec) -> io::Result<Self> {
        Ok(Fence {
            deadline: FenceDeadline {
                grace_ms: spec.grace_ms,
                ..FenceDeadline::default()
            },
            timer: TimerFd::new()?,
            last_resort: KillTimer::new()?,
        })
    }

    /// Becomes readable when an action is due.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }

    fn arm(&self, runs: bool) -> io::Result<()> {
        let at = |at: u64| runs.then_some(at);
        self.last_resort
            .set(at(self.deadline.kill_at().saturating_add(LAST_RESORT_MS)))?;
        self.timer.set(at(self.deadline.next_action_at()))
    }
}

impl Server {
    /// Allows the pod's containers to run until `until_ms`.
    pub(super) fn renew(&mut self, until_ms: u64) -> Reply {
        let Some(fence) = &mut self.fence else {
            return failure_reply("NotFenced", "the pod was started without a fence");
        };
        fence.deadline.renew(until_ms);
        self.tick_fence();
        Reply::Done
    }

    /// Returns a failure if the fence forbids a start now. Otherwise arms the timers, so that the kernel enforces the deadline
    /// even during the start.
    pub(super) fn check_fence_before_start(&self) -> Option<Reply> {
        let fence = self.fence.as_ref()?;
        if !fence.deadline.may_start(boottime_ms()) {
            let message = "the pod must not run twice, and no controller has confirmed its node recently";
            return Some(failure_reply(FENCED, message));
        }
        let armed = fence.arm(true).err();
        armed.map(|error| failure_reply("CreateContainerError", format!("failed to set a timer: {error}")))
    }

    /// Terminates the containers if the fence has expired.
    pub(super) fn tick_fence(&mut self) {
        let runs = self.containers.iter().any(ManagedContainer::is_running);
        let Some(fence) = &mut self.fence else { return };
        let due = fence.deadline.next_action(runs, boottime_ms());
        let armed = fence.arm(runs);
        if due != FenceAction::Nothing {
            eprintln!("no controller has confirmed the node in time: {due:?}");
            for container in self.containers.iter_mut().filter(|one| one.is_running()) {
                container.fence(due == FenceAction::Kill);
            }
        }
        if let Err(error) = armed {
            eprintln!("terminating the pod, because the fence timer cannot be set: {error}");
            self.begin_shutdown();
        }
    }
}

/// The reason reported when the fence prevents a start or terminates a container.
pub const FENCED: &str = "Fenced";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new_fence_deadline(grace_ms: u64, until: u64) -> FenceDeadline {
        FenceDeadline {
            grace_ms,
            until,
            termination: None,
        }
    }

    #[test]
    fn start_is_forbidden_before_the_first_renewal() {
        let mut limit = new_fence_deadline(100, 0);
        assert!(!limit.may_start(5));
        assert_eq!(limit.next_action(false, 5), FenceAction::Nothing);
        limit.renew(10);
        assert!(limit.may_start(9) && !limit.may_start(10));
    }

    #[test]
    fn expiry_signals_then_kills_after_the_grace_period() {
        let mut limit = new_fence_deadline(100, 50);
        assert_eq!(
            (limit.next_action(true, 49), limit.next_action_at()),
            (FenceAction::Nothing, 50)
        );
        assert_eq!(
            (limit.next_action(true, 50), limit.next_action_at()),
            (FenceAction::End, 150)
        );
        assert_eq!(limit.next_action(true, 149), FenceAction::Nothing);
        assert_eq!(limit.next_action(true, 150), FenceAction::Kill);
        assert_eq!(limit.next_action(true, 151), FenceAction::Nothing);
        assert_eq!(limit.next_action(true, 150 + KILL_RETRY_MS), FenceAction::Kill);
    }

    #[test]
    fn suspend_past_the_grace_period_kills_immediately() {
        let mut limit = new_fence_deadline(100, 50);
        assert_eq!(limit.next_action(true, 5000), FenceAction::Kill);
    }

    #[test]
    fn late_renewal_allows_restart_but_does_not_cancel_termination() {
        let mut limit = new_fence_deadline(100, 50);
        assert_eq!(limit.next_action(true, 60), FenceAction::End);
        limit.renew(10_000);
        assert!(!limit.may_start(70));
        assert_eq!(
            (limit.next_action(true, 150), limit.kill_at()),
            (FenceAction::Kill, 150)
        );
        assert_eq!(limit.next_action(false, 160), FenceAction::Nothing);
        assert!(limit.may_start(170));
    }

    #[test]
    fn renewal_never_shortens_the_deadline() {
        let mut limit = new_fence_deadline(0, 50);
        limit.renew(20);
        assert_eq!(limit.next_action(true, 30), FenceAction::Nothing);
        assert_eq!(limit.next_action(true, 50), FenceAction::Kill, "without grace");
    }

    proptest! {
        /// However late and rarely `next_action` is called, a container starts only before the deadline. The monitor or the kernel kills
        /// any container that outlives the deadline plus the grace period.
        #[test]
        fn no_container_outlives_the_grace_period(
            grace in 0_u64..200,
            steps in prop::collection::vec((1_u64..150, prop::option::of(0_u64..300), any::<bool>()), 1..60),
        ) {
            let mut limit = new_fence_deadline(grace, 0);
            let (mut now, mut runs, mut allowed) = (0, false, 0);
            let mut ended_by: Option<u64> = None;
            for (pause, renewed, event) in steps {
                now += pause;
                if let Some(more) = renewed {
                    limit.renew(now + more);
                }
                if !runs && event && limit.may_start(now) {
                    runs = true;
                    ended_by = None;
                }
                if runs && ended_by.is_none() {
                    allowed = limit.until;
                }
                match limit.next_action(runs, now) {
                    FenceAction::Nothing => {}
                    FenceAction::End => {
                        prop_assert!(now >= allowed);
                        ended_by = Some(allowed + grace);
                    }
                    FenceAction::Kill => {
                        prop_assert!(now >= allowed + grace);
                        runs = false;
                        prop_assert_eq!(limit.next_action(runs, now), FenceAction::Nothing);
                    }
                }
                if runs {
                    prop_assert!(now < allowed + grace, "it should have been killed");
                    prop_assert_eq!(limit.kill_at(), allowed + grace);
                    prop_assert!(limit.next_action_at() > now);
                }
            }
        }
    }
}

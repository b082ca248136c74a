//! The fence of a pod that must not run twice. Its containers run only while the agent keeps extending their deadline. When the
//! deadline passes, the monitor terminates them, regardless of the agent's state.
//!
//! Times are milliseconds since boot, including time spent suspended.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::time::{KillTimer, TimerFd, boottime_ms};

use super::container::Owned;
use super::protocol::Reply;
use super::request::failed;
use super::server::Server;
use crate::spec::FenceSpec;

/// Interval between repeated SIGKILLs.
const KILL_AGAIN_MS: u64 = 200;
/// Delay after the SIGKILL deadline until the kernel kills the monitor, and with it the containers. This covers a monitor that is
/// stopped, hung, or busy with another start or removal.
const LAST_RESORT_MS: u64 = 1_000;

/// The action that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    Nothing,
    /// Send the stop signal to the containers.
    End,
    /// Kill the remaining containers.
    Kill,
}

/// The state machine for the fence deadline. It performs no I/O.
#[derive(Clone, Copy, Debug, Default)]
struct Limit {
    grace_ms: u64,
    /// Containers may run until this time; 0 before the first renewal.
    until: u64,
    /// Set once the containers have received the stop signal.
    ending: Option<Ending>,
}

#[derive(Clone, Copy, Debug)]
struct Ending {
    /// The time at which remaining containers are killed. A renewal cannot cancel a termination, because another pod may be
    /// waiting for it.
    kill_at: u64,
    /// The time of the next SIGKILL.
    next: u64,
}

impl Limit {
    /// Extends the deadline; never shortens it.
    fn renew(&mut self, until: u64) {
        self.until = self.until.max(until);
    }

    fn may_start(&self, now: u64) -> bool {
        self.ending.is_none() && now < self.until
    }

    /// Returns the action that is due. The caller must execute every returned action.
    fn due(&mut self, runs: bool, now: u64) -> Due {
        if !runs {
            self.ending = None;
            return Due::Nothing;
        }
        let begins = self.ending.is_none() && now >= self.until;
        if begins {
            let kill_at = self.kill_at();
            self.ending = Some(Ending {
                kill_at,
                next: kill_at,
            });
        }
        match &mut self.ending {
            Some(ending) if now >= ending.next => {
                ending.next = now + KILL_AGAIN_MS;
                Due::Kill
            }
            Some(_) if begins => Due::End,
            _ => Due::Nothing,
        }
    }

    fn kill_at(&self) -> u64 {
        match self.ending {
            Some(ending) => ending.kill_at,
            None => self.until.saturating_add(self.grace_ms),
        }
    }

    /// Returns the time of the next action, assuming that a container is running.
    fn next(&self) -> u64 {
        self.ending.map_or(self.until, |ending| ending.next)
    }
}

/// A pod's fence, with its timers.
#[derive(Debug)]
pub(super) struct Fence {
    limit: Limit,
    timer: TimerFd,
    last_resort: KillTimer,
}

impl Fence {
    pub(super) fn new(spec: FenceSpec) -> io::Result<Self> {
        Ok(Fence {
            limit: Limit {
                grace_ms: spec.grace_ms,
                ..Limit::default()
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
            .set(at(self.limit.kill_at().saturating_add(LAST_RESORT_MS)))?;
        self.timer.set(at(self.limit.next()))
    }
}

impl Server {
    /// Allows the pod's containers to run until `until_ms`.
    pub(super) fn renew(&mut self, until_ms: u64) -> Reply {
        let Some(fence) = &mut self.fence else {
            return failed("NotFenced", "the pod was started without a fence");
        };
        fence.limit.renew(until_ms);
        self.tick_fence();
        Reply::Done
    }

    /// Returns a failure if the fence forbids a start now. Otherwise arms the timers, so that the kernel enforces the deadline
    /// even during the start.
    pub(super) fn refuse_start(&self) -> Option<Reply> {
        let fence = self.fence.as_ref()?;
        if !fence.limit.may_start(boottime_ms()) {
            let message = "the pod must not run twice, and no controller has confirmed its node recently";
            return Some(failed(FENCED, message));
        }
        let armed = fence.arm(true).err();
        armed.map(|error| failed("CreateContainerError", format!("failed to set a timer: {error}")))
    }

    /// Terminates the containers if the fence has expired.
    pub(super) fn tick_fence(&mut self) {
        let runs = self.containers.iter().any(Owned::is_running);
        let Some(fence) = &mut self.fence else { return };
        let due = fence.limit.due(runs, boottime_ms());
        let armed = fence.arm(runs);
        if due != Due::Nothing {
            eprintln!("no controller has confirmed the node in time: {due:?}");
            for container in self.containers.iter_mut().filter(|one| one.is_running()) {
                container.fence(due == Due::Kill);
            }
        }
        if let Err(error) = armed {
            eprintln!("terminating the pod, because the fence timer cannot be set: {error}");
            self.begin_end();
        }
    }
}

/// The reason reported when the fence prevents a start or terminates a container.
pub const FENCED: &str = "Fenced";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn limit(grace_ms: u64, until: u64) -> Limit {
        Limit {
            grace_ms,
            until,
            ending: None,
        }
    }

    #[test]
    fn nothing_starts_before_somebody_allows_it_and_nothing_is_due_while_nothing_runs() {
        let mut limit = limit(100, 0);
        assert!(!limit.may_start(5));
        assert_eq!(limit.due(false, 5), Due::Nothing);
        limit.renew(10);
        assert!(limit.may_start(9) && !limit.may_start(10));
    }

    #[test]
    fn what_runs_is_asked_to_end_and_killed_after_its_grace() {
        let mut limit = limit(100, 50);
        assert_eq!((limit.due(true, 49), limit.next()), (Due::Nothing, 50));
        assert_eq!((limit.due(true, 50), limit.next()), (Due::End, 150));
        assert_eq!(limit.due(true, 149), Due::Nothing);
        assert_eq!(limit.due(true, 150), Due::Kill);
        assert_eq!(limit.due(true, 151), Due::Nothing);
        assert_eq!(limit.due(true, 150 + KILL_AGAIN_MS), Due::Kill);
    }

    #[test]
    fn a_machine_that_slept_too_long_kills_at_once() {
        let mut limit = limit(100, 50);
        assert_eq!(limit.due(true, 5000), Due::Kill);
    }

    #[test]
    fn a_late_word_revives_nothing_and_allows_the_next_start() {
        let mut limit = limit(100, 50);
        assert_eq!(limit.due(true, 60), Due::End);
        limit.renew(10_000);
        assert!(!limit.may_start(70));
        assert_eq!((limit.due(true, 150), limit.kill_at()), (Due::Kill, 150));
        assert_eq!(limit.due(false, 160), Due::Nothing);
        assert!(limit.may_start(170));
    }

    #[test]
    fn an_earlier_time_takes_nothing_back() {
        let mut limit = limit(0, 50);
        limit.renew(20);
        assert_eq!(limit.due(true, 30), Due::Nothing);
        assert_eq!(limit.due(true, 50), Due::Kill, "without grace");
    }

    proptest! {
        /// However late and rarely `due` is called, a container starts only before the deadline. The monitor or the kernel kills
        /// any container that outlives the deadline plus the grace period.
        #[test]
        fn nothing_runs_beyond_the_grace_unkilled(
            grace in 0_u64..200,
            steps in prop::collection::vec((1_u64..150, prop::option::of(0_u64..300), any::<bool>()), 1..60),
        ) {
            let mut limit = limit(grace, 0);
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
                match limit.due(runs, now) {
                    Due::Nothing => {}
                    Due::End => {
                        prop_assert!(now >= allowed);
                        ended_by = Some(allowed + grace);
                    }
                    Due::Kill => {
                        prop_assert!(now >= allowed + grace);
                        runs = false;
                        prop_assert_eq!(limit.due(runs, now), Due::Nothing);
                    }
                }
                if runs {
                    prop_assert!(now < allowed + grace, "it should have been killed");
                    prop_assert_eq!(limit.kill_at(), allowed + grace);
                    prop_assert!(limit.next() > now);
                }
            }
        }
    }
}

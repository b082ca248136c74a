//! CLOCK_BOOTTIME, which includes time spent suspended, and timers that use it. Times are milliseconds since boot.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;

use crate::{cvt_int, into_owned_fd};

/// Returns the current time.
pub fn boottime_ms() -> u64 {
    let mut now = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `now` is valid for writes and outlives the call.
    let ret = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    // clock_gettime(2) fails only for a bad pointer or an unknown clock. This clock exists since Linux 2.6.39.
    assert_eq!(ret, 0, "CLOCK_BOOTTIME is available");
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

/// Whether an NTP client keeps the wall clock synchronized. Without one, the kernel raises the clock's maximum error to 16 s.
/// `STA_UNSYNC` is not used, because clients also set it to keep the kernel from writing the hardware clock.
pub fn is_wall_clock_synchronized() -> io::Result<bool> {
    // SAFETY: timex is plain integers, for which zero is valid.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: `state` is valid for writes and outlives the call. With `modes` 0, adjtimex(2) changes nothing.
    cvt_int(unsafe { libc::adjtimex(&raw mut state) })?;
    Ok(state.maxerror < 16_000_000)
}

/// Builds a one-shot timer setting; `None` disarms the timer. A time in the past fires immediately (timer_settime(2),
/// timerfd_settime(2)).
fn one_shot(at_ms: Option<u64>) -> libc::itimerspec {
    let zero = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    let value = match at_ms {
        None => zero,
        // A zero value would disarm the timer.
        Some(at) => libc::timespec {
            tv_sec: (at / 1000).min(i64::MAX as u64) as libc::time_t,
            tv_nsec: ((at % 1000) as libc::c_long * 1_000_000).max(1),
        },
    };
    libc::itimerspec {
        it_interval: zero,
        it_value: value,
    }
}

/// A non-blocking, close-on-exec timerfd. It becomes readable when it expires.
#[derive(Debug)]
pub struct TimerFd(OwnedFd);

impl TimerFd {
    /// Creates a disarmed timer.
    pub fn new() -> io::Result<Self> {
        // SAFETY: the arguments are integers.
        let fd =
            unsafe { libc::timerfd_create(libc::CLOCK_BOOTTIME, libc::TFD_CLOEXEC | libc::TFD_NONBLOCK) };
        into_owned_fd(fd.into()).map(TimerFd)
    }

    /// Arms the timer, or disarms it with `None`. Discards earlier expirations.
    pub fn set(&self, at_ms: Option<u64>) -> io::Result<()> {
        let value = one_shot(at_ms);
        // SAFETY: `value` outlives the call, and the old value may be null.
        let ret = unsafe {
            libc::timerfd_settime(
                self.0.as_raw_fd(),
                libc::TFD_TIMER_ABSTIME,
                &raw const value,
                ptr::null_mut(),
            )
        };
        cvt_int(ret).map(drop)
    }
}

impl AsFd for TimerFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A timer that makes the kernel send SIGKILL to this process, even if the process is hung or stopped.
#[derive(Debug)]
pub struct KillTimer(libc::timer_t);

impl KillTimer {
    /// Creates a disarmed timer. Children do not inherit it, and exec deletes it (timer_create(2)).
    pub fn new() -> io::Result<Self> {
        // SAFETY: sigevent is plain integers and a union of such, for which zero is valid.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;
        let mut timer: libc::timer_t = ptr::null_mut();
        // SAFETY: `event` and `timer` are valid for writes and outlive the call.
        let ret = unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer) };
        cvt_int(ret)?;
        Ok(KillTimer(timer))
    }

    /// Arms the timer, or disarms it with `None`.
    pub fn set(&self, at_ms: Option<u64>) -> io::Result<()> {
        let value = one_shot(at_ms);
        // SAFETY: the timer belongs to this process and exists as long as `self`; `value` outlives the call.
        let ret =
            unsafe { libc::timer_settime(self.0, libc::TIMER_ABSTIME, &raw const value, ptr::null_mut()) };
        cvt_int(ret).map(drop)
    }
}

impl Drop for KillTimer {
    fn drop(&mut self) {
        // SAFETY: `self` owns the timer, and it is not used after this.
        unsafe { libc::timer_delete(self.0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fd::{Epoll, wait_readable};
    use std::time::Duration;

    #[test]
    fn timer_fires_only_when_armed() {
        let timer = TimerFd::new().unwrap();
        let epoll = Epoll::new().unwrap();
        epoll.add(timer.as_fd(), 7, true, false).unwrap();
        let before = boottime_ms();
        timer.set(Some(before + 30)).unwrap();
        let events = epoll.wait(Some(Duration::from_secs(10))).unwrap();
        assert_eq!((events.len(), events[0].token), (1, 7));
        assert!(boottime_ms() >= before + 30);
        timer.set(None).unwrap();
        assert!(!wait_readable(timer.as_fd(), Some(Duration::ZERO)).unwrap());
        timer.set(Some(0)).unwrap();
        assert!(
            wait_readable(timer.as_fd(), Some(Duration::from_secs(10))).unwrap(),
            "a past time"
        );
    }

    #[test]
    fn kill_timer_kills_a_stopped_process() {
        let child = crate::process::spawn(
            crate::process::CloneArgs {
                exit_signal: libc::SIGCHLD,
                ..Default::default()
            },
            || {
                let Ok(timer) = KillTimer::new() else { return 1 };
                let now = boottime_ms();
                let set = timer.set(Some(now + 50)).is_ok() && timer.set(None).is_ok();
                // Once stopped, the child cannot act by itself.
                if !set || timer.set(Some(boottime_ms() + 50)).is_err() {
                    return 2;
                }
                let stopped = crate::process::kill(crate::process::getpid(), libc::SIGSTOP);
                i32::from(stopped.is_err()) + 3
            },
        );
        let child = child.unwrap();
        let pidfd = crate::process::pidfd_open(child).unwrap();
        assert_eq!(
            crate::process::wait(std::os::fd::AsFd::as_fd(&pidfd)).unwrap(),
            crate::process::Termination::Signaled(libc::SIGKILL)
        );
    }
}

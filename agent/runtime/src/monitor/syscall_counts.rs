//! Responds to the seccomp notifications of one container, and counts its denied and audited system calls.
//!
//! The container's first process and each exec process load their own filter, so a container has several listeners. A listener stays open
//! until the last process with its filter is reaped. The event loop serves one notification per listener and round, so a flood of calls
//! cannot starve other work.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use sys::seccomp::{self, Notification, Response};

use super::poller::{FdOwner, Poller};
use super::protocol::DeniedSyscall;
use super::request::EXECS_AND_PROBES_MAX;
use crate::container::SeccompListener;
use crate::seccomp::syscall_name;

/// The most listeners of a container. Daemons that exec processes leave behind keep theirs open. At the limit, a new exec process gets a
/// filter that reports nothing, or is refused in audit mode.
const LISTENERS_MAX: usize = 2 * EXECS_AND_PROBES_MAX;
/// The most distinct denied calls that are counted. A program can try billions of numbers; further ones are denied without a count.
const DENIED_SYSCALLS_MAX: usize = 32;

/// The `AUDIT_ARCH_*` value and the number of a system call.
type Syscall = (u32, u32);

/// The listeners and counts of one container.
#[derive(Debug, Default)]
pub(super) struct SyscallCounts {
    /// With their epoll tokens.
    listeners: Vec<(u64, SeccompListener)>,
    /// In the order of their first denial. The names are resolved on request.
    denied: Vec<(Syscall, DeniedSyscall)>,
    /// Bounded by the calls that the default profile allows.
    audited: BTreeMap<Syscall, u64>,
    /// A process of the container has had a listener.
    is_active: bool,
}

impl SyscallCounts {
    pub(super) fn has_capacity(&self) -> bool {
        self.listeners.len() < LISTENERS_MAX
    }

    /// Starts to serve the listener of a new process, if it has one.
    pub(super) fn add(
        &mut self,
        listener: Option<SeccompListener>,
        container: u64,
        watch: &mut Poller,
    ) -> io::Result<()> {
        if let Some(listener) = listener {
            let token = watch.add(listener.fd.as_fd(), FdOwner::SeccompListener(container))?;
            self.listeners.push((token, listener));
            self.is_active = true;
        }
        Ok(())
    }

    /// Handles an event of the listener with this epoll token.
    pub(super) fn handle_event(&mut self, token: u64, watch: &mut Poller) -> io::Result<()> {
        let Some(index) = self.listeners.iter().position(|(known, _)| *known == token) else {
            return Ok(());
        };
        // The event may be stale, and a receive without a pending notification would block the monitor.
        let mut polled = [PollFd::new(self.listeners[index].1.fd.as_fd(), PollFlags::POLLIN)];
        poll(&mut polled, PollTimeout::ZERO)?;
        let events = polled[0].revents().unwrap_or(PollFlags::empty());
        if events.contains(PollFlags::POLLIN) {
            return match self.serve(index) {
                // A signal has interrupted the call, which is restarted or fails with EINTR.
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
                result => result,
            };
        }
        if events.contains(PollFlags::POLLHUP) {
            let (token, listener) = self.listeners.swap_remove(index);
            watch.remove(listener.fd.as_fd(), token);
        }
        Ok(())
    }

    fn serve(&mut self, index: usize) -> io::Result<()> {
        let (_, listener) = &self.listeners[index];
        let call = seccomp::receive_notification(listener.fd.as_fd())?;
        let decision = listener.filter.decide(&call);
        seccomp::respond(listener.fd.as_fd(), call.id, decision.response)?;
        if decision.is_counted {
            self.count(&call, decision.response);
        }
        Ok(())
    }

    fn count(&mut self, call: &Notification, response: Response) {
        let syscall = (call.arch, call.number);
        let Response::Fail(errno) = response else {
            *self.audited.entry(syscall).or_default() += 1;
            return;
        };
        if let Some((_, known)) = self.denied.iter_mut().find(|(known, _)| *known == syscall) {
            known.count += 1;
        } else if self.denied.len() < DENIED_SYSCALLS_MAX {
            let first = DeniedSyscall {
                name: String::new(),
                errno,
                count: 1,
                first_argument: call.arguments[0],
            };
            self.denied.push((syscall, first));
        }
    }

    pub(super) fn denied(&self) -> Vec<DeniedSyscall> {
        let named = self.denied.iter().map(|((arch, number), denied)| DeniedSyscall {
            name: syscall_name(*arch, *number),
            ..*denied
        });
        named.collect()
    }

    /// Returns the audited calls by name, or `None` if no filter of the container could report calls.
    pub(super) fn audited(&self) -> Option<BTreeMap<String, u64>> {
        let mut named = BTreeMap::new();
        for ((arch, number), count) in &self.audited {
            *named.entry(syscall_name(*arch, *number)).or_default() += count;
        }
        self.is_active.then_some(named)
    }

    /// Closes all listeners. The kernel fails the reported calls of a surviving process with ENOSYS.
    pub(super) fn close(&mut self, watch: &mut Poller) {
        for (token, listener) in std::mem::take(&mut self.listeners) {
            watch.remove(listener.fd.as_fd(), token);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_distinct_denied_calls_is_bounded() {
        let mut counts = SyscallCounts::default();
        for number in (1_000..11_000).chain([1_000]) {
            let call = Notification {
                number,
                ..Notification::default()
            };
            counts.count(&call, Response::Fail(libc::ENOSYS));
        }
        let denied = counts.denied();
        assert_eq!(denied.len(), DENIED_SYSCALLS_MAX);
        assert_eq!((denied[0].name.as_str(), denied[0].count), ("1000", 2));
    }
}

//! The monitor's epoll set, which maps each descriptor to its owner.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use sys::fd::{Epoll, Event};

use super::log::Output;

/// Idle time after which the monitor releases the memory that it does not need for waiting. It is short because most pods are
/// quiet, but long compared to the cost of resuming (tens of microseconds).
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The owner of a descriptor. The numbers are keys of containers, exec processes and connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FdOwner {
    Listener,
    Signals,
    Fence,
    Connection(u64),
    /// Output of a container.
    Output(u64, Output),
    /// Input of a container.
    InputBuffer(u64),
    /// OOM events of a container.
    OomEvent(u64),
    /// A seccomp listener of a container or of one of its exec processes.
    SeccompListener(u64),
    /// Output of an exec'd process.
    ExecOutput(u64, Output),
    /// Input of an exec'd process.
    ExecInput(u64),
}

/// The epoll set and the owners of its descriptors.
#[derive(Debug)]
pub(super) struct Poller {
    epoll: Epoll,
    owners: BTreeMap<u64, FdOwner>,
    next: u64,
}

impl Poller {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Poller {
            epoll: Epoll::new()?,
            owners: BTreeMap::new(),
            next: 1,
        })
    }

    /// Returns a key that was never used before, so that late events for a removed container, exec process or connection match nothing.
    pub(super) fn next_key(&mut self) -> u64 {
        let key = self.next;
        self.next += 1;
        key
    }

    /// Waits for events. After an idle period, releases memory and continues to wait.
    pub(super) fn wait(&self, timeout: Option<Duration>) -> io::Result<Vec<Event>> {
        let first = timeout.map_or(IDLE_TIMEOUT, |timeout| timeout.min(IDLE_TIMEOUT));
        let events = self.epoll.wait(Some(first))?;
        if !events.is_empty() || timeout == Some(first) {
            return Ok(events);
        }
        self.epoll
            .wait_releasing_memory(timeout.map(|timeout| timeout - first))
    }

    pub(super) fn owner(&self, token: u64) -> Option<FdOwner> {
        self.owners.get(&token).copied()
    }

    /// Registers a descriptor for reading.
    pub(super) fn add(&mut self, fd: BorrowedFd<'_>, member: FdOwner) -> io::Result<u64> {
        let token = self.next_key();
        self.epoll.add(fd, token, true, false)?;
        self.owners.insert(token, member);
        Ok(token)
    }

    pub(super) fn modify(
        &self,
        fd: BorrowedFd<'_>,
        token: u64,
        readable: bool,
        writable: bool,
    ) -> io::Result<()> {
        self.epoll.modify(fd, token, readable, writable)
    }

    pub(super) fn remove(&mut self, fd: BorrowedFd<'_>, token: u64) {
        self.owners.remove(&token);
        if let Err(error) = self.epoll.remove(fd) {
            eprintln!("failed to remove a descriptor from epoll: {error}");
        }
    }
}

/// An output stream whose reading can be paused.
#[derive(Debug)]
pub(super) struct OutputSource {
    fd: OwnedFd,
    token: u64,
    armed: bool,
}

/// The result of one read.
pub(super) enum ReadOutcome {
    /// The number of bytes read.
    Bytes(usize),
    /// No data is available now.
    WouldBlock,
    /// End of the stream.
    Eof,
}

impl OutputSource {
    /// Makes the descriptor non-blocking and registers it for reading.
    pub(super) fn new(fd: OwnedFd, member: FdOwner, watch: &mut Poller) -> io::Result<Self> {
        sys::fd::set_nonblocking(fd.as_fd(), true)?;
        let token = watch.add(fd.as_fd(), member)?;
        Ok(OutputSource {
            fd,
            token,
            armed: true,
        })
    }

    pub(super) fn read(&self, buffer: &mut [u8]) -> ReadOutcome {
        match sys::fd::read(self.fd.as_fd(), buffer) {
            Ok(0) => ReadOutcome::Eof,
            Ok(count) => ReadOutcome::Bytes(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => ReadOutcome::WouldBlock,
            // EIO: all slave descriptors of the terminal are closed.
            Err(error) if error.raw_os_error() == Some(nix::libc::EIO) => ReadOutcome::Eof,
            Err(error) => {
                eprintln!("failed to read a process's output: {error}");
                ReadOutcome::Eof
            }
        }
    }

    /// Resumes or pauses reading. Pausing removes the descriptor from the set, because epoll keeps reporting hang-ups even with
    /// an empty interest mask.
    pub(super) fn set_reading(&mut self, on: bool, watch: &mut Poller) -> io::Result<()> {
        if on == self.armed {
            return Ok(());
        }
        if on {
            watch.epoll.add(self.fd.as_fd(), self.token, true, false)?;
        } else {
            watch.epoll.remove(self.fd.as_fd())?;
        }
        self.armed = on;
        Ok(())
    }

    pub(super) fn close(self, watch: &mut Poller) {
        if self.armed {
            watch.remove(self.fd.as_fd(), self.token);
        } else {
            watch.owners.remove(&self.token);
        }
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Maximum input buffered for a process that does not read. At the limit, the client's frames stay in the socket.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// The default end-of-file character of a terminal (VEOF, Control-D).
const TERMINAL_EOF: u8 = 4;

/// Buffered input for a process.
#[derive(Debug)]
pub(super) struct InputBuffer {
    fd: OwnedFd,
    /// The epoll token, set while data is pending.
    token: Option<u64>,
    pending: Vec<u8>,
    at_eof: bool,
    terminal: bool,
    member: FdOwner,
}

/// Queues input for a process, unless its input is closed.
pub(super) fn queue_input(input: &mut Option<InputBuffer>, bytes: &[u8], watch: &mut Poller) {
    if let Some(buffer) = input {
        buffer.push(bytes);
        flush_input(input, watch);
    }
}

/// Writes pending input, and closes the input if it is finished.
pub(super) fn flush_input(input: &mut Option<InputBuffer>, watch: &mut Poller) {
    if let Some(finished) = input.take_if(|buffer| !buffer.write(watch)) {
        finished.close(watch);
    }
}

impl InputBuffer {
    pub(super) fn new(fd: OwnedFd, member: FdOwner, terminal: bool) -> io::Result<Self> {
        sys::fd::set_nonblocking(fd.as_fd(), true)?;
        Ok(InputBuffer {
            fd,
            token: None,
            pending: Vec::new(),
            at_eof: false,
            terminal,
            member,
        })
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.pending.len() < INPUT_BYTES_MAX
    }

    /// Queues input. Empty input marks the end of input.
    fn push(&mut self, bytes: &[u8]) {
        if self.at_eof {
            return;
        }
        if bytes.is_empty() {
            self.at_eof = true;
            if self.terminal {
                self.pending.push(TERMINAL_EOF);
            }
        } else {
            self.pending.extend_from_slice(bytes);
        }
    }

    /// Writes as much as the process accepts. Returns false if the input is finished and the caller must close it.
    fn write(&mut self, watch: &mut Poller) -> bool {
        while !self.pending.is_empty() {
            match sys::fd::write(self.fd.as_fd(), &self.pending) {
                Ok(count) => {
                    self.pending.drain(..count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // EPIPE: the process closed its input. EIO: its terminal hung up. Neither is a monitor error.
                Err(_) => return false,
            }
        }
        if self.pending.is_empty() {
            self.pending = Vec::new();
            self.deregister(watch);
            // Keep a terminal's master open, because closing it would hang up the process.
            return !self.at_eof || self.terminal;
        }
        self.token.is_some() || self.register(watch).is_ok()
    }

    fn register(&mut self, watch: &mut Poller) -> io::Result<()> {
        let token = watch.add(self.fd.as_fd(), self.member)?;
        watch.modify(self.fd.as_fd(), token, false, true)?;
        self.token = Some(token);
        Ok(())
    }

    fn deregister(&mut self, watch: &mut Poller) {
        if let Some(token) = self.token.take() {
            watch.remove(self.fd.as_fd(), token);
        }
    }

    pub(super) fn close(mut self, watch: &mut Poller) {
        self.deregister(watch);
    }
}

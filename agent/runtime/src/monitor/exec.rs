//! An exec process that runs in a container for a client. Its streams use the client's connection, and its exit status is the
//! last frame. A hook has no client, so the monitor keeps the tail of its output.

use std::fs;
use std::io;
use std::time::Instant;

use nix::libc;
use sys::process::Termination;

use super::connection::Connection;
use super::container::DRAIN_TIMEOUT;
use super::frame::FrameError;
use super::hook::RunningHook;
use super::log::Output;
use super::poller::{InputBuffer, OutputSource, Poller, ReadOutcome};
use super::protocol::{self, stream};
use crate::container::{RunningProcess, Size};

/// Maximum descendants killed when an exec times out. This exceeds the needs of any probe; the rest die with the container.
const DESCENDANTS_MAX: usize = 4096;

/// One exec'd process.
#[derive(Debug)]
pub(super) struct Exec {
    pub(super) key: u64,
    /// The client's connection; `None` for a hook or after the client has disconnected.
    pub(super) client: Option<u64>,
    pub(super) hook: Option<RunningHook>,
    pub(super) running: RunningProcess,
    pub(super) terminal: bool,
    pub(super) stdout: Option<OutputSource>,
    pub(super) stderr: Option<OutputSource>,
    pub(super) input: Option<InputBuffer>,
    /// The time at which the process is killed.
    pub(super) deadline: Option<Instant>,
    pub(super) timed_out: bool,
    /// Set after the process is reaped: its exit status, and the deadline for draining its pipes.
    pub(super) ended: Option<(Termination, Instant)>,
}

impl Exec {
    fn source(&mut self, output: Output) -> &mut Option<OutputSource> {
        match output {
            Output::Stdout => &mut self.stdout,
            Output::Stderr => &mut self.stderr,
        }
    }

    /// Forwards one read from a stream to the client. Leaves the data in the pipe while the client is slow. Returns whether data
    /// was read.
    pub(super) fn read(
        &mut self,
        output: Output,
        buffer: &mut [u8],
        client: &mut Connection,
        watch: &mut Poller,
    ) -> Result<bool, FrameError> {
        if !client.has_capacity() {
            // A flush can free capacity before `poll_exit` runs, which would then close a pipe that still has data.
            if let Some((_, until)) = &mut self.ended {
                *until = Instant::now() + DRAIN_TIMEOUT;
            }
            self.set_reading(false, watch);
            return Ok(false);
        }
        let Some(source) = self.source(output) else {
            return Ok(false);
        };
        match source.read(buffer) {
            ReadOutcome::WouldBlock => Ok(false),
            ReadOutcome::Eof => {
                if let Some(source) = self.source(output).take() {
                    source.close(watch);
                }
                Ok(false)
            }
            ReadOutcome::Bytes(count) => {
                let kind = if output == Output::Stdout {
                    stream::STDOUT
                } else {
                    stream::STDERR
                };
                client.queue_chunk(kind, &buffer[..count]).map(|()| true)
            }
        }
    }

    /// Reads once from a hook's stream. Returns whether data was read.
    pub(super) fn read_hook_output(&mut self, output: Output, buffer: &mut [u8], watch: &mut Poller) -> bool {
        let Some(source) = self.source(output) else {
            return false;
        };
        match source.read(buffer) {
            ReadOutcome::WouldBlock => false,
            ReadOutcome::Eof => {
                if let Some(source) = self.source(output).take() {
                    source.close(watch);
                }
                false
            }
            ReadOutcome::Bytes(count) => {
                if let Some(hook) = &mut self.hook {
                    hook.output.push(&buffer[..count]);
                }
                true
            }
        }
    }

    /// Resumes or pauses reading the output. While a slow client keeps it paused, `poll_exit` extends the drain deadline.
    pub(super) fn set_reading(&mut self, on: bool, watch: &mut Poller) {
        for source in [&mut self.stdout, &mut self.stderr].into_iter().flatten() {
            if let Err(error) = source.set_reading(on, watch) {
                eprintln!("failed to wait for an exec's output: {error}");
            }
        }
    }

    /// Resizes the terminal.
    pub(super) fn resize(&self, columns: u16, rows: u16) -> io::Result<()> {
        match (&self.stdout, self.terminal) {
            (Some(master), true) => sys::tty::set_size(master.fd(), Size { columns, rows }),
            _ => Ok(()),
        }
    }

    /// Hangs up after the client has disconnected. Closing a terminal's master does that; without a terminal, only SIGHUP does.
    pub(super) fn hang_up(&mut self, watch: &mut Poller) {
        self.client = None;
        self.close(watch);
        if self.ended.is_none() {
            signal_group(&self.running, libc::SIGHUP);
        }
    }

    /// Closes the monitor's ends of the streams.
    pub(super) fn close(&mut self, watch: &mut Poller) {
        for source in [self.stdout.take(), self.stderr.take()].into_iter().flatten() {
            source.close(watch);
        }
        if let Some(input) = self.input.take() {
            input.close(watch);
        }
    }

    /// Kills the process and its descendants after a timeout.
    pub(super) fn time_out(&mut self) {
        self.timed_out = true;
        self.deadline = None;
        let tree = descendants(self.running.pid);
        // Kill the process first; otherwise it could observe a child's death and continue.
        signal_group(&self.running, libc::SIGKILL);
        for pid in tree {
            // The PID was just read from /proc. A process that has exited since is not an error.
            if let Err(error) = sys::process::kill(pid, libc::SIGKILL)
                && error.raw_os_error() != Some(libc::ESRCH)
            {
                eprintln!("failed to kill process {pid} of an exec: {error}");
            }
        }
    }

    /// Records that the process was reaped.
    pub(super) fn record_reaped(&mut self, ended: Termination, now: Instant) {
        self.ended = Some((ended, now + DRAIN_TIMEOUT));
        self.deadline = None;
    }

    /// Returns the exit status once all output is read. `slow` means that the client's output buffer is full.
    pub(super) fn poll_exit(&mut self, slow: bool, now: Instant) -> Option<protocol::ExecExit> {
        let (ended, until) = self.ended.as_mut()?;
        // Killing a container also kills its hooks. Wait briefly, because the container's exit is observed slightly later.
        let killed_with_container =
            self.hook.is_some() && matches!(ended, Termination::Signaled(libc::SIGKILL));
        if killed_with_container && !self.timed_out && now < *until {
            return None;
        }
        if self.stdout.is_some() || self.stderr.is_some() {
            if slow {
                *until = now + DRAIN_TIMEOUT;
            }
            if now < *until {
                return None;
            }
        }
        let error = self.timed_out.then(|| "timeout".to_owned());
        Some(protocol::ExecExit {
            code: ended.code(),
            error,
        })
    }

    /// Returns the next deadline.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadline.or(self.ended.map(|(_, until)| until))
    }
}

/// Signals the process and its process group (each exec starts a session).
fn signal_group(running: &RunningProcess, signal: i32) {
    // The process is not reaped yet, so neither ID can have been reused.
    for target in [-running.pid, running.pid] {
        if let Err(error) = sys::process::kill(target, signal)
            && error.raw_os_error() != Some(libc::ESRCH)
        {
            eprintln!("failed to signal an exec'd process: {error}");
        }
    }
}

/// Returns the host PIDs of a process's descendants, except orphans.
fn descendants(pid: i32) -> Vec<i32> {
    let mut found = vec![pid];
    let mut next = 0;
    while next < found.len() && found.len() < DESCENDANTS_MAX {
        let parent = found[next];
        next += 1;
        let Ok(threads) = fs::read_dir(format!("/proc/{parent}/task")) else {
            continue;
        };
        for thread in threads.flatten() {
            // The thread has exited, so there is nothing to kill.
            let Ok(children) = fs::read_to_string(thread.path().join("children")) else {
                continue;
            };
            found.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<i32>().ok()),
            );
        }
    }
    found.remove(0);
    found
}

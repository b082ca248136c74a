//! Foreground mode: connects the caller's terminal to the container's and forwards signals.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::termios::{self, OutputFlags, SetArg, Termios};
use sys::fd::SignalFd;
use sys::process::{self, Termination};

use super::super::notify::ReadinessSocket;
use runtime::container::Size;

/// Signals that are forwarded to the container.
const FORWARDED_SIGNALS: [i32; 8] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGCONT,
    libc::SIGWINCH,
];
/// Bytes per read, which is the capacity of a pty.
const CHUNK_BYTES: usize = 4096;
/// Maximum chunks to read after the process exits. This covers the kernel's terminal buffer (640 KiB), which may arrive in pieces
/// of 256 bytes.
const DRAIN_CHUNKS_MAX: usize = 4096;

/// Blocks the forwarded signals and returns their signalfd. Signals stay pending until the container exists.
pub(super) fn block_forwarded_signals() -> io::Result<SignalFd> {
    process::block_signals(&FORWARDED_SIGNALS)?;
    SignalFd::new(&FORWARDED_SIGNALS)
}

/// The runtime's end of the socket that delivers a new terminal's master.
#[derive(Debug)]
pub(super) struct Console {
    socket: OwnedFd,
}

impl Console {
    /// Returns the runtime's end and the end for the container's process.
    pub(super) fn pair() -> io::Result<(Console, OwnedFd)> {
        let (socket, theirs) = sys::socket::seqpacket_pair()?;
        Ok((Console { socket }, theirs))
    }

    /// The size of the caller's terminal, if standard input is one.
    pub(super) fn size() -> Option<Size> {
        sys::tty::size(io::stdin().as_fd()).ok()
    }

    fn receive_master(self) -> io::Result<OwnedFd> {
        let mut text = [0; 64];
        let (_, mut fds) = sys::socket::recv_fds(self.socket.as_fd(), &mut text)?;
        fds.pop().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

/// Keeps the caller's terminal in raw mode until dropped.
struct RawModeGuard {
    saved: Option<Termios>,
}

impl RawModeGuard {
    fn enter() -> io::Result<RawModeGuard> {
        let input = io::stdin();
        let Ok(before) = termios::tcgetattr(&input) else {
            return Ok(RawModeGuard { saved: None }); // no terminal
        };
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        // The container's lines end with a bare newline (`Stdio::Terminal`), so this terminal must add the carriage return.
        raw.output_flags |= OutputFlags::OPOST;
        termios::tcsetattr(&input, SetArg::TCSADRAIN, &raw)?;
        Ok(RawModeGuard { saved: Some(before) })
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        if let Some(before) = &self.saved
            && let Err(error) = termios::tcsetattr(io::stdin(), SetArg::TCSADRAIN, before)
        {
            eprintln!("bulkhead-runtime: failed to restore the terminal: {error}\r");
        }
    }
}

/// Waits for a process to exit. Meanwhile relays its terminal, if any, and forwards signals and the readiness notification.
pub(super) fn wait_in_foreground(
    console: Option<Console>,
    signals: &SignalFd,
    running: BorrowedFd<'_>,
    mut notify: Option<ReadinessSocket>,
) -> io::Result<Termination> {
    let master = console.map(Console::receive_master).transpose()?;
    let _raw = master.as_ref().map(|_| RawModeGuard::enter()).transpose()?;
    if let Some(master) = &master {
        sys::fd::set_nonblocking(master.as_fd(), true)?;
    }
    let mut relay = Relay {
        master,
        input_open: true,
        pending_input: Vec::new(),
    };
    loop {
        let input = io::stdin();
        let mut polled = vec![
            PollFd::new(running, PollFlags::POLLIN),
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
        ];
        let mut add = |fd, wanted| {
            polled.push(PollFd::new(fd, wanted));
            polled.len() - 1
        };
        let (mut at_terminal, mut at_input) = (None, None);
        if let Some(master) = &relay.master {
            let mut wanted = PollFlags::POLLIN;
            if !relay.pending_input.is_empty() {
                wanted |= PollFlags::POLLOUT;
            } else if relay.input_open {
                at_input = Some(add(input.as_fd(), PollFlags::POLLIN));
            }
            at_terminal = Some(add(master.as_fd(), wanted));
        }
        let at_notify = notify
            .as_ref()
            .map(|notify| add(notify.as_fd(), PollFlags::POLLIN));
        match poll(&mut polled, PollTimeout::NONE) {
            Err(nix::errno::Errno::EINTR) => continue,
            result => result?,
        };
        let is = |index: Option<usize>| {
            index.is_some_and(|index| polled[index].revents().is_some_and(|events| !events.is_empty()))
        };
        let (ended, signalled) = (is(Some(0)), is(Some(1)));
        let (shown, typed, notified) = (is(at_terminal), is(at_input), is(at_notify));
        if signalled {
            relay.forward_signals(signals, running)?;
        }
        if shown {
            // Read only one chunk, so that endless output cannot starve input such as Ctrl-C.
            relay.copy_output(1)?;
            relay.flush()?;
        }
        if typed {
            relay.copy_input()?;
        }
        if notified || ended {
            notify = match notify {
                Some(notify) if !notify.forward_if_ready(None)? => Some(notify),
                _ => None,
            };
        }
        if ended {
            // Drain the remaining output.
            relay.copy_output(DRAIN_CHUNKS_MAX)?;
            return process::wait(running);
        }
    }
}

struct Relay {
    master: Option<OwnedFd>,
    input_open: bool,
    /// Input from the caller that is not yet written to the terminal.
    pending_input: Vec<u8>,
}

impl Relay {
    fn forward_signals(&self, signals: &SignalFd, running: BorrowedFd<'_>) -> io::Result<()> {
        while let Some(signal) = signals.next()? {
            match (&self.master, signal) {
                (Some(master), libc::SIGWINCH) => {
                    if let Some(size) = Console::size() {
                        sys::tty::set_size(master.as_fd(), size)?;
                    }
                }
                _ => match process::pidfd_send_signal(running, signal) {
                    Err(error) if error.raw_os_error() != Some(libc::ESRCH) => return Err(error),
                    _ => {}
                },
            }
        }
        Ok(())
    }

    /// Copies up to `chunks` chunks of available terminal output.
    fn copy_output(&mut self, chunks: usize) -> io::Result<()> {
        let mut bytes = [0; CHUNK_BYTES];
        for _ in 0..chunks {
            let Some(master) = &self.master else {
                break;
            };
            match sys::fd::read(master.as_fd(), &mut bytes) {
                Ok(0) => self.master = None,
                Ok(count) => io::Write::write_all(&mut UnbufferedStdout, &bytes[..count])?,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                // EIO: all slave descriptors are closed.
                Err(error) if error.raw_os_error() == Some(libc::EIO) => self.master = None,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn copy_input(&mut self) -> io::Result<()> {
        let mut bytes = [0; CHUNK_BYTES];
        match sys::fd::read(io::stdin().as_fd(), &mut bytes) {
            Ok(0) => self.input_open = false,
            Ok(count) => self.pending_input.extend_from_slice(&bytes[..count]),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EIO)) => self.input_open = false,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        while let (Some(master), false) = (&self.master, self.pending_input.is_empty()) {
            match sys::fd::write(master.as_fd(), &self.pending_input) {
                Ok(count) => drop(self.pending_input.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.raw_os_error() == Some(libc::EIO) => self.master = None,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Unbuffered standard output, so that terminal output appears immediately.
struct UnbufferedStdout;

impl io::Write for UnbufferedStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let output = io::stdout();
        loop {
            match sys::fd::write(output.as_fd(), bytes) {
                // Another process that shares the terminal may have made it non-blocking. Wait, so that no output is lost.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
            match poll(
                &mut [PollFd::new(output.as_fd(), PollFlags::POLLOUT)],
                PollTimeout::NONE,
            ) {
                Err(error) if error != nix::errno::Errno::EINTR => return Err(error.into()),
                _ => {}
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! Standard streams of the processes that the monitor starts: pipes, or a terminal that the process creates.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use crate::container::Stdio;

/// The monitor's ends of a container's streams.
pub(super) struct MonitorStreams {
    pub(super) stdin: Option<OwnedFd>,
    pub(super) stdout: OwnedFd,
    pub(super) stderr: Option<OwnedFd>,
}

/// Receives the master of the terminal that a starting process created.
pub(super) fn receive_master(socket: &OwnedFd) -> io::Result<OwnedFd> {
    let mut byte = [0; 64];
    let (_, mut fds) = sys::socket::recv_fds(socket.as_fd(), &mut byte)?;
    match fds.len() {
        1 => Ok(fds.remove(0)),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Creates pipes for output and optionally input. The container's user owns them, so that it can open /dev/stdout.
pub(super) fn create_pipes(owner: (u32, u32), stdin: bool) -> io::Result<(Stdio, MonitorStreams)> {
    let (stdout, their_stdout) = sys::fd::pipe()?;
    let (stderr, their_stderr) = sys::fd::pipe()?;
    let (their_stdin, stdin) = if stdin {
        let (theirs, ours) = sys::fd::pipe()?;
        std::os::unix::fs::fchown(&theirs, Some(owner.0), Some(owner.1))?;
        (theirs, Some(ours))
    } else {
        (fs::File::open("/dev/null")?.into(), None)
    };
    // Both ends of a pipe are one inode.
    std::os::unix::fs::fchown(&their_stdout, Some(owner.0), Some(owner.1))?;
    std::os::unix::fs::fchown(&their_stderr, Some(owner.0), Some(owner.1))?;
    Ok((
        Stdio::Fds([their_stdin, their_stdout, their_stderr]),
        MonitorStreams {
            stdin,
            stdout,
            stderr: Some(stderr),
        },
    ))
}

/// Creates the pipes of an exec process. Returns its streams, then the monitor's ends of stdin (if requested), stdout and stderr.
pub(super) fn exec_pipes(
    owner: (u32, u32),
    stdin: bool,
) -> io::Result<(Stdio, Option<OwnedFd>, OwnedFd, Option<OwnedFd>)> {
    let (stdio, ends) = create_pipes(owner, stdin)?;
    Ok((stdio, ends.stdin, ends.stdout, ends.stderr))
}

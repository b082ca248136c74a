//! Sets up the standard streams in the child. This code must not allocate.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc::{EINVAL, ENOENT, EPERM, EROFS, O_DIRECTORY, O_NOFOLLOW, O_PATH};
use sys::path::Resolve;
use sys::{fd, mount, path, socket, tty};

use super::plan_types::{ProcessPlan, StdioPlan};
use super::status_record::{Step, StepFailure, in_step};

/// Opens a pseudoterminal in the container's devpts and sends the master over the socket. With `root`, also mounts the slave on
/// /dev/console. Without `root`, the process must already be inside the container's root.
pub(super) fn open_terminal(
    stdio: &StdioPlan,
    root: Option<BorrowedFd<'_>>,
) -> Result<Option<OwnedFd>, StepFailure> {
    let StdioPlan::Terminal {
        socket,
        size,
        bare_newlines,
    } = stdio
    else {
        return Ok(None);
    };
    let inside;
    let from = match root {
        Some(root) => root,
        None => {
            inside = in_step(
                Step::Console,
                0,
                path::open(path::cwd(), c"/", O_PATH | O_DIRECTORY, 0, Resolve::Unrestricted),
            )?;
            inside.as_fd()
        }
    };
    let (master, slave) = in_step(Step::Console, 1, tty::open_pair(from))?;
    if let Some(size) = size {
        in_step(Step::Console, 2, tty::set_size(master.as_fd(), *size))?;
    }
    if *bare_newlines {
        in_step(Step::Console, 7, tty::set_bare_newlines(slave.as_fd()))?;
    }
    if let Some(root) = root {
        // Use descriptors for source and target, and do not follow a final symlink (CVE-2025-52565).
        match path::open(root, c"dev/console", O_PATH | O_NOFOLLOW, 0, Resolve::NoLinks) {
            Ok(console) => {
                let tree = in_step(Step::Console, 3, mount::clone_tree(slave.as_fd(), c"", false))?;
                in_step(Step::Console, 4, mount::attach(tree.as_fd(), console.as_fd()))?;
            }
            Err(error) if error.raw_os_error() == Some(ENOENT) => {}
            Err(error) => return in_step(Step::Console, 5, Err(error)),
        }
    }
    // go-runc and conmon use the message text as the terminal's name.
    in_step(
        Step::Console,
        6,
        socket::send_fds(socket.as_fd(), b"/dev/ptmx", &[master.as_fd()]),
    )?;
    Ok(Some(slave))
}

/// Duplicates the streams onto descriptors 0 to 2.
pub(super) fn connect_stdio(plan: &ProcessPlan, terminal: Option<OwnedFd>) -> Result<(), StepFailure> {
    match (&plan.stdio, terminal) {
        (StdioPlan::Fds(fds), _) => {
            for (number, one) in fds.iter().enumerate() {
                in_step(Step::Stdio, 6, chown_pipe(one.as_fd(), plan.uid))?;
                in_step(Step::Stdio, 1, fd::dup_onto(one.as_fd(), number as i32))?;
            }
        }
        (StdioPlan::Terminal { .. }, Some(slave)) => {
            in_step(Step::Stdio, 2, tty::set_controlling(slave.as_fd()))?;
            // Changing the owner is safe, because this terminal was created for the container. Never chown a host device.
            in_step(
                Step::Stdio,
                3,
                path::chown(slave.as_fd(), c"", plan.uid, UNCHANGED_GID),
            )?;
            for number in 0..3 {
                in_step(Step::Stdio, 4, fd::dup_onto(slave.as_fd(), number))?;
            }
        }
        (StdioPlan::Terminal { .. }, None) => {
            return in_step(
                Step::Stdio,
                5,
                Err(io::Error::from_raw_os_error(nix::libc::ENOTTY)),
            );
        }
    }
    Ok(())
}

/// Chowns a pipe or socket to the container's user, as runc and crun do. An engine's pipe is owned by root with mode 0600, so
/// another user could write to it but not open /dev/stderr. Files and devices keep their owner.
fn chown_pipe(stream: BorrowedFd<'_>, uid: u32) -> io::Result<()> {
    let stat = path::stat(stream)?;
    if !stat.is_pipe_or_socket() || stat.uid == uid {
        return Ok(());
    }
    match path::chown(stream, c"", uid, UNCHANGED_GID) {
        // The user or the owner is unmapped in the user namespace, or a named pipe is on a read-only file system.
        Err(error) if matches!(error.raw_os_error(), Some(EINVAL | EPERM | EROFS)) => Ok(()),
        result => result,
    }
}

/// fchownat(2): -1 leaves the group as it is.
const UNCHANGED_GID: u32 = u32::MAX;

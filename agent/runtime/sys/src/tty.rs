//! Pseudoterminals in a container's devpts, and their window sizes.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use crate::path::{self, Resolve};
use crate::{cvt_int, into_owned_fd};

/// A terminal's size in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Number of columns.
    pub columns: u16,
    /// Number of rows.
    pub rows: u16,
}

/// Opens a new pseudoterminal below `root` and returns master and slave. Fails with ENODEV unless /dev/pts is a real devpts,
/// because the root is untrusted and may contain a fake file.
pub fn open_pair(root: BorrowedFd<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = libc::O_RDWR | libc::O_NOCTTY;
    let master = path::open(root, c"dev/pts/ptmx", flags, 0, Resolve::NoLinks)?;
    let stat = path::stat(std::os::fd::AsFd::as_fd(&master))?;
    let devpts = path::fs_magic(std::os::fd::AsFd::as_fd(&master))? == path::DEVPTS_MAGIC;
    if !devpts || !stat.is_char_device() || stat.rdev != path::makedev(5, 2) {
        return Err(io::Error::from_raw_os_error(libc::ENODEV));
    }
    let unlocked: libc::c_int = 0;
    // SAFETY: TIOCSPTLCK reads one int.
    cvt_int(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked) })?;
    // SAFETY: TIOCGPTPEER takes the flags of the new descriptor.
    let slave = unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags | libc::O_CLOEXEC) };
    Ok((master, into_owned_fd(slave.into())?))
}

/// Makes the terminal the controlling terminal of this session.
pub fn set_controlling(slave: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the argument is an integer. 0 means that the terminal is not stolen from another session.
    cvt_int(unsafe { libc::ioctl(slave.as_raw_fd(), libc::TIOCSCTTY, 0) }).map(drop)
}

/// Returns a terminal's size. Fails with ENOTTY if the descriptor is not a terminal.
pub fn size(terminal: BorrowedFd<'_>) -> io::Result<Size> {
    let mut raw = libc::winsize {
        ws_row: 0,
        ws_col: 0,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: TIOCGWINSZ writes a winsize, and `raw` is valid for writes.
    cvt_int(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCGWINSZ, &raw mut raw) })?;
    Ok(Size {
        columns: raw.ws_col,
        rows: raw.ws_row,
    })
}

/// Disables the translation of LF to CRLF, so that a reader gets exactly the bytes that the program wrote.
pub fn set_bare_newlines(terminal: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: termios is plain data, for which zero is valid.
    let mut settings: libc::termios = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes a termios, and `settings` is valid for writes.
    cvt_int(unsafe { libc::tcgetattr(terminal.as_raw_fd(), &raw mut settings) })?;
    settings.c_oflag &= !libc::ONLCR;
    // SAFETY: the call reads a termios, which outlives the call.
    cvt_int(unsafe { libc::tcsetattr(terminal.as_raw_fd(), libc::TCSANOW, &raw const settings) }).map(drop)
}

/// Sets the size; the foreground programs get SIGWINCH.
pub fn set_size(terminal: BorrowedFd<'_>, size: Size) -> io::Result<()> {
    let raw = libc::winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: TIOCSWINSZ reads a winsize, which outlives the call.
    cvt_int(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const raw) }).map(drop)
}

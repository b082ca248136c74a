//! Unix sockets at paths of any length. A socket address has at most 107 bytes, so the paths are reached through /proc/self/fd.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags};
use tokio::net::{UnixListener, UnixStream};

/// Listens on `socket`, and replaces an existing file.
pub fn bind(socket: &Path) -> io::Result<UnixListener> {
    let (parent, name) = socket
        .parent()
        .zip(socket.file_name())
        .ok_or(io::ErrorKind::InvalidInput)?;
    let (_directory, link) = open(parent, OFlags::DIRECTORY)?;
    let address = link.join(name);
    match fs::remove_file(&address) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => UnixListener::bind(address),
    }
}

/// Connects to `socket`. A symlink is refused: its target would be resolved on the node instead of in the plugin's container.
pub(crate) async fn connect(socket: &Path) -> io::Result<UnixStream> {
    let (_file, link) = open(socket, OFlags::NOFOLLOW)?;
    UnixStream::connect(link).await
}

/// Returns a descriptor for `path`, and a short path that is valid while the descriptor is open.
fn open(path: &Path, flags: OFlags) -> io::Result<(OwnedFd, PathBuf)> {
    let file = rustix::fs::open(path, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let link = format!("/proc/self/fd/{}", file.as_raw_fd());
    Ok((file, link.into()))
}

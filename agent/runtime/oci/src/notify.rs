//! Readiness notification (sd_notify(3)). The container's program sends to a socket of the runtime, which forwards to the service
//! manager. Only `READY=1` is forwarded, so that a container cannot send other messages on the runtime's behalf.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use oci_spec::runtime::{Mount, Spec};

use super::state::StateDirectory;
use super::{Log, OciError, file_error};
use runtime::container::selinux_enabled;

/// The variable that holds the notification socket's address, for both the container and the runtime.
const NOTIFY_SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// The file name of the runtime's socket.
const SOCKET: &str = "notify";
/// The socket's default directory in the container, as in runc. Used if the host socket's path is unsuitable.
const DEFAULT_DIRECTORY: &str = "/run/notify";
/// Maximum datagram size, which is systemd's own limit (PIPE_BUF).
const DATAGRAM_BYTES_MAX: usize = 4096;
/// Maximum datagrams per batch, so that a flooding sender cannot starve other work. The kernel queues ten.
const BATCH_MAX: usize = 16;
/// Send timeout, in case the manager's queue is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

fn step_error(action: &'static str) -> impl FnOnce(io::Error) -> OciError {
    move |source| OciError::Step { action, source }
}

/// The service manager's socket.
#[derive(Debug)]
pub(super) struct ServiceManager {
    address: SocketAddr,
    /// The directory of the runtime's socket in the container.
    container_directory: String,
}

impl ServiceManager {
    /// Returns the manager from the runtime's environment, if any.
    pub(super) fn from_environment(log: &Log) -> Option<ServiceManager> {
        let name = std::env::var_os(NOTIFY_SOCKET_VARIABLE).filter(|name| !name.is_empty())?;
        let manager = ServiceManager::parse(&name);
        if manager.is_none() {
            log.warn(&format!(
                "{NOTIFY_SOCKET_VARIABLE} {name:?} is neither an absolute path nor an abstract socket (@name): readiness will not be forwarded"
            ));
        }
        manager
    }

    fn parse(name: &OsStr) -> Option<ServiceManager> {
        let address = match name.as_bytes() {
            [b'/', ..] => SocketAddr::from_pathname(name),
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
            _ => return None,
        };
        Some(ServiceManager {
            address: address.ok()?,
            container_directory: container_directory(name),
        })
    }

    /// Mounts the socket's directory into the container and sets the environment variable.
    pub(super) fn add_to_config(
        &self,
        directory: &StateDirectory,
        config: &mut Spec,
    ) -> Result<(), OciError> {
        let source = directory.notify_path();
        let linux = config.linux().as_ref();
        let label = linux.and_then(|linux| linux.mount_label().clone());
        create_directory(&source, label).map_err(file_error("create", &source))?;
        let mut mount = Mount::default();
        mount
            .set_destination(self.container_directory.clone().into())
            .set_typ(Some("bind".to_owned()))
            .set_source(Some(source))
            .set_options(Some(
                ["bind", "ro", "nosuid", "nodev", "noexec"]
                    .map(str::to_owned)
                    .into(),
            ));
        config.mounts_mut().get_or_insert_default().push(mount);
        let process = config.process_mut().get_or_insert_default();
        process.env_mut().get_or_insert_default().push(format!(
            "{NOTIFY_SOCKET_VARIABLE}={}/{SOCKET}",
            self.container_directory
        ));
        Ok(())
    }

    /// Binds the runtime's socket before the program runs. Returns `None` if the container was created without one.
    pub(super) fn listen(
        self,
        directory: &StateDirectory,
        log: &Log,
    ) -> Result<Option<ReadinessSocket>, OciError> {
        let path = directory.notify_path();
        let socket = match bind(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(file_error("create a socket in", &path))?,
        };
        Ok(Some(ReadinessSocket {
            socket,
            manager: self.address,
            log: log.clone(),
        }))
    }
}

/// Returns the directory's path in the container. As in crun, it is the path of the host's socket, unless an init system in the
/// container needs that path for its own socket.
fn container_directory(name: &OsStr) -> String {
    let path = Path::new(name);
    match name.to_str() {
        Some(text) if path.is_absolute() && !path.ends_with("systemd/notify") => {
            text.trim_end_matches('/').to_owned()
        }
        _ => DEFAULT_DIRECTORY.to_owned(),
    }
}

fn create_directory(directory: &Path, label: Option<String>) -> io::Result<()> {
    DirBuilder::new().mode(0o755).create(directory)?;
    // Override the umask, because the container may run as any user.
    fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    if let Some(label) = label.filter(|_| selinux_enabled()) {
        // Files created in the directory inherit its SELinux type.
        let directory = fs::File::open(directory)?;
        sys::path::set_xattr(directory.as_fd(), c"security.selinux", label.as_bytes())?;
    }
    Ok(())
}

fn bind(directory: &Path) -> io::Result<UnixDatagram> {
    let held = fs::File::open(directory)?;
    // Reach the directory through its descriptor, because a socket address holds only 108 bytes.
    let path = format!("/proc/self/fd/{}/{SOCKET}", held.as_raw_fd());
    match fs::remove_file(&path) {
        // An interrupted `start` may have left a socket behind.
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // Create the socket world-writable. A later chmod by path could hit a file that has replaced it.
    let umask = sys::path::umask(0);
    let socket = UnixDatagram::bind(&path);
    sys::path::umask(umask);
    let socket = socket?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// The runtime's socket, which is open until the program is ready.
#[derive(Debug)]
pub(super) struct ReadinessSocket {
    socket: UnixDatagram,
    manager: SocketAddr,
    log: Log,
}

impl AsFd for ReadinessSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl ReadinessSocket {
    /// Reads pending datagrams and returns whether the program has reported readiness.
    fn receive_ready(&self) -> io::Result<bool> {
        let mut bytes = [0; DATAGRAM_BYTES_MAX];
        for _ in 0..BATCH_MAX {
            match self.socket.recv(&mut bytes) {
                Ok(count) if is_ready(&bytes[..count]) => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(false)
    }

    /// If the program has reported readiness, notifies the manager and returns true. `main` is the PID that the manager must
    /// watch instead of the runtime.
    pub(super) fn forward_if_ready(&self, main: Option<i32>) -> io::Result<bool> {
        if !self.receive_ready()? {
            return Ok(false);
        }
        if let Err(error) = self.send_ready(main) {
            // Only warn, because the container's program keeps running even if the notification is lost.
            self.log.warn(&format!(
                "failed to forward readiness to {NOTIFY_SOCKET_VARIABLE} {:?}: {error}",
                self.manager
            ));
        }
        Ok(true)
    }

    fn send_ready(&self, main: Option<i32>) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        socket.send_to_addr(b"READY=1", &self.manager)?;
        if let Some(pid) = main {
            socket.send_to_addr(format!("MAINPID={pid}").as_bytes(), &self.manager)?;
        }
        Ok(())
    }

    /// Waits until the program is ready or its process `pid` has exited.
    pub(super) fn wait(self, process: BorrowedFd<'_>, pid: i32) -> Result<(), OciError> {
        let fail = || step_error("wait for the container's readiness");
        loop {
            let mut polled = [
                PollFd::new(self.socket.as_fd(), PollFlags::POLLIN),
                PollFd::new(process, PollFlags::POLLIN),
            ];
            match poll(&mut polled, PollTimeout::NONE) {
                Err(nix::errno::Errno::EINTR) => continue,
                result => result.map_err(|error| fail()(error.into()))?,
            };
            let ended = polled[1].any().unwrap_or(true);
            // A notification that was sent before the exit still counts.
            if self.forward_if_ready(Some(pid)).map_err(fail())? || ended {
                return Ok(());
            }
        }
    }
}

/// Whether one of the lines is `READY=1`.
fn is_ready(datagram: &[u8]) -> bool {
    datagram
        .split(|byte| *byte == b'\n')
        .any(|line| line == b"READY=1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notify_socket_must_be_an_absolute_path_or_abstract_name() {
        let long = format!("/{}", "x".repeat(200));
        for (name, inside) in [
            ("/run/some/socket", Some("/run/some/socket")),
            ("/run/some/socket/", Some("/run/some/socket")),
            ("/run/systemd/notify", Some(DEFAULT_DIRECTORY)),
            ("/run/user/1000/systemd/notify", Some(DEFAULT_DIRECTORY)),
            ("@abstract", Some(DEFAULT_DIRECTORY)),
            ("vsock:2:1234", None),
            ("relative", None),
            (&long, None),
        ] {
            let manager = ServiceManager::parse(OsStr::new(name));
            assert_eq!(
                manager.as_ref().map(|manager| &*manager.container_directory),
                inside,
                "{name}"
            );
        }
    }

    #[test]
    fn only_an_exact_ready_line_counts_as_ready() {
        for (datagram, ready) in [
            (&b"READY=1"[..], true),
            (b"STATUS=up\nREADY=1\nMAINPID=7\n", true),
            (b"READY=0", false),
            (b"READY=10", false),
            (b"STATUS=READY=1", false),
            (b"", false),
        ] {
            assert_eq!(is_ready(datagram), ready, "{datagram:?}");
        }
    }
}

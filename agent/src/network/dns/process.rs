//! Starts the DNS process and replaces the previous one.
//!
//! The process whose control socket is named [`CURRENT_SOCKET`] owns the node's DNS. Any other process exits once no agent is connected
//! to it. A replacement has these steps, so a crash of the agent at any point leaves exactly one process:
//!
//! | step | after a crash |
//! |---|---|
//! | 1. copy the sockets of the current process, which keeps serving | the current process stays |
//! | 2. start a process at [`NEXT_SOCKET`]; send it the Services, then the sockets | the current process stays, the new one exits |
//! | 3. rename [`NEXT_SOCKET`] to [`CURRENT_SOCKET`] | the new process stays, the previous one exits |

use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use agent_process::Helper;
use tokio::net::UnixStream;
use tokio::process::Child;

use super::control::Client;

/// Names of the control sockets in the directory.
pub(super) const CURRENT_SOCKET: &str = "socket";
pub(super) const NEXT_SOCKET: &str = "next";
/// Lists the upstream resolvers.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The name of its copy in the directory. A bind mount would not follow the file when a network manager replaces it.
pub(super) const RESOLV_CONF_COPY: &str = "resolv.conf";
/// How often the copy is compared with the original.
const RESOLV_CONF_INTERVAL: Duration = Duration::from_secs(2);

/// Connects to the current process, if there is one, and returns copies of its sockets.
pub(super) async fn connect_to_current(directory: &Path) -> io::Result<Option<(Client, Vec<OwnedFd>)>> {
    let mut client = match UnixStream::connect(directory.join(CURRENT_SOCKET)).await {
        Ok(stream) => Client::new(stream),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let sockets = client.hand_over().await?;
    Ok(Some((client, sockets)))
}

/// Starts a process. Its standard input is its control socket.
pub(super) async fn start(directory: &Path) -> io::Result<(Child, Client)> {
    fs::create_dir_all(directory)?;
    // The unprivileged process must be able to check the names, but only root may connect.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o711))?;
    update_resolv_conf(directory);
    let helper = Helper::new("dns", Some(directory));
    let (child, stream) = helper.spawn_daemon(&directory.join(NEXT_SOCKET)).await?;
    tracing::info!(pid = child.id(), "started the DNS process");
    Ok((child, Client::new(stream)))
}

/// Makes the process that was started last the current one.
pub(super) fn promote(directory: &Path) -> io::Result<()> {
    fs::rename(directory.join(NEXT_SOCKET), directory.join(CURRENT_SOCKET))
}

/// Keeps the copy of resolv.conf up to date.
pub(super) async fn follow_resolv_conf(directory: &Path) -> Infallible {
    loop {
        tokio::time::sleep(RESOLV_CONF_INTERVAL).await;
        update_resolv_conf(directory);
    }
}

/// A failure, such as a full disk, must not keep the process from serving the cluster's names.
fn update_resolv_conf(directory: &Path) {
    if let Err(error) = copy_resolv_conf(directory) {
        tracing::warn!(%error, "failed to copy {RESOLV_CONF}; the DNS process keeps its upstream resolvers");
    }
}

fn copy_resolv_conf(directory: &Path) -> io::Result<()> {
    let (copy, partial) = (directory.join(RESOLV_CONF_COPY), directory.join("partial"));
    let original = fs::read(RESOLV_CONF);
    let content = original.as_deref().unwrap_or_default();
    if fs::read(&copy).is_ok_and(|copied| copied == content) {
        return Ok(());
    }
    if let Err(error) = &original {
        tracing::warn!(%error, "the DNS process cannot read {RESOLV_CONF}; it forwards queries to 127.0.0.1");
    }
    fs::write(&partial, content)?;
    fs::set_permissions(&partial, fs::Permissions::from_mode(0o644))?;
    fs::rename(partial, copy)
}

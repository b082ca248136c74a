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

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use super::control::Client;

/// Names of the control sockets in the directory.
pub(super) const CURRENT_SOCKET: &str = "socket";
pub(super) const NEXT_SOCKET: &str = "next";
/// The variables that configure logging.
const ENVIRONMENT: [&str; 2] = ["BULKHEAD_LOG", "JOURNAL_STREAM"];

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
    let path = directory.join(NEXT_SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // The unprivileged process must be able to check the names, but only root may connect.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o711))?;
    let listener = std::os::unix::net::UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    // Connecting first makes this agent the process's first client.
    let client = Client::new(UnixStream::connect(&path).await?);
    let environment = ENVIRONMENT.iter();
    let environment = environment.filter_map(|name| Some((name, std::env::var_os(name)?)));
    // This path works even if an upgrade has replaced the file.
    let child = Command::new("/proc/self/exe")
        .arg0("bulkhead-agent")
        .arg("dns")
        .arg(directory)
        .env_clear()
        .envs(environment)
        .process_group(0)
        .stdin(Stdio::from(OwnedFd::from(listener)))
        .stdout(Stdio::null())
        .spawn()?;
    tracing::info!(pid = child.id(), "started the DNS process");
    Ok((child, client))
}

/// Makes the process that was started last the current one.
pub(super) fn promote(directory: &Path) -> io::Result<()> {
    fs::rename(directory.join(NEXT_SOCKET), directory.join(CURRENT_SOCKET))
}

//! Starts and stops helpers, and connects them to the agent.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep_until, timeout};

/// The minimum time between two starts of a helper, in case a client can make it crash.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// A helper that is about to start. It runs the agent's own executable.
pub struct Helper(pub(crate) Command);

impl Helper {
    /// Prepares `bulkhead-agent SUBCOMMAND [DIRECTORY]`. Its environment has only the settings for logging.
    pub fn new(subcommand: &str, directory: Option<&Path>) -> Self {
        let mut command = Command::new("/proc/self/exe"); // works even if an upgrade has replaced the file
        command.arg0("bulkhead-agent").arg(subcommand).args(directory);
        command.env_clear();
        Self(command).inherit(&["BULKHEAD_LOG", "JOURNAL_STREAM"])
    }

    /// Passes these variables of the agent's environment to the helper.
    pub fn inherit(mut self, names: &[&str]) -> Self {
        let variable = |name| Some((name, std::env::var_os(name)?));
        self.0.envs(names.iter().filter_map(variable));
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.0.env(name, value);
        self
    }

    /// Starts a helper that outlives the agent. It accepts this agent and later ones at `socket`, with [`control_listener`].
    pub async fn spawn_daemon(mut self, socket: &Path) -> io::Result<(Child, UnixStream)> {
        match fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = OwnedFd::from(net::UnixListener::bind(socket)?);
        fs::set_permissions(socket, Permissions::from_mode(0o600))?;
        // Connecting first makes this agent the helper's first client.
        let stream = UnixStream::connect(socket).await?;
        self.0.process_group(0).stdin(listener).stdout(Stdio::null());
        Ok((self.0.spawn()?, stream))
    }

    /// Starts a helper that must exit at the end of the input on its [`control_socket`], and therefore exits with the agent.
    pub fn spawn(mut self) -> io::Result<(Child, UnixStream)> {
        let (stream, helpers_end) = net::UnixStream::pair()?;
        stream.set_nonblocking(true)?;
        // A helper with uid 0 could change the owner and mode of an inherited file, such as /dev/null or a log file. It therefore
        // inherits only pipes and sockets.
        self.0.stdin(OwnedFd::from(helpers_end)).stdout(Stdio::piped());
        let log = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        if !log.metadata()?.file_type().is_socket() {
            self.0.stderr(Stdio::piped());
        }
        let mut child = self.0.spawn()?;
        if let Some(mut lines) = child.stderr.take() {
            // A failure to write to the log cannot be logged.
            tokio::spawn(async move { tokio::io::copy(&mut lines, &mut tokio::fs::File::from(log)).await });
        }
        Ok((child, UnixStream::from_std(stream)?))
    }
}

/// Closes the input of a helper and waits until it has exited. Kills it after `grace`. Until then it can still send messages.
pub async fn stop(mut child: Child, mut control: UnixStream, grace: Duration) -> io::Result<()> {
    let closed = control.shutdown().await;
    match timeout(grace, child.wait()).await {
        Ok(status) => status.map(drop),
        Err(_) => child.kill().await.and(closed),
    }
}

/// Returns when a helper that sends only responses has exited. Unlike `Child::wait`, this works for a helper of an earlier agent.
pub async fn disconnected(control: &UnixStream) {
    // Data that was not requested makes the connection as unusable as an error does.
    drop(crate::frame::receive_tag(control).await);
}

/// Limits how often a helper is started.
#[derive(Default)]
pub struct RestartTimer {
    next_start: Option<Instant>,
}

impl RestartTimer {
    /// Records a start, or returns false if it is too early for one.
    pub fn try_start(&mut self) -> bool {
        let is_due = self.next_start.is_none_or(|next| next <= Instant::now());
        if is_due {
            self.next_start = Some(Instant::now() + RESTART_INTERVAL);
        }
        is_due
    }

    /// Waits until a start is allowed, and records it.
    pub async fn wait_for_start(&mut self) {
        while let (false, Some(next)) = (self.try_start(), self.next_start) {
            sleep_until(next).await;
        }
    }
}

/// Returns the control socket of the calling helper.
pub fn control_socket() -> io::Result<OwnedFd> {
    io::stdin().as_fd().try_clone_to_owned()
}

/// Returns the socket on which the calling helper accepts agents.
pub fn control_listener() -> io::Result<UnixListener> {
    let listener = net::UnixListener::from(control_socket()?);
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

//! Starts a pod's monitor and sends it requests, without blocking.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use runtime::monitor::frame::{self, Decoder, FrameError, HEADER_BYTES, StreamFrame};
use runtime::monitor::protocol::{Evidence, PodState, Reply, Request};
use runtime::monitor::{ALLOCATOR_ENV, LOG_FILE, READY, SECCOMP_CACHE_ENV, SOCKET, SPEC_FILE};
use runtime::spec::{ContainerSpec, SandboxSpec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use super::spare::Spare;

use crate::host::files::{FileError, file_error};

/// The timeout of a request that is not a long poll. The monitor may be starting or removing containers meanwhile, and each removal
/// waits up to ten seconds for processes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for a new monitor to become ready, which includes creating namespaces and cgroups on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between attempts to reconnect to a monitor.
const CONNECT_PAUSE: Duration = Duration::from_secs(1);
/// The number of bytes at the end of a monitor's log that are read to explain a failed start.
const LOG_TAIL_BYTES_MAX: u64 = 1024;
/// The longest directory path that leaves room for the socket's name (unix(7): 108 bytes).
const DIRECTORY_BYTES_MAX: usize = 80;
/// The size of one read from a stream: slightly more than one frame of output.
const READ_BYTES: usize = 20 << 10;

/// A failed request to a monitor.
#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    /// The connection failed. If it cannot be established, there is no monitor.
    #[error("failed to communicate with the pod's monitor")]
    Io(#[from] io::Error),
    /// The response is not a valid message.
    #[error("the response of the pod's monitor is malformed")]
    Frame(#[from] FrameError),
    /// The monitor rejected the request or failed to execute it.
    #[error("{message}")]
    Failed {
        /// A reason in CamelCase.
        reason: String,
        /// The chain of causes.
        message: String,
    },
    /// The response does not match the request.
    #[error("the pod's monitor sent an unexpected response")]
    Unexpected,
    /// The request timed out.
    #[error("the pod's monitor does not respond")]
    Timeout,
    /// A new monitor exited before it was ready.
    #[error("the pod's monitor did not start: {words}")]
    NotStarted {
        /// The last line of its log.
        words: String,
    },
    /// An operation on a file in the monitor's directory failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The specification could not be serialized.
    #[error("failed to write the pod's specification")]
    Json(#[source] serde_json::Error),
}

impl MonitorError {
    /// Whether the error shows that the monitor has exited.
    pub fn has_monitor_exited(&self) -> bool {
        match self {
            Self::Io(error) => matches!(
                error.kind(),
                io::ErrorKind::ConnectionRefused
                    | io::ErrorKind::NotFound
                    | io::ErrorKind::UnexpectedEof
                    | io::ErrorKind::BrokenPipe
                    | io::ErrorKind::ConnectionReset
            ),
            _ => false,
        }
    }
}

/// A connection to a monitor: one request at a time.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
}

impl Client {
    /// Connects to the monitor of this directory.
    pub async fn connect(directory: &Path) -> io::Result<Self> {
        let stream = if directory.as_os_str().len() <= DIRECTORY_BYTES_MAX {
            UnixStream::connect(directory.join(SOCKET)).await?
        } else {
            use std::os::fd::AsRawFd;
            let file = File::open(directory)?;
            let short = format!("/proc/self/fd/{}/{SOCKET}", file.as_raw_fd());
            UnixStream::connect(short).await?
        };
        Ok(Client { stream })
    }

    /// Reconnects after a connection was closed. Returns `None` if the monitor has exited. Other errors, such as too many open files
    /// or a busy monitor, are retried: they do not concern the pod, which must not be stopped for them.
    pub(super) async fn reconnect(directory: &Path) -> Option<Self> {
        loop {
            match Self::connect(directory).await.map_err(MonitorError::from) {
                Ok(client) => return Some(client),
                Err(error) if error.has_monitor_exited() => return None,
                Err(_) => tokio::time::sleep(CONNECT_PAUSE).await,
            }
        }
    }

    async fn call_with_timeout(&mut self, request: &Request, wait: Duration) -> Result<Reply, MonitorError> {
        let exchange = async {
            self.write(request).await?;
            self.read().await
        };
        timeout(wait, exchange)
            .await
            .unwrap_or(Err(MonitorError::Timeout))
    }

    async fn write(&mut self, request: &Request) -> Result<(), MonitorError> {
        let mut bytes = Vec::new();
        frame::encode_json(request, &mut bytes)?;
        Ok(self.stream.write_all(&bytes).await?)
    }

    async fn read(&mut self) -> Result<Reply, MonitorError> {
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header).await?;
        let mut payload = vec![0; frame::decode_header(header)?];
        self.stream.read_exact(&mut payload).await?;
        Ok(frame::decode_json(&payload)?)
    }

    /// Sends `Request::Hold`, whose response arrives with that of the next request.
    pub(super) async fn send_without_reply(&mut self, request: &Request) -> Result<(), MonitorError> {
        let written = timeout(RESPONSE_TIMEOUT, self.write(request)).await;
        written.unwrap_or(Err(MonitorError::Timeout))
    }

    /// Closes the sending side, and waits for the response to the request that `send_without_reply` sent.
    pub(super) async fn close_and_read_reply(mut self) -> Result<Reply, MonitorError> {
        self.stream.shutdown().await?;
        let answer = timeout(RESPONSE_TIMEOUT, self.read()).await;
        answer.unwrap_or(Err(MonitorError::Timeout))
    }

    /// Sends a request and waits for the response.
    pub async fn call(&mut self, request: &Request) -> Result<Reply, MonitorError> {
        self.call_with_timeout(request, RESPONSE_TIMEOUT).await
    }

    async fn call_expecting_done(&mut self, request: &Request) -> Result<(), MonitorError> {
        match self.call(request).await? {
            Reply::Done => Ok(()),
            reply => Err(reply_to_error(reply)),
        }
    }

    pub(super) async fn call_expecting_state(&mut self, request: &Request) -> Result<PodState, MonitorError> {
        match self.call(request).await? {
            Reply::State(state) => Ok(state),
            reply => Err(reply_to_error(reply)),
        }
    }

    /// Returns the pod's state once its revision differs from `seen`, or after `wait`.
    pub async fn state(&mut self, seen: Option<u64>, wait: Duration) -> Result<PodState, MonitorError> {
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let request = Request::State { seen, wait_ms };
        match self
            .call_with_timeout(&request, wait.saturating_add(RESPONSE_TIMEOUT))
            .await?
        {
            Reply::State(state) => Ok(state),
            reply => Err(reply_to_error(reply)),
        }
    }

    /// Starts a container.
    pub async fn start(&mut self, spec: ContainerSpec) -> Result<PodState, MonitorError> {
        self.call_expecting_state(&Request::Start { spec: Box::new(spec) })
            .await
    }

    /// Signals a container's first process.
    pub async fn signal(&mut self, id: &str, signal: i32) -> Result<(), MonitorError> {
        let id = id.to_owned();
        self.call_expecting_done(&Request::Signal { id, signal }).await
    }

    /// Kills a container.
    pub async fn kill(&mut self, id: &str) -> Result<(), MonitorError> {
        self.call_expecting_done(&Request::Kill { id: id.to_owned() })
            .await
    }

    /// Runs a hook's process in a container, at most once for each name.
    pub async fn hook(
        &mut self,
        id: &str,
        name: &str,
        command: &[String],
        timeout_ms: Option<u64>,
    ) -> Result<PodState, MonitorError> {
        let request = Request::Hook {
            id: id.to_owned(),
            name: name.to_owned(),
            args: command.to_vec(),
            timeout_ms,
        };
        self.call_expecting_state(&request).await
    }

    /// Returns the evidence about a container so far.
    pub async fn evidence(&mut self, id: &str) -> Result<Evidence, MonitorError> {
        match self.call(&Request::Evidence { id: id.to_owned() }).await? {
            Reply::Evidence(evidence) => Ok(*evidence),
            reply => Err(reply_to_error(reply)),
        }
    }

    /// Removes a terminated container.
    pub async fn remove(&mut self, id: &str) -> Result<(), MonitorError> {
        self.call_expecting_done(&Request::Remove { id: id.to_owned() })
            .await
    }

    /// Lets the containers of a fenced pod run until this time, in milliseconds since boot.
    pub async fn renew(&mut self, until_ms: u64) -> Result<(), MonitorError> {
        self.call_expecting_done(&Request::Renew { until_ms }).await
    }

    /// Stops the monitor, which removes all its resources.
    pub async fn shutdown(&mut self) -> Result<(), MonitorError> {
        self.call_expecting_done(&Request::Shutdown).await
    }

    /// Turns this connection into the stream of an exec'd process or of a container (`Request::Exec`, `Request::Attach`).
    pub async fn stream(mut self, request: &Request) -> Result<Session, MonitorError> {
        match self.call(request).await? {
            Reply::Streaming => {
                let (read, write) = self.stream.into_split();
                Ok(Session {
                    receiver: SessionReceiver {
                        read,
                        decoder: Decoder::default(),
                    },
                    sender: SessionSender { write },
                })
            }
            reply => Err(reply_to_error(reply)),
        }
    }
}

fn reply_to_error(reply: Reply) -> MonitorError {
    match reply {
        Reply::Failed { reason, message } => MonitorError::Failed { reason, message },
        _ => MonitorError::Unexpected,
    }
}

/// The stream of a process.
#[derive(Debug)]
pub struct Session {
    sender: SessionSender,
    receiver: SessionReceiver,
}

impl Session {
    /// Sends input or a new terminal size. Empty input closes stdin.
    pub async fn send(&mut self, frame: &StreamFrame) -> Result<(), MonitorError> {
        self.sender.send(frame).await
    }

    /// Receives the next frame; `StreamFrame::Exit` is the last. This is cancellation safe.
    pub async fn receive(&mut self) -> Result<StreamFrame, MonitorError> {
        self.receiver.receive().await
    }

    /// Splits the stream into its two directions.
    pub fn split(self) -> (SessionSender, SessionReceiver) {
        (self.sender, self.receiver)
    }
}

/// Input of a process.
#[derive(Debug)]
pub struct SessionSender {
    write: OwnedWriteHalf,
}

impl SessionSender {
    /// Sends input or a new terminal size. Empty input closes stdin.
    pub async fn send(&mut self, frame: &StreamFrame) -> Result<(), MonitorError> {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes)?;
        Ok(self.write.write_all(&bytes).await?)
    }

    /// Closes this direction. The monitor accepts all earlier input, and then closes the connection.
    pub async fn finish(&mut self) -> Result<(), MonitorError> {
        Ok(self.write.shutdown().await?)
    }
}

/// Output of a process.
#[derive(Debug)]
pub struct SessionReceiver {
    read: OwnedReadHalf,
    decoder: Decoder,
}

impl SessionReceiver {
    /// Receives the next frame; `StreamFrame::Exit` is the last. This is cancellation safe.
    pub async fn receive(&mut self) -> Result<StreamFrame, MonitorError> {
        loop {
            if let Some(payload) = self.decoder.next()? {
                return Ok(StreamFrame::decode(&payload)?);
            }
            let mut bytes = Vec::with_capacity(READ_BYTES);
            if self.read.read_buf(&mut bytes).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            self.decoder.push(&bytes);
        }
    }
}

/// A monitor that is starting.
#[derive(Debug)]
pub(super) struct StartingMonitor {
    directory: PathBuf,
    child: Child,
    /// The monitor writes to this pipe when it is ready, and closes it when it exits. Watching for its socket with inotify would work
    /// too, but closing an inotify descriptor takes the kernel 10 to 20 ms.
    ready_pipe: ChildStdout,
}

/// The command that starts monitors and spares. `cache` is their directory for compiled seccomp filters.
pub(super) fn command(program: &Path, cache: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env(SECCOMP_CACHE_ENV, cache)
        .envs([ALLOCATOR_ENV])
        .current_dir("/")
        .stdout(Stdio::piped());
    command
}

/// Starts a monitor, or turns the spare into one. The monitor keeps running when the agent exits.
pub(super) fn start(
    program: &Path,
    directory: &Path,
    cache: &Path,
    spec: &SandboxSpec,
    spare: Option<Spare>,
) -> Result<StartingMonitor, MonitorError> {
    let path = directory.join(SPEC_FILE);
    let text = serde_json::to_vec(spec).map_err(MonitorError::Json)?;
    fs::write(&path, text).map_err(file_error("write", &path))?;
    let log = directory.join(LOG_FILE);
    let words = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&log)
        .map_err(file_error("open", &log))?;
    let failed = file_error("start", program);
    let mut child = match spare.and_then(|spare| spare.assign(&spec.id)) {
        Some(child) => Ok(child),
        None => command(program, cache)
            .args(["monitor", "--dir"])
            .arg(directory)
            .stdin(Stdio::null())
            .stderr(words)
            .spawn(),
    };
    let readiness_pipe = child.as_mut().ok().and_then(|child| child.stdout.take());
    match (child, readiness_pipe) {
        (Ok(child), Some(readiness_pipe)) => Ok(StartingMonitor {
            directory: directory.to_owned(),
            child,
            ready_pipe: readiness_pipe,
        }),
        (Err(error), _) => Err(failed(error).into()),
        (Ok(_), None) => Err(failed(io::ErrorKind::BrokenPipe.into()).into()),
    }
}

impl StartingMonitor {
    /// Returns once the monitor is ready. A monitor that exited instead has cleaned up. One that takes too long is killed.
    pub(super) async fn ready(self) -> Result<(), MonitorError> {
        self.ready_within(START_TIMEOUT).await
    }

    async fn ready_within(mut self, time: Duration) -> Result<(), MonitorError> {
        let wait = async {
            let mut word = [0; READY.len()];
            match self.ready_pipe.read_exact(&mut word).await {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                Err(error) => return Err(error.into()),
            }
            self.child.wait().await?;
            let words = last_log_line(&self.directory.join(LOG_FILE));
            Err(MonitorError::NotStarted { words })
        };
        match timeout(time, wait).await {
            // The child is dropped, not killed. tokio reaps it when it exits.
            Ok(result) => result,
            Err(_) => {
                // Otherwise it could create its cgroups and namespaces after the cleanup has run.
                self.child.kill().await?;
                Err(MonitorError::Timeout)
            }
        }
    }
}

/// The last line of a monitor's log, without the program's name.
fn last_log_line(log: &Path) -> String {
    use std::io::{Read, Seek, SeekFrom};
    let read = || -> io::Result<String> {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES_MAX)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    match read() {
        Ok(text) => {
            let line = text.lines().rev().find(|line| !line.trim().is_empty());
            let line = line.unwrap_or("it exited without logging an error");
            line.trim_start_matches("bulkhead-runtime monitor: ").to_owned()
        }
        Err(error) => format!("its log cannot be read: {error}"),
    }
}

/// Finds the monitor processes of a directory. An agent that was killed while starting one may have left a process that does not
/// respond yet.
pub(super) fn find_processes(directory: &Path) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // Skip kernel threads and processes that have exited since the listing.
        let Ok(line) = fs::read(entry.path().join("cmdline")) else {
            continue;
        };
        let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        let wanted = [OsStr::new("monitor"), OsStr::new("--dir"), directory.as_os_str()];
        if let Some(rest) = words.get(1..4)
            && rest
                .iter()
                .zip(wanted)
                .all(|(word, wanted)| *word == wanted.as_encoded_bytes())
        {
            found.push(pid);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_failure_is_read_from_the_monitors_log() {
        let temp = tempfile::tempdir().unwrap();
        let log = temp.path().join("monitor.log");
        fs::write(
            &log,
            "old\nbulkhead-runtime monitor: failed to set up: no space\n\n",
        )
        .unwrap();
        assert_eq!(last_log_line(&log), "failed to set up: no space");
        fs::write(&log, "").unwrap();
        assert_eq!(last_log_line(&log), "it exited without logging an error");
    }

    fn sandbox() -> SandboxSpec {
        SandboxSpec {
            id: "x".into(),
            hostname: None,
            users: None,
            network: runtime::spec::NamespaceMode::Host,
            ipc: runtime::spec::NamespaceMode::Host,
            pid: runtime::spec::PidNamespaceMode::Host,
            cgroup: runtime::spec::CgroupSpec {
                path: "/x".into(),
                resources: Default::default(),
            },
            sysctls: Default::default(),
            fence: None,
        }
    }

    #[tokio::test]
    async fn monitor_that_exits_at_once_is_reported() {
        let temp = tempfile::tempdir().unwrap();
        let starting = start(
            Path::new("/bin/false"),
            temp.path(),
            temp.path(),
            &sandbox(),
            None,
        )
        .unwrap();
        let error = starting.ready().await.unwrap_err();
        assert!(matches!(error, MonitorError::NotStarted { .. }), "{error}");
        let error = Client::connect(temp.path()).await.unwrap_err();
        assert!(MonitorError::from(error).has_monitor_exited());
        assert!(Client::reconnect(temp.path()).await.is_none());
    }

    #[tokio::test]
    async fn monitor_that_starts_too_slowly_is_killed() {
        let temp = tempfile::tempdir().unwrap();
        let program = temp.path().join("slow");
        // Written by another process: a file that this one has open for writing cannot be executed.
        let script = "printf '#!/bin/sh\nexec /bin/sleep 1000\n' >\"$0\"; chmod +x \"$0\"";
        let written = std::process::Command::new("sh")
            .args(["-c", script])
            .arg(&program)
            .status();
        assert!(written.unwrap().success());
        let starting = start(&program, temp.path(), temp.path(), &sandbox(), None).unwrap();
        let pid = starting.child.id().unwrap();
        let error = starting
            .ready_within(Duration::from_millis(50))
            .await
            .unwrap_err();
        assert!(matches!(error, MonitorError::Timeout), "{error}");
        assert!(!Path::new("/proc").join(pid.to_string()).exists());
    }

    #[test]
    fn only_the_monitor_of_this_directory_is_found() {
        assert_eq!(
            find_processes(Path::new("/nonexistent/pod")).unwrap(),
            Vec::<i32>::new()
        );
    }
}

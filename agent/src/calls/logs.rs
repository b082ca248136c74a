//! Sends a container's log, and follows it until the run exits. Each frame carries a position at which the client can resume,
//! through another controller or after a restart of the agent.

mod files;

use std::io;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use rpc::v1::{LogChunk, LogsRequest, carry_up};
use rustix::fs::inotify;
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;
use tonic::Status;

use self::files::LogReader;
use super::exec::container_not_found;
use super::{CallAbort, ToClient};
use crate::pod::cri_log::{LineFilter, Position};
use crate::pod::{ContainerHandle, PodHandle};

/// A frame is sent once it has this many bytes.
const FRAME_BYTES: usize = 64 << 10;
/// The polling interval for file systems that report no changes. A line that does not end within this time is sent
/// incomplete.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A position in the log of one container run.
#[derive(Serialize, Deserialize)]
struct Cursor {
    /// The pod's uid.
    pod: String,
    run: u32,
    at: Position,
}

/// Sends the requested log of a container of the pod with this uid.
pub(super) async fn send(
    pod: &PodHandle,
    uid: &str,
    name: &str,
    request: &LogsRequest,
    up: &ToClient,
) -> Result<(), CallAbort> {
    let container = pod.container(name).ok_or_else(|| container_not_found(name))?;
    let cursor = parse_cursor(request, uid)?;
    let run = match &cursor {
        Some(cursor) => cursor.run,
        None => select_run(
            &container,
            waiting_reason(pod, &container.name).as_deref(),
            request,
        )?,
    };
    let since = parse_since(request)?;
    let path = container.log(run);
    let mut watch = None;
    if request.follow && !request.previous {
        // The watch starts before the first read, so that no change is missed.
        watch = Some(DirectoryWatcher::new(&container.log_dir).map_err(read_error)?);
    }
    let (tail, timestamps) = (u64::try_from(request.tail_lines).ok(), request.timestamps);
    let (files, selection) = blocking(move || match cursor {
        Some(cursor) => {
            let (files, is_there) = LogReader::resume_at(path, &cursor.at.place)?;
            let at = is_there.then_some(&cursor.at);
            Ok((files, LineFilter::resume(since, timestamps, at)))
        }
        None => {
            let skip = match tail {
                Some(tail) => count_lines_before_tail(&path, since, tail)?,
                None => 0,
            };
            Ok((LogReader::new(path), LineFilter::new(since, skip, timestamps)))
        }
    })
    .await?;
    let mut follower = Follower {
        files,
        selection,
        frame: Vec::new(),
        pod_and_run: (uid.to_owned(), run),
    };
    let mut report = pod.report();
    // A following client gets a position even before there is new output.
    let mut position_sent = watch.is_none();
    loop {
        // Check whether the container runs before reading, so that the read includes all output of a run that has exited.
        let is_running = |pod: &PodHandle| {
            let now = pod.container(&container.name);
            now.is_some_and(|now| now.run == Some(run) && now.running)
        };
        let more = watch.is_some() && is_running(pod);
        follower = drain(follower, up).await?;
        let Some(watch) = watch.as_mut().filter(|_| more) else {
            return follower.flush(up).await;
        };
        if !std::mem::replace(&mut position_sent, true) {
            follower.send(up).await?;
        }
        tokio::select! {
            changed = watch.changed() => changed.map_err(read_error)?,
            changed = report.changed() => if changed.is_err() {
                // The pod's actor has exited, because the pod was deleted or will be adopted again. The remaining output is sent.
                return drain(follower, up).await?.flush(up).await;
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {
                follower = drain(follower, up).await?;
                follower.flush(up).await?;
            }
        }
    }
}

/// Returns the reason in a container's status, if its state is `waiting`.
fn waiting_reason(pod: &PodHandle, name: &str) -> Option<String> {
    let receiver = pod.report();
    let report = receiver.borrow();
    let status = report.status.as_ref()?;
    let container = status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .chain(&status.ephemeral_container_statuses)
        .find(|container| container.name == name)?;
    Some(container.state.as_ref()?.waiting.as_ref()?.reason.clone())
}

/// Selects the run as the kubelet does (pkg/kubelet/kubelet_pods.go, validateContainerLogStatus). `previous` means the run in
/// `lastState`, which is the newest run while the container waits for its restart.
fn select_run(
    container: &ContainerHandle,
    waiting_reason: Option<&str>,
    request: &LogsRequest,
) -> Result<u32, Status> {
    let name = &container.name;
    if request.previous {
        let awaits_restart = waiting_reason.is_some() && !container.running;
        let run = if awaits_restart {
            container.run
        } else {
            container.previous
        };
        return run.ok_or_else(|| Status::not_found(format!("container {name} has no previous run")));
    }
    container.run.ok_or_else(|| {
        // The message includes the kubelet's phrase, for clients that match it in order to retry.
        let reason = waiting_reason.unwrap_or("ContainerCreating");
        Status::failed_precondition(format!(
            "container {name} has not started yet; it is waiting to start: {reason}"
        ))
    })
}

/// Returns the position at which the client resumes, if the request has one.
fn parse_cursor(request: &LogsRequest, uid: &str) -> Result<Option<Cursor>, Status> {
    if request.position.is_empty() {
        return Ok(None);
    }
    let cursor: Cursor = serde_json::from_slice(&request.position).map_err(|_| {
        Status::invalid_argument("position: invalid value; pass the position of an earlier log chunk")
    })?;
    if cursor.pod != uid {
        return Err(Status::not_found(
            "the pod was deleted and replaced by another pod with the same name",
        ));
    }
    Ok(Some(cursor))
}

/// Returns the number of lines before the last `tail` lines.
fn count_lines_before_tail(path: &Path, since: Option<Timestamp>, tail: u64) -> io::Result<u64> {
    let mut selection = LineFilter::new(since, u64::MAX, false);
    let mut files = LogReader::new(path.to_owned());
    while files.read(|line, place| selection.push_line(line, place, &mut Vec::new()))? {}
    // A line that is unfinished now is output after all finished lines, so it must never be counted among the lines to skip.
    let all = selection.lines + selection.buffered_lines();
    Ok(all.saturating_sub(tail).min(selection.lines))
}

fn parse_since(request: &LogsRequest) -> Result<Option<Timestamp>, Status> {
    let since = request.since.as_ref();
    let time = since
        .map(|since| Timestamp::new(since.seconds, since.nanos))
        .transpose();
    time.map_err(|error| Status::invalid_argument(format!("since: {error}")))
}

fn read_error(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::NotFound => Status::not_found("the log does not exist or was removed"),
        _ => Status::internal(format!("failed to read the log: {error}")),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, CallAbort> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Ok(done.map_err(read_error)?),
        Err(error) => Err(Status::internal(format!("a task of the agent failed: {error}")).into()),
    }
}

/// Sends everything that can be read now.
async fn drain(follower: Follower, up: &ToClient) -> Result<Follower, CallAbort> {
    let mut follower = follower;
    loop {
        let (next, done) = blocking(move || {
            let mut follower = follower;
            let done = follower.fill()?;
            Ok((follower, done))
        })
        .await?;
        follower = next;
        if !follower.frame.is_empty() {
            follower.send(up).await?;
        }
        if done {
            return Ok(follower);
        }
    }
}

/// Reads and filters a log, and tracks the position.
struct Follower {
    files: LogReader,
    selection: LineFilter,
    frame: Vec<u8>,
    /// The pod's uid and the run.
    pod_and_run: (String, u32),
}

impl Follower {
    /// Fills a frame. Returns true when nothing more can be read now.
    fn fill(&mut self) -> io::Result<bool> {
        while self.frame.len() < FRAME_BYTES {
            let (selection, frame) = (&mut self.selection, &mut self.frame);
            if !self
                .files
                .read(|line, place| selection.push_line(line, place, frame))?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sends the buffered parts of unfinished lines.
    async fn flush(&mut self, up: &ToClient) -> Result<(), CallAbort> {
        self.selection.flush(&mut self.frame);
        if self.frame.is_empty() {
            return Ok(());
        }
        self.send(up).await
    }

    /// Sends the frame with the position after it.
    async fn send(&mut self, up: &ToClient) -> Result<(), CallAbort> {
        let cursor = Cursor {
            pod: self.pod_and_run.0.clone(),
            run: self.pod_and_run.1,
            at: self.selection.position(self.files.place()),
        };
        let position = serde_json::to_vec(&cursor)
            .map_err(|error| Status::internal(format!("failed to encode the log position: {error}")))?;
        let data = std::mem::take(&mut self.frame);
        up.send(carry_up::Frame::Logs(LogChunk { data, position })).await
    }
}

/// Watches a directory for changes (inotify(7)).
struct DirectoryWatcher(pipe::Receiver);

impl DirectoryWatcher {
    fn new(directory: &Path) -> io::Result<Self> {
        let fd = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
        let flags = inotify::WatchFlags::MODIFY | inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_TO;
        inotify::add_watch(&fd, directory, flags)?;
        // An inotify descriptor can be polled and read like a pipe.
        Ok(Self(pipe::Receiver::from_owned_fd_unchecked(fd)?))
    }

    /// Resolves after any change, and discards the notifications.
    async fn changed(&mut self) -> io::Result<()> {
        self.0.readable().await?;
        let mut buffer = [0; 4096];
        loop {
            match self.0.try_read(&mut buffer) {
                Ok(_) => {} // continue until the queue is empty
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_selects_the_run_in_last_state() {
        let select = |run: Option<u32>, running: bool, waiting_reason: Option<&str>, previous: bool| {
            let container = ContainerHandle {
                name: "main".to_owned(),
                monitor_dir: "/monitor".into(),
                id: None,
                run,
                running,
                previous: run.and_then(|run| run.checked_sub(1)),
                log_dir: "/logs".into(),
                stdin_once: false,
            };
            let request = LogsRequest {
                previous,
                ..LogsRequest::default()
            };
            select_run(&container, waiting_reason, &request).map_err(|status| status.message().to_owned())
        };
        assert_eq!(select(Some(0), false, Some("CrashLoopBackOff"), true), Ok(0));
        assert_eq!(select(Some(3), false, Some("CrashLoopBackOff"), true), Ok(3));
        assert_eq!(select(Some(3), true, Some("ContainerCreating"), true), Ok(2));
        assert_eq!(select(Some(3), true, None, true), Ok(2));
        assert_eq!(select(Some(3), false, None, true), Ok(2));
        let refused = select(None, false, Some("PodInitializing"), false).unwrap_err();
        assert!(
            refused.ends_with("is waiting to start: PodInitializing"),
            "{refused}"
        );
    }
}

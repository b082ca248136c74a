//! The process that executes one job for the agent.
//!
//! The worker freezes and thaws pods itself, so it thaws them when the agent dies. The agent thaws them when the worker dies.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use agent_process::frame::blocking as frame;
use base::error_chain;
use prost::Message;
use rpc::v1::backup_job::Action;
use rpc::v1::backup_job_output::Output;
use rpc::v1::{BackupJobOutput, BackupJobResult, CallError};

use crate::create::{Pause, Pods};
use crate::error::Error;
use crate::freezer::CgroupFreezer;
use crate::protocol::{Event, MESSAGE_BYTES_MAX, Reply, Report, Start};
use crate::store::Directory;
use crate::tracker::{Tracker, lock};
use crate::{confinement, job};

/// The time that a failed or cancelled job has to remove its lock before the process exits.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of progress reports, and of checks of the memory.
const TICK: Duration = Duration::from_secs(1);
/// The limit for resident memory. The index takes about 100 MiB for each TiB of a repository, but a hostile one can claim any amount.
const MEMORY_MIB_MAX: u64 = 2048;
/// The worker yields to the agent. Without a class of its own, its I/O priority follows from this too (ioprio_set(2)).
const NICENESS: i32 = 5;

/// The pods of the volume, as the agent reports them.
struct AgentPods {
    agent: Arc<Mutex<UnixStream>>,
    replies: mpsc::Receiver<(Reply, Vec<CgroupFreezer>)>,
    freezer: Freezer,
}

/// The frozen cgroups and the start of the freeze. Clones share them.
#[derive(Clone)]
struct Freezer {
    frozen: Arc<Mutex<Vec<(CgroupFreezer, Instant)>>>,
    tracker: Tracker,
}

/// Reads a job from the standard input and executes it. The caller must exit afterwards, because threads may still be running.
pub fn serve() -> io::Result<()> {
    let input = UnixStream::from(agent_process::control_socket()?);
    let agent = Arc::new(Mutex::new(input.try_clone()?));
    let mut start: Start = frame::receive(&input, MESSAGE_BYTES_MAX)?;
    if let Err(error) = rustix::process::nice(NICENESS) {
        tracing::warn!(%error, "failed to lower the priority of a backup job");
    }
    let result = confine(&mut start, &input).and_then(|directory| run(start, directory, input, &agent));
    let event = match result {
        Ok(result) => output(Output::Result(result)),
        Err(error) => Event::Failure(CallError {
            code: error.code().into(),
            message: error.to_string(),
        }),
    };
    send(&agent, event)
}

/// Opens the location if it is a directory, and confines the process.
fn confine(start: &mut Start, agent: &UnixStream) -> Result<Option<Directory>, Error> {
    let location = start.job.as_ref().and_then(|job| job.repository.as_ref());
    let path = location.and_then(|location| location.s3.is_none().then(|| location.directory.clone()));
    let opened = path.as_ref().map(|path| Directory::open(path.as_ref()));
    // The agent keeps the directory open, so that its disk cannot be unmounted. Here the descriptor would bypass the confinement.
    let handles: Vec<_> = opened.iter().flatten().map(|(_, handle)| handle).collect();
    frame::send_tag(agent, b'd', &handles).map_err(|_| Error::Cancelled)?;
    let directory = opened.transpose()?.map(|(directory, _)| directory);
    let action = start.job.as_ref().and_then(|job| job.action.as_ref());
    let mounts = match directory.as_ref().zip(location) {
        Some((directory, location)) => {
            directory.mounts(&location.path, matches!(action, Some(Action::Create(_))))?
        }
        None => Vec::new(),
    };
    confinement::enter(start, &mounts).map_err(|error| Error::Confinement {
        cause: error_chain(&error),
    })?;
    if let Some((directory, (_, path))) = directory.as_ref().zip(mounts.first()) {
        directory.check_same_disk(path)?;
    }
    Ok(directory)
}

fn run(
    start: Start,
    directory: Option<Directory>,
    input: UnixStream,
    agent: &Arc<Mutex<UnixStream>>,
) -> Result<BackupJobResult, Error> {
    let tracker = Tracker::default();
    let freezer = Freezer {
        frozen: Arc::default(),
        tracker: tracker.clone(),
    };
    let pods = AgentPods {
        agent: agent.clone(),
        replies: receive_replies(input, freezer.clone()),
        freezer: freezer.clone(),
    };
    let (finish, finished) = mpsc::channel();
    std::thread::spawn(move || {
        if finish
            .send(job::execute(&start, directory, &pods, &pods.freezer.tracker))
            .is_err()
        {
            tracing::debug!("a backup job finished after its time to exit");
        }
    });
    let result = supervise(agent, &finished, &freezer);
    freezer.abort(Error::Cancelled);
    result
}

/// Reports progress until the job ends or exceeds a limit.
fn supervise(
    agent: &Mutex<UnixStream>,
    finished: &mpsc::Receiver<Result<BackupJobResult, Error>>,
    freezer: &Freezer,
) -> Result<BackupJobResult, Error> {
    let tracker = &freezer.tracker;
    loop {
        match finished.recv_timeout(TICK) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Error::damaged("its content made the job crash"));
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
        Error::check_limit(resident_mib()?, MEMORY_MIB_MAX, "MiB of memory")?;
        let progress = tracker.progress().clone();
        let reported = send(agent, output(Output::Progress(progress))).map_err(|_| Error::Cancelled);
        if let Err(error) = tracker.check().and(reported) {
            freezer.abort(error.clone());
            return finished.recv_timeout(EXIT_TIMEOUT).unwrap_or(Err(error));
        }
    }
}

/// Starts the thread that reads the agent's replies, and cancels the job at the end of the input.
fn receive_replies(input: UnixStream, freezer: Freezer) -> mpsc::Receiver<(Reply, Vec<CgroupFreezer>)> {
    let (sender, replies) = mpsc::channel();
    std::thread::spawn(move || {
        let receive = || {
            let reply: Reply = frame::receive(&input, MESSAGE_BYTES_MAX)?;
            let cgroups = (0..reply.freezers).map(|_| CgroupFreezer::receive(&input));
            io::Result::Ok((reply, cgroups.collect::<io::Result<_>>()?))
        };
        while receive().is_ok_and(|reply| sender.send(reply).is_ok()) {}
        freezer.abort(Error::Cancelled);
    });
    replies
}

impl AgentPods {
    fn request(&self, event: Event) -> Result<(Reply, Vec<CgroupFreezer>), Error> {
        send(&self.agent, event).map_err(|_| Error::Cancelled)?;
        self.replies.recv().map_err(|_| Error::Cancelled)
    }
}

impl Pods for AgentPods {
    fn pause(&self) -> Result<Pause, Error> {
        let (reply, cgroups) = self.request(Event::Pause(()))?;
        let started = Instant::now();
        self.freezer
            .freeze(cgroups)
            .inspect_err(|error| self.freezer.abort(error.clone()))?;
        Ok(Pause {
            started,
            freeze_limit: Duration::from_millis(reply.freeze_limit_ms),
            has_hooks: reply.has_hooks,
        })
    }

    fn resume(&self) -> Result<Duration, Error> {
        let frozen = self.freezer.thaw()?;
        self.request(Event::Resume(()))?;
        Ok(frozen)
    }
}

impl Freezer {
    fn freeze(&self, cgroups: Vec<CgroupFreezer>) -> Result<(), Error> {
        let mut frozen = lock(&self.frozen);
        for cgroup in cgroups {
            self.tracker.check()?; // under the lock, so that no freeze follows `abort`
            let (started, result) = (Instant::now(), cgroup.set_frozen(true));
            frozen.push((cgroup, started)); // a failed freeze needs a thaw too
            result.map_err(freeze_error)?;
        }
        Ok(())
    }

    /// Thaws all cgroups, also after a failure. Returns the duration of the freeze.
    fn thaw(&self) -> Result<Duration, Error> {
        let mut frozen = lock(&self.frozen);
        let since = frozen.first().map(|(_, since)| *since);
        let results: Vec<_> = frozen
            .drain(..)
            .map(|(cgroup, _)| cgroup.set_frozen(false))
            .collect();
        results
            .into_iter()
            .collect::<Result<(), _>>()
            .map_err(freeze_error)?;
        Ok(since.map_or(Duration::ZERO, |since| since.elapsed()))
    }

    /// Fails the job and thaws its pods.
    fn abort(&self, error: Error) {
        self.tracker.fail(error);
        if let Err(error) = self.thaw() {
            tracing::warn!(%error, "failed to thaw a pod after a backup");
        }
    }
}

fn freeze_error(error: io::Error) -> Error {
    Error::Freeze {
        cause: error_chain(&error),
    }
}

fn output(output: Output) -> Event {
    Event::Output(BackupJobOutput { output: Some(output) })
}

fn send(agent: &Mutex<UnixStream>, event: Event) -> io::Result<()> {
    let report = Report { event: Some(event) };
    frame::send(&*lock(agent), &report.encode_to_vec(), MESSAGE_BYTES_MAX)
}

fn resident_mib() -> Result<u64, Error> {
    let path = Path::new("/proc/self/status");
    let status = std::fs::read_to_string(path).map_err(|error| Error::file("read", path, error))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim_end_matches("kB").trim().parse::<u64>().ok());
    Ok(kib.unwrap_or_default() >> 10)
}

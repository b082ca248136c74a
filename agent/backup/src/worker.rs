//! The process that executes one job for the agent.
//!
//! The worker freezes and thaws pods itself, so it thaws them when the agent dies. The agent thaws them when the worker dies.

use std::io::{self, Write};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::error_chain;
use rpc::v1::backup_job_output::Output;
use rpc::v1::{BackupJobOutput, BackupJobResult, CallError};
use runtime::cgroup::{Cgroup, CgroupError, Layout};

use crate::create::{Pause, Pods};
use crate::error::Error;
use crate::job;
use crate::protocol::{self, Event, Reply, Report, Start};
use crate::tracker::{Tracker, lock};

/// The time that a failed or cancelled job has to remove its lock before the process exits.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of progress reports, and of checks of the memory.
const TICK: Duration = Duration::from_secs(1);
/// The limit for resident memory. The index takes about 100 MiB for each TiB of a repository, but a hostile one can claim any amount.
const MEMORY_MIB_MAX: u64 = 2048;
/// The job's threads yield to the agent. Without a class of their own, their I/O priority follows from this too (ioprio_set(2)).
const NICENESS: i32 = 5;

/// The pods of the volume, as the agent reports them.
struct AgentPods {
    replies: mpsc::Receiver<Reply>,
    freezer: Freezer,
}

/// The frozen cgroups and the start of the freeze. Clones share them.
#[derive(Clone)]
struct Freezer {
    frozen: Arc<Mutex<Vec<(Cgroup, Instant)>>>,
    tracker: Tracker,
}

/// Reads a job from the standard input and executes it. The caller must exit afterwards, because threads may still be running.
pub fn serve() -> io::Result<()> {
    // The agent's own value, which the worker inherits, protects it from the OOM killer.
    std::fs::write("/proc/self/oom_score_adj", "1000")?;
    let start: Start = protocol::read(&mut io::stdin())?;
    let tracker = Tracker::default();
    let freezer = Freezer {
        frozen: Arc::default(),
        tracker: tracker.clone(),
    };
    let pods = AgentPods {
        replies: receive_replies(freezer.clone()),
        freezer: freezer.clone(),
    };
    let (finish, finished) = mpsc::channel();
    std::thread::spawn(move || {
        // On Linux this applies to the calling thread and to the threads that it starts.
        if let Err(error) = rustix::process::nice(NICENESS) {
            tracing::warn!(%error, "failed to lower the priority of a backup job");
        }
        if finish
            .send(job::execute(&start, &pods, &pods.freezer.tracker))
            .is_err()
        {
            tracing::debug!("a backup job finished after its time to exit");
        }
    });
    let result = supervise(&finished, &freezer);
    freezer.abort(Error::Cancelled);
    send(match result {
        Ok(result) => output(Output::Result(result)),
        Err(error) => Event::Failure(CallError {
            code: error.code().into(),
            message: error.to_string(),
        }),
    })
}

/// Reports progress until the job ends or exceeds a limit.
fn supervise(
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
        let reported = send(output(Output::Progress(progress))).map_err(|_| Error::Cancelled);
        if let Err(error) = tracker.check().and(reported) {
            freezer.abort(error.clone());
            return finished.recv_timeout(EXIT_TIMEOUT).unwrap_or(Err(error));
        }
    }
}

/// Starts the thread that reads the agent's replies, and cancels the job at the end of the input.
fn receive_replies(freezer: Freezer) -> mpsc::Receiver<Reply> {
    let (sender, replies) = mpsc::channel();
    std::thread::spawn(move || {
        while protocol::read(&mut io::stdin()).is_ok_and(|reply| sender.send(reply).is_ok()) {}
        freezer.abort(Error::Cancelled);
    });
    replies
}

impl AgentPods {
    fn request(&self, event: Event) -> Result<Reply, Error> {
        send(event).map_err(|_| Error::Cancelled)?;
        self.replies.recv().map_err(|_| Error::Cancelled)
    }
}

impl Pods for AgentPods {
    fn pause(&self) -> Result<Pause, Error> {
        let reply = self.request(Event::Pause(()))?;
        let started = Instant::now();
        self.freezer
            .freeze(&reply.cgroups)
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
    fn freeze(&self, paths: &[String]) -> Result<(), Error> {
        let layout = Layout::detect().map_err(freeze_error)?;
        let mut frozen = lock(&self.frozen);
        for path in paths {
            self.tracker.check()?; // under the lock, so that no freeze follows `abort`
            let cgroup = Cgroup::open(&layout, Path::new(path)).map_err(freeze_error)?;
            frozen.push((cgroup.clone(), Instant::now())); // a failed freeze needs a thaw too
            cgroup.freeze().map_err(freeze_error)?;
        }
        Ok(())
    }

    /// Thaws all cgroups, also after a failure. Returns the duration of the freeze.
    fn thaw(&self) -> Result<Duration, Error> {
        let mut frozen = lock(&self.frozen);
        let since = frozen.first().map(|(_, since)| *since);
        let results: Vec<_> = frozen.drain(..).map(|(cgroup, _)| cgroup.thaw()).collect();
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

fn freeze_error(error: CgroupError) -> Error {
    Error::Freeze {
        cause: error_chain(&error),
    }
}

fn output(output: Output) -> Event {
    Event::Output(BackupJobOutput { output: Some(output) })
}

fn send(event: Event) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(&protocol::encode(&Report { event: Some(event) }))?;
    stdout.flush()
}

fn resident_mib() -> Result<u64, Error> {
    let path = Path::new("/proc/self/status");
    let status = std::fs::read_to_string(path).map_err(|error| Error::file("read", path, error))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim_end_matches("kB").trim().parse::<u64>().ok());
    Ok(kib.unwrap_or_default() >> 10)
}

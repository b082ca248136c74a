//! The pod monitor: a small single-threaded process that is the parent of a pod's containers.
//!
//! The monitor holds the pod's namespaces and the containers' standard streams, writes their logs, collects their exit statuses,
//! and serves `monitor.sock` in its directory (`protocol`). It survives agent restarts and never restarts a container by itself.
//! Start reading at `run`, then `server` (the event loop) and `request` (the request handlers).

/// Like the standard `eprintln!`, but ignores write errors. A panic on a full /run would terminate the monitor and its pod.
macro_rules! eprintln {
    ($($word:tt)*) => {
        drop(::std::io::Write::write_fmt(
            &mut ::std::io::stderr(),
            format_args!("{}\n", format_args!($($word)*)),
        ))
    };
}

pub mod cleanup;
pub mod client;
mod connection;
mod container;
mod evidence;
mod exec;
mod fence;
pub mod frame;
mod hold;
mod hook;
pub mod log;
mod oom;
mod poller;
mod process_title;
pub mod protocol;
mod request;
mod server;
mod slow_start;
pub mod spare;
mod streams;
mod syscall_counts;
pub mod tail;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::libc;
use sys::fd::SignalFd;

pub use cleanup::{CleanupError, cleanup};
pub use container::{NEEDS_COPY, SECCOMP_CACHE_ENV};
pub use fence::FENCED;
pub use hold::NOT_RELEASED;
pub use request::EXECS_AND_PROBES_MAX;
pub use server::{CONTAINERS_MAX, MonitorError};

use crate::cgroup::Layout;
use crate::sandbox::{Sandbox, WarmNamespaces};
use crate::spec::SandboxSpec;
use fence::Fence;
use server::{Server, step_error};

/// An environment variable that reduces a monitor's memory use (mallopt(3) has no equivalent). It disables glibc's cache of freed
/// chunks, each of which keeps its page resident.
pub const ALLOCATOR_ENV: (&str, &str) = ("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0");
/// The pod's specification file, in the monitor's directory.
pub const SPEC_FILE: &str = "sandbox.json";
/// The monitor's socket, in its directory.
pub const SOCKET: &str = "monitor.sock";
/// The socket's temporary name until it accepts connections.
const SOCKET_TEMP: &str = "monitor.sock.new";
/// Written once to standard output when the monitor is ready to serve requests.
pub const READY: &[u8] = b"ready\n";
/// The monitor's own log file.
pub const LOG_FILE: &str = "monitor.log";
/// Maximum size of `sandbox.json`. A pod's names, limits and sysctls take a few hundred bytes.
const SPEC_BYTES_MAX: u64 = 1 << 20;

/// Runs the monitor until the pod has been terminated and removed. The process must be single-threaded and freshly executed.
/// Writes `READY` to standard output and then closes it.
pub fn run(directory: &Path) -> Result<(), MonitorError> {
    let spec = read_spec(directory)?;
    if spec.users.is_none() {
        crate::binary::protect().map_err(step_error("run from a read-only mount"))?;
    }
    MonitorProcess::new()?.serve(directory, spec, None)
}

/// The monitor's state before it has a pod.
struct MonitorProcess {
    /// The descriptor that receives `READY`.
    ready_fd: OwnedFd,
    layout: Layout,
}

impl MonitorProcess {
    fn new() -> Result<Self, MonitorError> {
        // Drop supplementary groups inherited from the agent. An exec process keeps the monitor's groups if the container's init
        // process has created a user namespace that denies setgroups.
        match sys::cred::setgroups(&[]) {
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            result => result.map_err(step_error("drop the supplementary groups"))?,
        }
        // Start a new session, so that signals to the agent's session do not reach the monitor.
        match sys::process::setsid() {
            // EPERM: the agent has already started the monitor as a process group leader.
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            result => result.map_err(step_error("start a session"))?,
        }
        let readiness_pipe =
            sys::fd::dup_above(io::stdout().as_fd(), 3).map_err(step_error("duplicate standard output"))?;
        let layout = Layout::detect()?;
        Ok(Self {
            ready_fd: readiness_pipe,
            layout,
        })
    }

    fn serve(
        self,
        directory: &Path,
        spec: SandboxSpec,
        warm: Option<WarmNamespaces>,
    ) -> Result<(), MonitorError> {
        let Self {
            ready_fd: readiness_pipe,
            layout,
        } = self;
        become_daemon(directory)?;
        let signals = [libc::SIGCHLD, libc::SIGTERM, libc::SIGINT];
        sys::process::block_signals(&signals).map_err(step_error("block signals"))?;
        let signals = SignalFd::new(&signals).map_err(step_error("watch signals"))?;
        sys::process::set_child_subreaper().map_err(step_error("become a child subreaper"))?;
        let fence = spec.fence.map(Fence::new).transpose();
        let fence = fence.map_err(step_error("create the fence timers"))?;
        let sandbox = match warm {
            Some(warm) => Sandbox::from_warm(warm, &spec, &layout)?,
            None => Sandbox::create(&spec, &layout)?,
        };
        drop(spec);
        let server = Server::new(directory, sandbox, signals, fence)?;
        // The agent may have exited in the meantime; the next agent finds the socket.
        drop(sys::fd::write(readiness_pipe.as_fd(), READY));
        drop(readiness_pipe);
        server.run()
    }
}

fn read_spec(directory: &Path) -> Result<SandboxSpec, MonitorError> {
    let path = directory.join(SPEC_FILE);
    let fail = |source| MonitorError::File {
        action: "read",
        path: path.clone(),
        source,
    };
    let file = File::open(&path).map_err(fail)?;
    let mut text = String::new();
    io::Read::read_to_string(&mut io::Read::take(file, SPEC_BYTES_MAX), &mut text).map_err(fail)?;
    serde_json::from_str(&text).map_err(|source| MonitorError::Spec { path, source })
}

/// Detaches from the agent's standard streams and working directory.
fn become_daemon(directory: &Path) -> Result<(), MonitorError> {
    let path = directory.join(LOG_FILE);
    let fail = |source| MonitorError::File {
        action: "open",
        path: path.clone(),
        source,
    };
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&path)
        .map_err(fail)?;
    let null = File::open("/dev/null").map_err(|source| MonitorError::File {
        action: "open",
        path: PathBuf::from("/dev/null"),
        source,
    })?;
    let streams = [(null.as_fd(), 0), (log.as_fd(), 1), (log.as_fd(), 2)];
    for (fd, number) in streams {
        sys::fd::dup_onto(fd, number).map_err(step_error("redirect the standard streams"))?;
    }
    // Do not keep a directory busy that may be unmounted or removed later.
    std::env::set_current_dir("/").map_err(step_error("leave the working directory"))
}

/// A path to a directory that is short enough to hold a socket name (108 bytes, unix(7)).
pub(crate) struct ShortPath {
    path: PathBuf,
    _directory: Option<File>,
}

impl ShortPath {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Longest directory path that is used directly: 107 bytes minus the socket's name.
const DIRECTORY_BYTES_MAX: usize = 80;

pub(crate) fn short_path(directory: &Path) -> io::Result<ShortPath> {
    if directory.as_os_str().len() <= DIRECTORY_BYTES_MAX {
        return Ok(ShortPath {
            path: directory.to_owned(),
            _directory: None,
        });
    }
    let file = File::open(directory)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", raw_fd(file.as_fd())));
    Ok(ShortPath {
        path,
        _directory: Some(file),
    })
}

fn raw_fd(fd: BorrowedFd<'_>) -> i32 {
    fd.as_raw_fd()
}

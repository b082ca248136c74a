//! Container creation. The monitor calls `start`, and the OCI command line calls `create` and `release`; both use the same code.
//!
//! The parent (`plan`) prepares the root file system, /dev and the volumes as detached mount trees, and allocates every string
//! and table. The child (`child`) enters the cgroups and namespaces, attaches the mounts and executes the program. `status_record`
//! defines the child's messages to the parent.

mod cgroup_mounts;
mod child;
mod copyup;
mod devices;
mod failure_context;
mod filesystem;
mod idmap;
mod idmap_probe;
mod launch;
mod mount_options;
mod mounts;
mod net_devices;
pub(crate) mod plan;
mod plan_types;
mod proc_mounts;
mod process_plan;
mod process_setup;
mod rootfs;
mod scheduling;
mod seccomp_agent;
mod status_record;
mod streams;
mod targets;
mod validate;

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::libc;

pub use sys::tty::Size;

pub use idmap_probe::IdmapProbe;
pub use mount_options::mount_options;
pub use mount_options::{MountOptions, parse as parse_options};
pub use mounts::MOUNTS_MAX;
pub use process_plan::selinux_enabled;
pub use rootfs::mount_read_only_overlay;
pub use scheduling::personality;
pub use targets::DEPTH_MAX;
pub use validate::validate_config;

pub(crate) use failure_context::ProcessNames;
pub(crate) use launch::launch;
pub(crate) use mounts::precreate_dev;
pub(crate) use plan_types::Plan;
pub(crate) use process_plan::{UserNamespaceKind, has_variable, home_directory, open_proc, plan_process};
pub(crate) use scheduling::exec_cpus;

use crate::cgroup::Cgroup;
use crate::sandbox::Sandbox;
use crate::seccomp::{Reporting, ReportingFilter};
use crate::spec::{ContainerSpec, Rootfs};

/// A directory that exists on every host. It is a temporary mount point in the container's own mount namespace.
pub(crate) const STAGING_MOUNT_POINT: &std::ffi::CStr = c"/usr";

/// Standard streams of a process.
#[derive(Debug)]
pub enum Stdio {
    /// stdin, stdout and stderr. The caller's copies are closed once the process has inherited them.
    Fds([OwnedFd; 3]),
    /// A pseudoterminal in the container's devpts. The master is sent over the socket (`sys::socket::recv_fds`), as with the
    /// console socket of the OCI command line.
    Terminal {
        /// Connected unix socket.
        socket: OwnedFd,
        /// The initial window size.
        size: Option<Size>,
        /// Lines end with a bare newline.
        bare_newlines: bool,
    },
}

impl Stdio {
    /// Connects stdin, stdout and stderr to /dev/null.
    pub fn null() -> io::Result<Stdio> {
        let open = || {
            Ok::<OwnedFd, io::Error>(
                fs::OpenOptions::new()
                    .read(true)
                    .write(true)
                    .open("/dev/null")?
                    .into(),
            )
        };
        Ok(Stdio::Fds([open()?, open()?, open()?]))
    }

    /// Duplicates the caller's standard streams.
    pub fn inherit() -> io::Result<Stdio> {
        Ok(Stdio::Fds([
            sys::fd::dup_above(io::stdin().as_fd(), 3)?,
            sys::fd::dup_above(io::stdout().as_fd(), 3)?,
            sys::fd::dup_above(io::stderr().as_fd(), 3)?,
        ]))
    }
}

/// Caller options that are not part of the specification.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// Cache directory for compiled seccomp profiles. With `None`, the profile is compiled every time.
    pub seccomp_cache: Option<&'a Path>,
    /// For an exec process: [`ContainerSpec::default_seccomp`].
    pub default_seccomp: bool,
    /// The system calls that the seccomp filter should report to the caller, through [`RunningProcess::listener`]. Not for `create`.
    pub seccomp_reporting: Option<Reporting>,
    /// Number of descriptors, starting at 3, to pass to the program. Descriptors with close-on-exec are not passed.
    pub preserve_fds: u32,
    /// Stay in the caller's session keyring.
    pub keep_keyring: bool,
    /// Base directory for relative paths in the configuration (root, bind sources). Defaults to the current directory.
    pub bundle: Option<&'a Path>,
    /// Make /proc/PID/mountinfo list the mounts in configuration order. This costs about 0.1 ms for each bind mount that follows
    /// a new file system. Mounts are always attached in that order.
    pub ordered_mountinfo: bool,
    /// Use only the configured environment, and do not add HOME from the image.
    pub bare_environment: bool,
    /// For an exec process: the container's personality, as a kernel value.
    pub personality: Option<u64>,
    /// For `exec`: the container has no mount namespace of its own, so its root is reachable only through its process.
    pub shared_mounts: bool,
    /// Send SIGKILL to the process when its parent, the caller, dies.
    pub die_with_parent: bool,
    /// The caller is already in the container's user namespace, and in a mount namespace owned by that user namespace.
    pub inside_user_namespace: bool,
    /// The configuration specifies no program, so the container waits and is never released.
    pub no_program: bool,
    /// The file to execute instead of the first argument. As in execv(3), the path is separate from `argv[0]`.
    pub program: Option<&'a str>,
    /// Execute a copy of the caller's executable instead of a file in the container.
    pub exec_runtime_binary: bool,
    /// The container's OCI state, which is sent to the supervisor of a seccomp profile with notifications. A `pid` of 0 is
    /// replaced by the new PID. With `None`, such profiles are rejected.
    pub state: Option<&'a serde_json::Value>,
}

/// A running child process.
#[derive(Debug)]
pub struct RunningProcess {
    /// The PID in the caller's PID namespace.
    pub pid: i32,
    /// Identifies the process even after it exits, and becomes readable at exit. `sys::process::wait` reaps the process.
    pub pidfd: OwnedFd,
    /// Set if [`Options::seccomp_reporting`] was requested and possible. Reported calls block until the caller responds or drops this.
    pub listener: Option<SeccompListener>,
}

/// The source of a process's seccomp notifications.
#[derive(Debug)]
pub struct SeccompListener {
    pub(crate) fd: OwnedFd,
    pub(crate) filter: ReportingFilter,
}

/// A container that is built and waits for `release`.
#[derive(Debug)]
pub struct CreatedContainer {
    /// The container's init process.
    pub running: RunningProcess,
    /// The FIFO whose other end the process waits on.
    pub fifo: PathBuf,
}

/// An error from starting a process. The failed start leaves no resources behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The specification is invalid.
    #[error("invalid {field}: {reason}")]
    Invalid {
        /// Path of the field in the OCI configuration.
        field: String,
        /// The reason why the value is invalid.
        reason: String,
    },
    /// A volume's file system cannot be idmapped into the container's user namespace.
    #[error(
        "{} cannot be idmapped here: its file system has no idmapped mounts; use another volume, or hostUsers: true",
        .path.display()
    )]
    Idmap {
        /// The volume.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// An image layer's file system cannot be idmapped into the container's user namespace.
    #[error(
        "{} cannot be idmapped here: its file system has no idmapped mounts; use a copy that the pod's IDs own",
        .path.display()
    )]
    IdmapLayer {
        /// The layer.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The program cannot be executed. The message uses the wording that container engines match.
    #[error("exec: {program:?}: {reason}")]
    Program {
        /// The program name from the specification.
        program: String,
        /// `executable file not found in $PATH`, `no such file or directory`, `permission denied`, ...
        reason: String,
        /// The error number. There is no `source`, because it would repeat `reason`.
        errno: i32,
    },
    /// An operation on the host failed.
    #[error("failed to {action}{}", .path.as_ref().map(|path| format!(" {}", path.display())).unwrap_or_default())]
    Host {
        /// The failed operation.
        action: &'static str,
        /// The affected file, if any.
        path: Option<PathBuf>,
        /// The OS error.
        source: io::Error,
    },
    /// A setup step in the child failed.
    #[error("failed to {action}")]
    Step {
        /// The failed operation and its object.
        action: String,
        /// The OS error.
        source: io::Error,
    },
    /// The process died before exec: it was killed externally or ran out of memory.
    #[error("the process exited during container setup (code {code}); is its memory limit too small?")]
    Died {
        /// Exit code, 128 plus the signal.
        code: i32,
    },
    /// A hook failed.
    #[error("{0}")]
    Hook(String),
    /// The seccomp profile could not be prepared.
    #[error("failed to prepare the seccomp profile")]
    Seccomp(#[from] crate::seccomp::SeccompError),
    /// The Intel RDT class of service could not be prepared.
    #[error("failed to prepare Intel RDT")]
    Rdt(#[from] crate::rdt::RdtError),
    /// The cgroup could not be entered.
    #[error("failed to enter the cgroup")]
    Cgroup(#[from] crate::cgroup::CgroupError),
    /// The container's user namespace could not be created.
    #[error("failed to create the user namespace")]
    UserNamespace(#[source] crate::sandbox::SandboxError),
}

impl StartError {
    /// Returns the shell exit code: 127 if the program was not found, 126 if it is not executable, `None` for other errors.
    pub fn exit_code(&self) -> Option<i32> {
        match self {
            StartError::Program { errno, .. } if *errno == libc::ENOENT => Some(127),
            StartError::Program { .. } => Some(126),
            _ => None,
        }
    }
}

fn host_error(action: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::Host {
        action,
        path: None,
        source,
    }
}

/// A callback that receives the PID after the namespaces exist and before the root is entered (`createRuntime`). An error
/// terminates the container.
pub type HookCallback<'a> = dyn FnMut(i32) -> Result<(), Box<dyn std::error::Error>> + 'a;

/// Creates a container and runs its process. Returns after a successful exec, or with the error that prevented it.
pub fn start(
    spec: &ContainerSpec,
    sandbox: Option<&Sandbox>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
) -> Result<RunningProcess, StartError> {
    start_with_hooks(spec, sandbox, cgroup, stdio, options, None)
}

/// Like `start`, but runs hooks before the root is entered.
pub fn start_with_hooks(
    spec: &ContainerSpec,
    sandbox: Option<&Sandbox>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
    hooks: Option<&mut HookCallback<'_>>,
) -> Result<RunningProcess, StartError> {
    let plan = plan::plan(spec, sandbox, cgroup, stdio, options)?;
    launch_with_hooks(plan, spec, options, hooks)
}

/// Creates a container whose process waits until `release` is called on `fifo`, possibly by another process.
pub fn create(
    spec: &ContainerSpec,
    sandbox: Option<&Sandbox>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
    fifo: &Path,
    hooks: Option<&mut HookCallback<'_>>,
) -> Result<CreatedContainer, StartError> {
    let mut plan = plan::plan(spec, sandbox, cgroup, stdio, options)?;
    let fail = |action| {
        move |source| StartError::Host {
            action,
            path: Some(fifo.to_owned()),
            source,
        }
    };
    nix::unistd::mkfifo(
        fifo,
        nix::sys::stat::Mode::S_IRUSR | nix::sys::stat::Mode::S_IWUSR,
    )
    .map_err(io::Error::from)
    .map_err(fail("create the FIFO"))?;
    let result = (|| {
        // The container holds both ends, so its read never returns EOF, and `release` finds no reader after it dies.
        let release = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(fifo)
            .map_err(fail("open the FIFO"))?;
        plan.process.release = Some(release.into());
        launch_with_hooks(plan, spec, options, hooks)
    })();
    match result {
        Ok(running) => Ok(CreatedContainer {
            running,
            fifo: fifo.to_owned(),
        }),
        Err(error) => {
            fs::remove_file(fifo).map_err(fail("remove the FIFO"))?;
            Err(error)
        }
    }
}

/// Runs a container's plan, with its hooks.
pub(crate) fn launch_with_hooks(
    mut plan: Plan,
    spec: &ContainerSpec,
    options: &Options<'_>,
    hooks: Option<&mut HookCallback<'_>>,
) -> Result<RunningProcess, StartError> {
    let Some(hooks) = hooks else {
        return launch(plan, &process_names(spec), &mut |_| Ok(()));
    };
    if let Some(root) = &mut plan.root {
        root.hooks = true;
        let has_bundle = matches!(spec.rootfs, Rootfs::Bundle) || spec.config.hooks().is_some();
        if let Some(told) = spec.config.root().as_ref().filter(|_| has_bundle) {
            // Hooks in the container's mount namespace expect the root at the configured path, and their own executables at the
            // host paths.
            let bundle = options.bundle.unwrap_or(Path::new("."));
            root.staging_path = rootfs::c_path(&bundle.join(told.path()))?;
        }
    }
    launch(plan, &process_names(spec), hooks)
}

/// An error from releasing a created container.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReleaseError {
    /// The container has exited or was already released.
    #[error("cannot start a container that has stopped or is already running")]
    NotWaiting,
    /// An operation on the FIFO failed.
    #[error("failed to write {}", .path.display())]
    Fifo {
        /// The FIFO's path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

/// A released container. Holds the write end of the FIFO; the container's exec closes the read end.
#[derive(Debug)]
pub struct ReleasedContainer(fs::File);

impl ReleasedContainer {
    /// Waits until the process has executed its program or has exited.
    pub fn wait(&self) -> io::Result<()> {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        loop {
            // No events are requested: POLLERR is always reported when the last reader closes.
            match poll(
                &mut [PollFd::new(self.0.as_fd(), PollFlags::empty())],
                PollTimeout::NONE,
            ) {
                Err(nix::errno::Errno::EINTR) => {}
                result => return result.map(drop).map_err(io::Error::from),
            }
        }
    }
}

/// Lets a created container execute its program, and removes the FIFO.
pub fn release(fifo: &Path) -> Result<ReleasedContainer, ReleaseError> {
    let fail = |source| ReleaseError::Fifo {
        path: fifo.to_owned(),
        source,
    };
    let file = match fs::OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(fifo)
    {
        Ok(file) => file,
        // ENXIO: the FIFO has no reader.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENOENT)) => {
            return Err(ReleaseError::NotWaiting);
        }
        Err(error) => return Err(fail(error)),
    };
    // Remove the FIFO first, so that only one of two concurrent callers proceeds.
    fs::remove_file(fifo).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ReleaseError::NotWaiting,
        _ => fail(error),
    })?;
    sys::fd::write(file.as_fd(), b"0").map_err(fail)?;
    Ok(ReleasedContainer(file))
}

impl CreatedContainer {
    /// Calls `release` from the process that created the container.
    pub fn start(self) -> Result<RunningProcess, ReleaseError> {
        release(&self.fifo)?;
        Ok(self.running)
    }
}

fn process_names(spec: &ContainerSpec) -> ProcessNames {
    let process = spec.config.process().as_ref();
    ProcessNames {
        program: process
            .and_then(|process| process.args().as_ref()?.first().cloned())
            .unwrap_or_default(),
        directory: process
            .map(|process| process.cwd().display().to_string())
            .unwrap_or_default(),
    }
}

/// Returns a descriptor numbered 3 or higher, because 0 to 2 become the program's standard streams.
pub(crate) fn above_stdio(fd: OwnedFd) -> io::Result<OwnedFd> {
    if fd.as_raw_fd() > 2 {
        Ok(fd)
    } else {
        sys::fd::dup_above(fd.as_fd(), 3)
    }
}

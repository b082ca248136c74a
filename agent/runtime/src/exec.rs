//! Runs an additional process in a running container.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use nix::libc;
use oci_spec::runtime::{LinuxSeccomp, Process};
use sys::schedule::Cpus;

use crate::cgroup::Cgroup;
use crate::container::{self, Options, ProcessNames, RunningProcess, StartError, Stdio, UserNamespaceKind};

/// The container to enter.
#[derive(Clone, Copy, Debug)]
pub struct ExecTarget<'a> {
    /// The PID of the container's init process.
    pub pid: i32,
    /// A pidfd for the same process, which protects against PID reuse.
    pub pidfd: BorrowedFd<'a>,
}

/// Runs a child process in a container. The process joins all namespaces in one step, enters the cgroup, and applies `process`
/// and `seccomp`, which the caller takes from the container's configuration. If `stdio` is a terminal, it is created in the
/// container's devpts.
pub fn exec(
    target: ExecTarget<'_>,
    process: &Process,
    seccomp: Option<&LinuxSeccomp>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
) -> Result<RunningProcess, StartError> {
    let cgroup = cgroup.exec_cgroup(target.pid)?;
    exec_in_cgroup(target, process, seccomp, &cgroup, stdio, options)
}

/// Like `exec`, but enters exactly this cgroup, without a fallback.
pub fn exec_in_cgroup(
    target: ExecTarget<'_>,
    process: &Process,
    seccomp: Option<&LinuxSeccomp>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
) -> Result<RunningProcess, StartError> {
    let host = |action| {
        move |source| StartError::Host {
            action,
            path: None,
            source,
        }
    };
    let (kinds, user) =
        differing_namespaces(target.pid).map_err(host("inspect the container's namespaces"))?;
    if kinds & libc::CLONE_NEWNS == 0 && !options.shared_mounts {
        // Fail, because without the container's mount namespace the process would run in the caller's root file system.
        return Err(host("enter the container's mount namespace")(
            io::Error::from_raw_os_error(libc::ESRCH),
        ));
    }
    let home = if options.bare_environment || container::has_variable(process, "HOME") {
        None
    } else {
        let path = format!("/proc/{}/root", target.pid);
        let root = fs::File::open(path).map_err(host("open the container's root"))?;
        Some(container::home_directory(root.as_fd(), process.user().uid())?)
    };
    let within = UserNamespaceKind::detect(&target.pid.to_string(), user)
        .map_err(host("inspect the container's user namespace"))?;
    let mut plan = container::plan_process(process, seccomp, cgroup, stdio, options, within, home)?;
    plan.joins_user = user;
    plan.process.personality = options.personality;
    (plan.initial_cpus, plan.final_cpus) = match container::exec_cpus(process)? {
        // Do not inherit the caller's affinity, as in `container::plan`.
        (None, None) => (None, Some(Cpus::all())),
        told => told,
    };
    let pidfd = target
        .pidfd
        .try_clone_to_owned()
        .map_err(host("duplicate the container's pidfd"))?;
    if kinds != 0 {
        plan.joins.push((pidfd, kinds));
    }
    if options.shared_mounts {
        let root = fs::OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open(format!("/proc/{}/root", target.pid));
        plan.chroot = Some(root.map_err(host("open the container's root"))?.into());
    }
    let names = ProcessNames {
        program: options
            .program
            .or_else(|| Some(process.args().as_ref()?.first()?.as_str()))
            .unwrap_or_default()
            .to_owned(),
        directory: process.cwd().display().to_string(),
    };
    container::launch(plan, &names, &mut |_| Ok(()))
}

const CLONE_NEWTIME: i32 = 0x80;

/// Returns the `CLONE_NEW*` flags of the namespaces in which `pid` differs from the caller, and whether they include the user
/// namespace. setns(2) rejects joining the caller's own user namespace.
pub fn differing_namespaces(pid: i32) -> io::Result<(i32, bool)> {
    let mut kinds = 0;
    for (name, flag) in [
        ("user", libc::CLONE_NEWUSER),
        ("mnt", libc::CLONE_NEWNS),
        ("pid", libc::CLONE_NEWPID),
        ("net", libc::CLONE_NEWNET),
        ("ipc", libc::CLONE_NEWIPC),
        ("uts", libc::CLONE_NEWUTS),
        ("cgroup", libc::CLONE_NEWCGROUP),
        ("time", CLONE_NEWTIME),
    ] {
        let own = match fs::metadata(format!("/proc/self/ns/{name}")) {
            Ok(own) => own.ino(),
            // The kernel lacks this namespace type.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if fs::metadata(format!("/proc/{pid}/ns/{name}"))?.ino() != own {
            kinds |= flag;
        }
    }
    Ok((kinds, kinds & libc::CLONE_NEWUSER != 0))
}

impl<'a> ExecTarget<'a> {
    /// Returns the target for a running container.
    pub fn new(running: &'a RunningProcess) -> ExecTarget<'a> {
        ExecTarget {
            pid: running.pid,
            pidfd: running.pidfd.as_fd(),
        }
    }
}

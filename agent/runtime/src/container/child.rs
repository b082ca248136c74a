//! The code that runs between clone and exec. It must not allocate or take a lock: the parent prepares all strings and tables,
//! and the child reports a failure as a record. The kernel dictates the order, and each step documents the reason for its
//! position.

mod ids;
mod mounts;
mod target;

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use sys::mount::AttributeChange;
use sys::path::Resolve;
use sys::process::CloneArgs;
use sys::{cred, fd, mount, path, process, socket};

use ids::{become_root, wait_for_id_maps};
use mounts::{make_readonly, mask_paths};
use target::create_target;

use super::plan_types::{Plan, RootPlan};
use super::process_setup::exec_program;
use super::status_record::{StatusRecord, Step, StepFailure, in_step};
use super::streams::open_terminal;

/// The intermediate child. It runs the steps that need host privileges, then joins the namespaces.
pub(crate) fn run_intermediate(plan: &Plan, status: BorrowedFd<'_>) -> i32 {
    let result = run_privileged_steps(plan).and_then(|()| {
        // Open the file while this process has host privileges and still owns it: the kernel checks the opener's credentials.
        let offsets = match &plan.time_offsets {
            Some(_) => Some(in_step(
                Step::TimeNamespace,
                0,
                path::open(
                    plan.proc.as_fd(),
                    c"self/timens_offsets",
                    O_WRONLY,
                    0,
                    Resolve::Unrestricted,
                ),
            )?),
            None => None,
        };
        // CVE-2016-9962: forbid ptrace and access to open files before this process becomes visible in the namespaces.
        in_step(Step::JoinNamespace, 0, process::set_dumpable(false))?;
        for (index, (namespace, kind)) in plan.joins.iter().enumerate() {
            in_step(
                Step::JoinNamespace,
                index,
                process::setns(namespace.as_fd(), *kind),
            )?;
        }
        if let Some(root) = &plan.chroot {
            // Joining a mount namespace has changed the root directory to the namespace's root.
            in_step(Step::JoinNamespace, 100, path::fchdir(root.as_fd()))?;
            in_step(Step::JoinNamespace, 101, path::chroot_to_cwd())?;
        }
        if plan.joins_user {
            become_root(plan)?;
        }
        if let (Some(offsets), Some(text)) = (offsets, &plan.time_offsets) {
            // The time namespace applies only to children. Create it after joining, so that the container's user namespace owns
            // it.
            in_step(Step::TimeNamespace, 1, process::unshare(CLONE_NEWTIME))?;
            if !text.is_empty() {
                in_step(
                    Step::TimeNamespace,
                    2,
                    fd::write(offsets.as_fd(), text.to_bytes()),
                )?;
            }
        }
        // CLONE_PARENT makes the container a child of the runtime. It inherits this process's exit signal, so pass 0.
        let args = CloneArgs {
            flags: plan.clone_flags | CLONE_PARENT,
            exit_signal: 0,
            cgroup: None,
        };
        let pid = in_step(
            Step::Clone,
            0,
            process::spawn(args, || run_container_process(plan, status)),
        )?;
        in_step(Step::Ready, 0, StatusRecord::Pid(pid).send(status))
    });
    report_result(result, status)
}

/// Runs the container's process when no intermediate child is needed.
pub(crate) fn run_without_intermediate(plan: &Plan, status: BorrowedFd<'_>) -> i32 {
    let begun = run_privileged_steps(plan).and_then(|()| match &plan.ids {
        Some(_) => wait_for_id_maps(plan, status)
            .and_then(|()| in_step(Step::Clone, 1, process::unshare(plan.unshare))),
        None => Ok(()),
    });
    match begun {
        Ok(()) => run_container_process(plan, status),
        Err(failure) => report_result(Err(failure), status),
    }
}

/// The libc crate lacks this constant for this target.
const CLONE_NEWTIME: i32 = 0x80;
const CLONE_PARENT: u64 = nix::libc::CLONE_PARENT as u64;

fn report_result(result: Result<(), StepFailure>, status: BorrowedFd<'_>) -> i32 {
    match result {
        Ok(()) => 0,
        Err(failure) => {
            if StatusRecord::Failed(failure).send(status).is_err() {
                // The parent has exited or no longer reads (the container was created earlier), so only the log can report the
                // failure.
                fd::write_stderr(b"bulkhead-runtime: failed to start the process\n");
            }
            127
        }
    }
}

/// Runs the steps that need host privileges.
fn run_privileged_steps(plan: &Plan) -> Result<(), StepFailure> {
    if let Some(cpus) = &plan.initial_cpus {
        in_step(Step::Affinity, 0, cpus.apply())?;
    }
    // Enter the cgroup first, so that all work is charged to the container. Writing "0" moves the writing thread, and the kernel takes no
    // lock for that (Linux 5.5 and later).
    for (index, tasks) in plan.cgroup_fds.tasks.iter().enumerate() {
        in_step(Step::EnterCgroup, index, fd::write(tasks.as_fd(), b"0"))?;
    }
    if let Some(cpus) = &plan.final_cpus {
        // Must follow entering the cgroup, whose cpuset overwrites the affinity.
        in_step(Step::Affinity, 1, cpus.apply())?;
    }
    if let Some(value) = &plan.oom_score_adj {
        in_step(
            Step::OomScore,
            0,
            write_file(plan.proc.as_fd(), c"self/oom_score_adj", value.to_bytes()),
        )?;
    }
    for (index, limit) in plan.raised_rlimits.iter().enumerate() {
        in_step(Step::RaiseLimit, index, cred::setrlimit(*limit))?;
    }
    if plan.inside_user_namespace {
        become_root(plan)?;
    }
    Ok(())
}

pub(super) fn write_file(dir: BorrowedFd<'_>, name: &CStr, value: &[u8]) -> io::Result<()> {
    let file = path::open(dir, name, O_WRONLY, 0, Resolve::Unrestricted)?;
    fd::write(file.as_fd(), value).map(drop)
}

const O_WRONLY: i32 = nix::libc::O_WRONLY;

/// The container's process.
fn run_container_process(plan: &Plan, status: BorrowedFd<'_>) -> i32 {
    report_result(set_up_and_exec(plan, status), status)
}

fn set_up_and_exec(plan: &Plan, status: BorrowedFd<'_>) -> Result<(), StepFailure> {
    in_step(Step::Signals, 0, process::reset_signals())?;
    // Clear the inherited umask, so that the files created below get exactly the requested modes.
    path::umask(0);
    if plan.cgroup_namespace {
        // Must follow entering the cgroups; otherwise /proc/self/cgroup permanently shows paths outside the namespace.
        in_step(
            Step::CgroupNamespace,
            0,
            process::unshare(nix::libc::CLONE_NEWCGROUP),
        )?;
    }
    if plan.process.new_keyring {
        join_keyring(plan)?;
    }
    // Start a new session, so that the container cannot inject input into the caller's terminal (TIOCSTI).
    in_step(Step::Stdio, 0, process::setsid())?;
    let terminal = match &plan.root {
        Some(root) => enter_root(root, plan, status)?,
        None => open_terminal(&plan.process.stdio, None)?,
    };
    exec_program(plan, terminal, status)
}

/// Joins a new session keyring that has the process's SELinux label. The `keycreate` attribute labels all keys that are created afterwards,
/// so it is cleared again here: the program must start without a key label.
fn join_keyring(plan: &Plan) -> Result<(), StepFailure> {
    const KEYCREATE: &CStr = c"thread-self/attr/keycreate";
    let Some(label) = &plan.process.key_label else {
        return in_step(Step::Keyring, 0, cred::join_new_session_keyring());
    };
    // Like all labels, this uses the host's verified procfs. This is the first use of the label, so an invalid label fails here.
    in_step(
        Step::Label,
        0,
        write_file(plan.proc.as_fd(), KEYCREATE, label.to_bytes()),
    )?;
    in_step(Step::Keyring, 0, cred::join_new_session_keyring())?;
    // An empty line clears the label.
    in_step(Step::Keyring, 0, write_file(plan.proc.as_fd(), KEYCREATE, b"\n"))
}

/// Sets up the container's root file system and enters it. Returns the terminal's slave.
fn enter_root(
    plan: &RootPlan,
    full_plan: &Plan,
    status: BorrowedFd<'_>,
) -> Result<Option<OwnedFd>, StepFailure> {
    if !plan.shares_mount_namespace {
        // Must precede the first mount, so that no mount propagates to the host. With MS_SLAVE, the host's unmounts still
        // arrive.
        in_step(
            Step::Propagation,
            0,
            mount::mount(None, c"/", None, MS_REC | plan.propagation, None),
        )?;
    }
    if plan.loopback {
        in_step(Step::Loopback, 0, socket::loopback_up())?;
    }
    if let Some(name) = &plan.hostname {
        in_step(Step::Hostname, 0, cred::sethostname(name))?;
    }
    if let Some(name) = &plan.domainname {
        in_step(Step::Hostname, 1, cred::setdomainname(name))?;
    }
    in_step(
        Step::AttachRoot,
        0,
        mount::attach_at(plan.root.as_fd(), &plan.staging_path),
    )?;
    let root = plan.root.as_fd();
    for target in &plan.writable {
        // Separate mounts stay writable when the root becomes read-only below. They come first, because other mounts may be
        // inside.
        let place = in_step(Step::ReadonlyRoot, 1, create_target(root, target, true))?;
        // A symlink may point to the root itself. That would create a writable copy of the whole root, reachable through `..`.
        let (there, top) = (path::stat(place.as_fd()), path::stat(root));
        let (there, top) = (
            in_step(Step::ReadonlyRoot, 4, there)?,
            in_step(Step::ReadonlyRoot, 4, top)?,
        );
        if (there.device, there.inode) == (top.device, top.inode) {
            continue;
        }
        let itself = in_step(
            Step::ReadonlyRoot,
            2,
            mount::clone_tree(place.as_fd(), c"", false),
        )?;
        in_step(
            Step::ReadonlyRoot,
            3,
            mount::attach(itself.as_fd(), place.as_fd()),
        )?;
    }
    mounts::mount_all(root, full_plan.proc.as_fd(), &plan.mounts)?;
    let terminal = open_terminal(&full_plan.process.stdio, Some(root))?;
    // As in runc and crun, the image need not contain the working directory. If creation fails, chdir reports the error.
    drop(create_target(root, &plan.working_directory, true));
    // Mask with the host's /dev/null and a new empty tmpfs, never with a file from the image (CVE-2025-31133).
    mask_paths(root, &plan.masked)?;
    for (index, target) in plan.readonly.iter().enumerate() {
        make_readonly(root, target, index)?;
    }
    if plan.hooks {
        in_step(Step::Hooks, 0, StatusRecord::Hooks.send(status))?;
        let mut answer = [0];
        if in_step(Step::Hooks, 1, fd::read(status, &mut answer))? == 0 {
            return in_step(
                Step::Hooks,
                2,
                Err(io::Error::from_raw_os_error(nix::libc::ECANCELED)),
            );
        }
    }
    // Must follow the hooks: an interface's sysctls (net.ipv4.conf.eth0.rp_filter) exist only after a hook adds the interface.
    for (index, (name, value)) in plan.sysctls.iter().enumerate() {
        // Use the host's verified procfs, not the container's (CVE-2025-52881). Namespaced sysctls still apply to the container.
        in_step(
            Step::Sysctl,
            index,
            write_file(full_plan.proc.as_fd(), name, value.to_bytes()),
        )?;
    }
    // proc and sysfs must be mounted by now: the kernel compares new mounts with the host's, which the pivot detaches.
    in_step(Step::Pivot, 0, path::fchdir(root))?;
    if plan.shares_mount_namespace {
        in_step(Step::Pivot, 4, path::chroot_to_cwd())?;
    } else {
        in_step(Step::Pivot, 1, mount::pivot_root_to_cwd())?;
        in_step(Step::Pivot, 2, mount::detach(c"."))?;
    }
    in_step(Step::Pivot, 3, path::chdir(c"/"))?;
    if plan.readonly_root {
        let change = AttributeChange {
            set: mount::MOUNT_ATTR_RDONLY,
            ..AttributeChange::default()
        };
        in_step(Step::ReadonlyRoot, 0, mount::set_attributes(root, change, false))?;
    }
    if let Some((propagation, recursive)) = plan.root_propagation {
        // Must follow pivot_root, which rejects a shared root.
        let change = AttributeChange {
            propagation,
            ..AttributeChange::default()
        };
        in_step(
            Step::RootPropagation,
            0,
            mount::set_attributes(root, change, recursive),
        )?;
    }
    Ok(terminal)
}

const MS_REC: u64 = nix::libc::MS_REC;

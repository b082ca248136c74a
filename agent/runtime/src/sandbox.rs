//! A pod's shared resources: a user namespace that owns the pod's network, IPC and UTS namespaces, an optional shared PID
//! namespace, and the pod's cgroup. Descriptors keep the namespaces alive. The only process is the minimal init that a shared PID
//! namespace requires.

mod namespaces;
mod sysctl;
mod users;
mod warm;

use std::cell::RefCell;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use nix::libc;
use sys::mount::FsContext;
use sys::process::CloneArgs;
use sys::{cred, fd, mount, path, process, socket};

use crate::cgroup::{Cgroup, CgroupError, Layout, PrecreatedCgroup};
use crate::spec::{IdRange, NamespaceMode, PidNamespaceMode, SandboxSpec};
use namespaces::{Namespaces, PendingNamespaces};
pub(crate) use sysctl::{sysctl_namespace, sysctl_path};
pub(crate) use users::{IdMaps, create_user_namespace, root_host_ids};
pub(crate) use warm::WarmNamespaces;

/// An error from creating a sandbox. The failed creation leaves no resources behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SandboxError {
    /// An operation on the pod's cgroup failed.
    #[error("failed to set up the pod's cgroup")]
    Cgroup(#[from] CgroupError),
    /// The combination of settings is not supported.
    #[error("{reason}")]
    Unsupported {
        /// The reason.
        reason: &'static str,
    },
    /// A name contains a NUL byte, or a sysctl does not belong to the pod's own namespaces.
    #[error("invalid {what}: {value:?}")]
    Invalid {
        /// The invalid field.
        what: &'static str,
        /// The invalid value.
        value: String,
    },
    /// A system call failed.
    #[error("failed to {action}")]
    Step {
        /// The failed operation.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The kernel rejected a sysctl.
    #[error("failed to set sysctl {name}")]
    Sysctl {
        /// The dotted name of the sysctl.
        name: String,
        /// The OS error.
        source: io::Error,
    },
}

fn step_error(action: &'static str) -> impl FnOnce(io::Error) -> SandboxError {
    move |source| SandboxError::Step { action, source }
}

/// How long `destroy` waits for the last processes of a pod.
pub const DESTROY_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod's shared namespaces and cgroup.
#[derive(Debug)]
pub struct Sandbox {
    users: Option<IdRange>,
    namespaces: Namespaces,
    pid: Option<OwnedFd>,
    /// The init process of the shared PID namespace.
    init: Option<(i32, OwnedFd)>,
    cgroup: Cgroup,
    /// A pre-created /dev.
    dev: RefCell<Option<OwnedFd>>,
}

impl Sandbox {
    /// Creates the sandbox.
    pub fn create(spec: &SandboxSpec, layout: &Layout) -> Result<Sandbox, SandboxError> {
        validate(spec)?;
        // Creating the namespaces and the cgroups takes about equally long, so they are created concurrently.
        let pending = PendingNamespaces::start(spec)?;
        let cgroup = Cgroup::create_or_claim(layout, &spec.cgroup, Some(PrecreatedCgroup::Pod));
        let namespaces = pending.map_or(Ok(Namespaces::default()), PendingNamespaces::finish);
        Self::finish(spec, namespaces, cgroup?)
    }

    /// Creates the sandbox from pre-created namespaces.
    pub(crate) fn from_warm(
        mut warm: WarmNamespaces,
        spec: &SandboxSpec,
        layout: &Layout,
    ) -> Result<Sandbox, SandboxError> {
        validate(spec)?;
        let dev = RefCell::new(warm.dev.take());
        let cgroup = Cgroup::create_or_claim(layout, &spec.cgroup, Some(PrecreatedCgroup::Pod))?;
        Self::finish(spec, warm.assign_to(spec), cgroup).map(|sandbox| Sandbox { dev, ..sandbox })
    }

    /// Takes the pre-created /dev. The first container either uses or drops it.
    pub(crate) fn take_dev(&self) -> Option<OwnedFd> {
        self.dev.take()
    }

    fn finish(
        spec: &SandboxSpec,
        namespaces: Result<Namespaces, SandboxError>,
        cgroup: Cgroup,
    ) -> Result<Sandbox, SandboxError> {
        match namespaces.and_then(|namespaces| Self::build(spec, namespaces, cgroup.clone())) {
            Ok(sandbox) => Ok(sandbox),
            Err(error) => {
                cgroup.remove(DESTROY_TIMEOUT)?;
                Err(error)
            }
        }
    }

    fn build(spec: &SandboxSpec, namespaces: Namespaces, cgroup: Cgroup) -> Result<Sandbox, SandboxError> {
        let mut sandbox = Sandbox {
            users: spec.users,
            namespaces,
            pid: None,
            init: None,
            dev: RefCell::default(),
            cgroup,
        };
        sysctl::apply_remaining(&sandbox, spec)?;
        if spec.pid == PidNamespaceMode::Pod
            && let Err(error) = sandbox.start_init()
        {
            sandbox.kill_init()?;
            return Err(error);
        }
        Ok(sandbox)
    }

    /// Starts the init process of a shared PID namespace. It reaps orphans and has an empty root and no privileges.
    fn start_init(&mut self) -> Result<(), SandboxError> {
        // Use a leaf cgroup, because v2 allows no process in a cgroup whose children have limits.
        let leaf = self.cgroup.child("sandbox")?;
        let leaf = Cgroup::create(
            leaf.layout(),
            &crate::spec::CgroupSpec {
                path: leaf.path(),
                resources: Default::default(),
            },
        )?;
        let entry = leaf.open_entry_fds()?;
        let (ours, theirs) = socket::seqpacket_pair().map_err(step_error("create a socket pair"))?;
        let user = self.user();
        let highest = (0..64)
            .take_while(|bit| cred::has_bounding(*bit).is_ok())
            .last()
            .unwrap_or(0);
        let init = || {
            let ready = pivot_to_empty_root()
                .and_then(|()| drop_privileges(highest))
                .and_then(|()| process::reset_signals());
            // wait(2): with SIGCHLD ignored, children leave no zombies. That includes the orphans that init adopts.
            let ready = ready.and_then(|()| process::ignore_sigchld());
            let failed = ready.is_err();
            if send_status(theirs.as_fd(), ready).is_err() || failed || fd::close_from(0).is_err() {
                return 127;
            }
            loop {
                process::pause();
            }
        };
        let body = || {
            fd::close_inherited(ours.as_fd());
            let entered = entry
                .tasks
                .iter()
                .try_for_each(|tasks| fd::write(tasks.as_fd(), b"0").map(drop));
            let made = entered
                .and_then(|()| process::set_dumpable(false))
                .and_then(|()| join_user_namespace(user))
                .and_then(|()| {
                    let flags = (libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_PARENT) as u64;
                    process::spawn(
                        CloneArgs {
                            flags,
                            exit_signal: 0,
                            cgroup: None,
                        },
                        init,
                    )
                });
            match made {
                Ok(pid) => i32::from(socket::send(theirs.as_fd(), &pid.to_le_bytes()).is_err()),
                Err(error) => i32::from(send_status(theirs.as_fd(), Err(error)).is_err()),
            }
        };
        let args = CloneArgs {
            flags: 0,
            exit_signal: libc::SIGCHLD,
            cgroup: entry.unified.as_ref().map(AsFd::as_fd),
        };
        let helper = process::spawn(args, body).map_err(step_error("start a helper process"))?;
        drop(theirs);
        // Two messages arrive in either order: the PID from the helper, and the status from init.
        let mut pid = None;
        let mut ready = false;
        let mut failure = None;
        while failure.is_none() && (pid.is_none() || !ready) {
            let mut message = [0; 8];
            match fd::read(ours.as_fd(), &mut message).map_err(step_error("start the pod's init"))? {
                4 => {
                    pid = Some(i32::from_le_bytes([
                        message[0], message[1], message[2], message[3],
                    ]))
                }
                8 => match decode_errno(message) {
                    0 => ready = true,
                    errno => failure = Some(io::Error::from_raw_os_error(errno)),
                },
                _ => failure = Some(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        process::wait_pid(helper).map_err(step_error("wait for a helper process"))?;
        if let Some(pid) = pid {
            self.init = Some((
                pid,
                process::pidfd_open(pid).map_err(step_error("open a pidfd for the pod's init"))?,
            ));
        }
        match (failure, pid) {
            (None, Some(pid)) => {
                self.pid = Some(open_namespace(pid, "pid").map_err(step_error("open the pod's namespaces"))?);
                Ok(())
            }
            (failure, _) => {
                let source = failure.unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into());
                Err(SandboxError::Step {
                    action: "start the pod's init",
                    source,
                })
            }
        }
    }

    fn kill_init(&mut self) -> Result<(), SandboxError> {
        self.pid = None;
        let Some((_, pidfd)) = self.init.take() else {
            return Ok(());
        };
        match process::pidfd_send_signal(pidfd.as_fd(), libc::SIGKILL) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
            result => result.map_err(step_error("kill the pod's init"))?,
        }
        match process::wait(pidfd.as_fd()) {
            // ECHILD: the caller reaps all of its children and has already reaped this one.
            Err(error) if error.raw_os_error() == Some(libc::ECHILD) => Ok(()),
            result => result.map(drop).map_err(step_error("kill the pod's init")),
        }
    }

    /// Returns the host ID range of the user namespace.
    pub fn users(&self) -> Option<IdRange> {
        self.users
    }

    /// Returns the pod's user namespace.
    pub fn user(&self) -> Option<BorrowedFd<'_>> {
        self.namespaces.user.as_ref().map(AsFd::as_fd)
    }

    /// Returns the pod's network namespace.
    pub fn net(&self) -> Option<BorrowedFd<'_>> {
        self.namespaces.net.as_ref().map(AsFd::as_fd)
    }

    /// Returns the pod's IPC namespace.
    pub fn ipc(&self) -> Option<BorrowedFd<'_>> {
        self.namespaces.ipc.as_ref().map(AsFd::as_fd)
    }

    /// Returns the pod's UTS namespace.
    pub fn uts(&self) -> Option<BorrowedFd<'_>> {
        self.namespaces.uts.as_ref().map(AsFd::as_fd)
    }

    /// Returns the pod's shared PID namespace.
    pub fn pid(&self) -> Option<BorrowedFd<'_>> {
        self.pid.as_ref().map(AsFd::as_fd)
    }

    /// The pod's cgroup.
    pub fn cgroup(&self) -> &Cgroup {
        &self.cgroup
    }

    /// Kills the pod's remaining processes, releases its namespaces and removes its cgroup. Continues after a failure and returns
    /// the first error.
    pub fn destroy(mut self) -> Result<(), SandboxError> {
        let killed = self.cgroup.kill();
        let ended = self.kill_init();
        let removed = self.cgroup.remove(DESTROY_TIMEOUT);
        killed?;
        ended?;
        Ok(removed?)
    }
}

/// Rejects settings that the kernel cannot provide.
fn validate(spec: &SandboxSpec) -> Result<(), SandboxError> {
    let host = spec.network == NamespaceMode::Host
        || spec.ipc == NamespaceMode::Host
        || spec.pid == PidNamespaceMode::Host;
    if spec.users.is_some() && host {
        return Err(SandboxError::Unsupported {
            reason: "a pod with a user namespace of its own cannot use the host's network, IPC or PID namespace",
        });
    }
    if let Some(range) = spec.users
        && (range.count == 0 || range.start == 0 || range.start.checked_add(range.count).is_none())
    {
        return Err(SandboxError::Unsupported {
            reason: "the range of user ids is empty, overflows or begins at root",
        });
    }
    for name in spec.sysctls.keys() {
        let namespaced = sysctl_namespace(name);
        let own = match namespaced {
            Some(libc::CLONE_NEWNET) => spec.network == NamespaceMode::Pod,
            Some(libc::CLONE_NEWIPC) => spec.ipc == NamespaceMode::Pod,
            _ => false,
        };
        if !own {
            return Err(SandboxError::Invalid {
                what: "sysctl",
                value: name.clone(),
            });
        }
    }
    Ok(())
}

fn c_string(what: &'static str, value: &str) -> Result<CString, SandboxError> {
    CString::new(value).map_err(|_| SandboxError::Invalid {
        what,
        value: value.to_owned(),
    })
}

/// Encodes a helper's message: an errno (0 for success) and an index.
fn encode_status(errno: i32, index: u32) -> [u8; 8] {
    let mut bytes = [0; 8];
    bytes[..4].copy_from_slice(&errno.to_le_bytes());
    bytes[4..].copy_from_slice(&index.to_le_bytes());
    bytes
}

fn decode_errno(message: [u8; 8]) -> i32 {
    i32::from_le_bytes([message[0], message[1], message[2], message[3]])
}

fn send_status(socket: BorrowedFd<'_>, result: io::Result<()>) -> io::Result<()> {
    let errno = result
        .err()
        .map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
    socket::send(socket, &encode_status(errno, 0))
}

fn join_user_namespace(user: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let Some(user) = user else { return Ok(()) };
    process::setns(user, libc::CLONE_NEWUSER)?;
    become_root()
}

fn become_root() -> io::Result<()> {
    cred::setgroups(&[])?;
    cred::setgid(0)?;
    cred::setuid(0)
}

/// Switches to an empty root, so that the pod's init cannot reach the host's file system.
fn pivot_to_empty_root() -> io::Result<()> {
    mount::mount(None, c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
    let attributes = mount::MOUNT_ATTR_RDONLY
        | mount::MOUNT_ATTR_NOSUID
        | mount::MOUNT_ATTR_NODEV
        | mount::MOUNT_ATTR_NOEXEC;
    let root = FsContext::open(c"tmpfs")?.mount(attributes)?;
    mount::attach_at(root.as_fd(), crate::container::STAGING_MOUNT_POINT)?;
    path::fchdir(root.as_fd())?;
    mount::pivot_root_to_cwd()?;
    mount::detach(c".")?;
    path::chdir(c"/")
}

fn drop_privileges(highest: u32) -> io::Result<()> {
    process::set_name(c"pod-init")?;
    process::setsid()?;
    for capability in 0..=highest {
        cred::drop_bounding(capability)?;
    }
    cred::capset(cred::CapSets::default())?;
    process::set_no_new_privs()
}

fn open_namespace(pid: i32, name: &str) -> io::Result<OwnedFd> {
    Ok(fs::File::open(format!("/proc/{pid}/ns/{name}"))?.into())
}

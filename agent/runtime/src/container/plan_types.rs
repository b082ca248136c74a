//! The plan that the child executes. The parent builds all of it, so that the child need not allocate.

use std::ffi::CString;
use std::os::fd::OwnedFd;

use sys::cred::{CapSets, Rlimit};
use sys::mount::AttributeChange;
use sys::path::Resolve;
use sys::process::CStrings;
use sys::schedule::{Cpus, MemoryPolicy, Scheduler};
use sys::tty;

use super::net_devices::Interface;
use super::seccomp_agent::SeccompAgent;
use crate::cgroup::EntryFds;
use crate::sandbox::IdMaps;
use crate::seccomp::ReportingFilter;

/// A path in the container's root, split into components so that missing ones can be created.
#[derive(Debug)]
pub(crate) struct Target {
    /// The path up to each component: `a`, `a/b` and `a/b/c` for `a/b/c`.
    pub(crate) prefixes: Vec<CString>,
    /// The components: `a`, `b` and `c` for `a/b/c`.
    pub(crate) names: Vec<CString>,
    /// How symlinks in the path are resolved.
    pub(crate) resolve: Resolve,
    /// The required file system magic number, for paths below /proc.
    pub(crate) magic: Option<i64>,
}

/// The kind of mount.
#[derive(Debug)]
pub(crate) enum MountKind {
    /// A detached tree that the parent created.
    Tree {
        tree: OwnedFd,
        directory: bool,
        /// Set MS_UNBINDABLE, recursively if true. This happens last, because an unbindable mount cannot be cloned.
        unbindable: Option<bool>,
        /// Attach a fresh clone of the tree. This is set if the child creates an earlier mount of the configuration: mountinfo lists mounts
        /// by creation time, so the parent's tree would appear too early.
        again: bool,
    },
    /// A file system that must be created inside the container's namespaces.
    New {
        fstype: CString,
        options: Vec<(CString, Option<CString>)>,
        attributes: u64,
        propagation: u64,
        /// SELinux label of the root directory, for cases where a mount option cannot set it.
        label: Option<CString>,
    },
    /// Like `New`, but directly inside the last `New` mount. That mount contains no image files, so mounting by path is safe. One
    /// mount(2) takes half the time of the eight descriptor-based calls.
    Nested {
        fstype: CString,
        options: CString,
        /// `MS_*`.
        flags: u64,
    },
    /// An overlay, whose layer list is too long for the new mount API.
    Overlay {
        source: Option<CString>,
        options: CString,
        attributes: u64,
        propagation: u64,
    },
    /// A change to the attributes of an existing mount.
    Change {
        change: AttributeChange,
        recursive: bool,
    },
}

/// One mount.
#[derive(Debug)]
pub(crate) struct MountPlan {
    pub(crate) target: Target,
    pub(crate) kind: MountKind,
}

/// The container's root file system, mounts and other namespace settings.
#[derive(Debug)]
pub(crate) struct RootPlan {
    /// A detached mount tree.
    pub(crate) root: OwnedFd,
    /// The overlay's layer trees, which are no longer needed. Closing the last descriptor of a tree waits for all CPUs (Linux,
    /// fs/namespace.c, `dissolve_on_fput`) and takes at least 0.15 ms, so the parent closes them while the child sets up.
    pub(crate) layers: Vec<OwnedFd>,
    /// The container has no mount namespace of its own. Its root stays attached and is entered with chroot.
    pub(crate) shares_mount_namespace: bool,
    /// An existing host directory on which the root is attached, in the container's mount namespace, until the pivot.
    pub(crate) staging_path: CString,
    /// Directories that stay writable when the root is read-only.
    pub(crate) writable: Vec<Target>,
    pub(crate) mounts: Vec<MountPlan>,
    /// The working directory, which is created if the image lacks it.
    pub(crate) working_directory: Target,
    pub(crate) masked: Vec<Target>,
    pub(crate) readonly: Vec<Target>,
    pub(crate) readonly_root: bool,
    pub(crate) propagation: u64,
    /// The root's final `MS_*` propagation type, and whether it is recursive. `None` leaves it unchanged.
    pub(crate) root_propagation: Option<(u64, bool)>,
    pub(crate) loopback: bool,
    pub(crate) hostname: Option<CString>,
    pub(crate) domainname: Option<CString>,
    /// The sysctls to write, as pairs of a path below /proc and a value.
    pub(crate) sysctls: Vec<(CString, CString)>,
    pub(crate) hooks: bool,
}

/// Standard streams.
#[derive(Debug)]
pub(crate) enum StdioPlan {
    Fds([OwnedFd; 3]),
    Terminal {
        socket: OwnedFd,
        size: Option<tty::Size>,
        bare_newlines: bool,
    },
}

/// The settings of the process.
#[derive(Debug)]
pub(crate) struct ProcessPlan {
    pub(crate) candidates: Vec<CString>,
    /// The executable, if it is not a file in the container.
    pub(crate) file: Option<OwnedFd>,
    pub(crate) arguments: CStrings,
    pub(crate) environment: CStrings,
    pub(crate) working_directory: CString,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// `None` keeps the caller's groups, either by request or because a rootless user namespace denies setgroups.
    pub(crate) groups: Option<Vec<u32>>,
    pub(crate) umask: u32,
    pub(crate) limits: Vec<Rlimit>,
    pub personality: Option<u64>,
    pub(crate) scheduler: Option<Scheduler>,
    /// The I/O scheduling class and the priority level within it.
    pub(crate) io_priority: Option<(u16, u16)>,
    pub(crate) memory_policy: Option<MemoryPolicy>,
    /// Capabilities to drop from the bounding set.
    pub(crate) dropped_bounding: Vec<u32>,
    pub(crate) capabilities: CapSets,
    pub(crate) ambient: Vec<u32>,
    pub(crate) no_new_privs: bool,
    /// Send SIGKILL to the process when the caller of `start` dies.
    pub(crate) die_with_parent: bool,
    pub(crate) seccomp: Option<(Vec<sys::seccomp::Instruction>, u32)>,
    /// The filter uses notifications, so its listener is sent to the parent.
    pub(crate) listener: bool,
    /// Loaded instead of `seccomp` if the kernel grants a listener, which is sent to the parent.
    pub(crate) reporting_filter: Option<ReportingFilter>,
    /// Pairs of a file below /proc/thread-self and a value, which set the labels of the next exec.
    pub(crate) labels: Vec<(CString, CString)>,
    pub(crate) stdio: StdioPlan,
    pub(crate) preserve_fds: u32,
    pub(crate) new_keyring: bool,
    /// SELinux label of the new keyring.
    pub(crate) key_label: Option<CString>,
    /// Becomes readable when the process may exec. With `None`, it execs immediately.
    pub(crate) release: Option<OwnedFd>,
}

/// The complete plan for a container or an exec process.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) cgroup_fds: EntryFds,
    /// The host's procfs, verified.
    pub(crate) proc: OwnedFd,
    pub(crate) oom_score_adj: Option<CString>,
    pub(crate) raised_rlimits: Vec<Rlimit>,
    /// CPU affinity of an exec process before and after it enters the cgroup.
    pub(crate) initial_cpus: Option<Cpus>,
    pub(crate) final_cpus: Option<Cpus>,
    /// Namespaces to join, with their `CLONE_NEW*` flags. The user namespace is last, because joining the others needs privileges
    /// on the host or in their owning user namespace.
    pub(crate) joins: Vec<(OwnedFd, i32)>,
    /// Used by the parent: the recipient of the seccomp listener.
    pub(crate) seccomp_agent: Option<SeccompAgent>,
    /// Used by the parent: the interfaces to move into the network namespace before the hooks run.
    pub(crate) interfaces: Vec<Interface>,
    /// `joins` includes a user namespace, so the child must switch to mapped IDs.
    pub(crate) joins_user: bool,
    /// The caller is already in the container's user namespace, with any ID.
    pub(crate) inside_user_namespace: bool,
    /// ID maps of the new user namespace. The parent writes them while the child waits.
    pub(crate) ids: Option<IdMaps>,
    /// `CLONE_NEW*` flags to unshare after the IDs are mapped. If these namespaces were created together with the user namespace,
    /// their message queues and interfaces would have an unmapped owner.
    pub(crate) unshare: i32,
    /// `CLONE_NEW*` of the container's process.
    pub(crate) clone_flags: u64,
    /// Create a time namespace and write this to /proc/PID/timens_offsets.
    pub(crate) time_offsets: Option<CString>,
    pub(crate) cgroup_namespace: bool,
    pub(crate) root: Option<RootPlan>,
    /// For an exec process: the container's root, if it differs from the root of the joined mount namespace.
    pub(crate) chroot: Option<OwnedFd>,
    pub(crate) process: ProcessPlan,
}

impl Plan {
    /// Whether an intermediate child must join namespaces and then spawn the container's process as its sibling. A user namespace
    /// must be joined before other namespaces are created, and joining a PID namespace applies only to children.
    pub(crate) fn needs_intermediate_child(&self) -> bool {
        // Clock offsets must be set before the first process enters the time namespace.
        !self.joins.is_empty() || self.time_offsets.is_some() || self.chroot.is_some()
    }
}

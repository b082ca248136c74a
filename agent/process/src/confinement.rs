//! Restricts the calling process to declared files, capabilities and system calls.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use sys::cred::{self, CapSets};
use sys::mount::{self, AttributeChange, FsContext};
use sys::path::Resolve;

use crate::syscalls::{self, Rule};

/// A bit mask of capabilities(7).
pub type Capabilities = u64;

/// Everything that a helper may use.
pub struct Confinement<'a> {
    /// The uid and gid. Neither Debian nor systemd assigns 65520 to 65533 ("Users, Groups, UIDs and GIDs on systemd Systems").
    pub user: u32,
    /// The effective, permitted and bounding set. Only uid 0 can have any.
    pub capabilities: Capabilities,
    /// The content of the root directory, which is otherwise empty and read-only.
    pub mounts: &'a [Mount<'a>],
    /// The system calls in addition to those for memory, threads, time and open descriptors.
    pub syscalls: &'a [&'a [Rule]],
    /// `None` keeps the agent's protection from the OOM killer.
    pub oom_score_adj: Option<i16>,
}

/// A file or directory of the node that a helper sees.
pub struct Mount<'a> {
    source: &'a Path,
    target: &'a Path,
    access: Access,
    is_canonical: bool,
}

/// The access to a mount. Devices and programs on it are never usable.
#[derive(Clone, Copy)]
pub enum Access {
    /// No capability allows a change.
    ReadOnly,
    /// The permissions of the files apply.
    ReadWrite,
}

/// A failure to confine the process, which must then exit.
#[derive(Debug, thiserror::Error)]
#[error("failed to confine the helper process: cannot {action}")]
pub struct ConfineError {
    action: String,
    source: io::Error,
}

impl Confinement<'_> {
    /// Confines the process irreversibly. It must have no open directory, because `..` would lead from there to all files of the node.
    pub fn enter(&self) -> Result<(), ConfineError> {
        // The steps affect only the calling thread and the threads that it starts later.
        require_single_thread().map_err(failed("restrict all threads"))?;
        if let Some(score) = self.oom_score_adj
            && let Err(cause) = fs::write("/proc/self/oom_score_adj", score.to_string())
        {
            tracing::warn!(%cause, "failed to reset oom_score_adj; the OOM killer will prefer pods to this helper process");
        }
        self.restrict_thread()
    }

    pub(crate) fn restrict_thread(&self) -> Result<(), ConfineError> {
        let mount_failed = |mount: &Mount| failed(format!("mount {}", mount.target.display()));
        // The sources are resolved in the node's root, and the targets in the new one.
        let clone = |mount: &Mount| mount.clone_source().map_err(mount_failed(mount));
        let trees = self.mounts.iter().map(clone).collect::<Result<Vec<_>, _>>()?;
        let root = enter_empty_root().map_err(failed("change the root directory"))?;
        for (mount, tree) in self.mounts.iter().zip(trees) {
            mount.attach(&tree).map_err(mount_failed(mount))?;
        }
        mount::set_attributes(root.as_fd(), Access::ReadOnly.attributes(), false)
            .map_err(failed("make the root directory read-only"))?;
        self.drop_privileges().map_err(failed("drop privileges"))?;
        // The filter is last, because it denies the calls above.
        syscalls::load_filter(self.syscalls)
            .map_err(io::Error::other)
            .map_err(failed("load the seccomp filter"))
    }

    fn drop_privileges(&self) -> io::Result<()> {
        for capability in (0..u64::BITS).filter(|bit| self.capabilities & (1 << bit) == 0) {
            match cred::drop_bounding(capability) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => break, // beyond the kernel's last capability
                dropped => dropped?,
            }
        }
        cred::setgroups(&[])?;
        cred::setgid(self.user)?;
        cred::setuid(self.user)?;
        cred::capset(CapSets {
            effective: self.capabilities,
            permitted: self.capabilities,
            inheritable: 0, // also empties the ambient set
        })?;
        sys::process::set_no_new_privs()?;
        sys::process::set_dumpable(false) // the memory contains keys and tokens
    }
}

impl<'a> Mount<'a> {
    /// Shows the node's `source`, with the mounts below it, at the absolute path `target`.
    pub fn new(
        source: &'a (impl AsRef<Path> + ?Sized),
        target: &'a (impl AsRef<Path> + ?Sized),
        access: Access,
    ) -> Self {
        Self {
            source: source.as_ref(),
            target: target.as_ref(),
            access,
            is_canonical: false,
        }
    }

    /// Opens the source with [`open_canonical`], so that a new symbolic link cannot redirect the mount.
    pub fn canonical(mut self) -> Self {
        self.is_canonical = true;
        self
    }

    fn clone_source(&self) -> io::Result<OwnedFd> {
        let tree = if self.is_canonical {
            mount::clone_tree(open_canonical(self.source)?.as_fd(), c"", true)?
        } else {
            let source = CString::new(self.source.as_os_str().as_bytes())?;
            mount::clone_tree(sys::path::cwd(), &source, true)?
        };
        mount::set_attributes(tree.as_fd(), self.access.attributes(), true)?;
        Ok(tree)
    }

    fn attach(&self, tree: &OwnedFd) -> io::Result<()> {
        if sys::path::stat(tree.as_fd())?.is_dir() {
            fs::create_dir_all(self.target)?;
        } else {
            self.target.parent().map_or(Ok(()), fs::create_dir_all)?;
            File::create_new(self.target)?;
        }
        mount::attach(tree.as_fd(), File::open(self.target)?.as_fd())
    }
}

impl Access {
    fn attributes(self) -> AttributeChange {
        let access = match self {
            Self::ReadOnly => mount::MOUNT_ATTR_RDONLY,
            Self::ReadWrite => 0,
        };
        AttributeChange {
            set: access | mount::MOUNT_ATTR_NODEV | mount::MOUNT_ATTR_NOSUID | mount::MOUNT_ATTR_NOEXEC,
            clear: 0,
            propagation: libc::MS_PRIVATE,
        }
    }
}

/// Opens a directory. Fails with ELOOP if any component of its absolute path is a symbolic link.
pub fn open_canonical(directory: &Path) -> io::Result<File> {
    let (root, path) = (File::open("/")?, CString::new(directory.as_os_str().as_bytes())?);
    sys::path::open(root.as_fd(), &path, libc::O_DIRECTORY, 0, Resolve::NoLinks).map(File::from)
}

/// Enters a mount namespace that has only an empty tmpfs, and returns that mount.
fn enter_empty_root() -> io::Result<OwnedFd> {
    sys::process::unshare(libc::CLONE_NEWNS)?;
    // Otherwise the unmount below would propagate to the node.
    mount::mount(None, c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
    let tmpfs = FsContext::open(c"tmpfs")?;
    tmpfs.string(c"mode", c"755")?;
    let root = tmpfs.mount(0)?;
    mount::attach_at(root.as_fd(), c"/usr")?; // a temporary mount point that every node has
    sys::path::fchdir(root.as_fd())?;
    mount::pivot_root_to_cwd()?;
    mount::detach(c".")?;
    sys::path::chdir(c"/")?;
    Ok(root)
}

fn require_single_thread() -> io::Result<()> {
    match fs::read_dir("/proc/self/task")?.count() {
        1 => Ok(()),
        count => Err(io::Error::other(format!("{count} threads are already running"))),
    }
}

fn failed(action: impl Into<String>) -> impl FnOnce(io::Error) -> ConfineError {
    let action = action.into();
    move |source| ConfineError { action, source }
}

//! Container cgroups. With cgroup v2, a cgroup is one directory. With v1, it is one directory per hierarchy, plus one in the v2
//! tree on hybrid hosts for killing and freezing.
//!
//! This module uses the cgroup files directly. `Layout` detects the hierarchies once, and a `Cgroup` is a path below all of them.
//! `limits` writes limits, `effective_limits` reads them back, `stats` reads the usage, and `lifecycle` kills, freezes and removes.
//! A process enters its cgroup by writing to `tasks` (v1, see `EntryFds`) or through clone3 (v2).

mod block_io;
mod delegation;
mod devices;
mod effective_limits;
mod files;
mod layout;
mod lifecycle;
mod limit_hits;
mod limits;
mod memory_protection;
mod optional_limits;
mod precreate;
mod stats;

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

pub use delegation::delegation_owner;
pub(crate) use delegation::host_id;
pub(crate) use devices::{format_v1_rule, validate_resources};
pub use effective_limits::{EffectiveLimits, IoThrottle, PageSize};
pub use files::{Files, keyed};
pub use layout::{Hierarchy, Layout};
pub use limit_hits::{CpuThrottling, PidsLimitHits};
pub use limits::shares_to_weight;
pub(crate) use precreate::PrecreatedCgroup;
pub use stats::{CgroupStats, Counters, DeviceIo, Limits, parse_io_stat};

use crate::spec::CgroupSpec;

/// An error from a cgroup operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CgroupError {
    /// No hierarchy is mounted.
    #[error("no cgroup hierarchy is mounted")]
    NoHierarchy,
    /// The path is relative, is the root, or escapes the root.
    #[error("cgroup path {} must be absolute, not the root, and without '..' and NUL", .path.display())]
    Path {
        /// The rejected path.
        path: PathBuf,
    },
    /// An operation on a cgroup file or directory failed.
    #[error("failed to {action} {}{}", .path.display(), .value.as_ref().map(|value| format!(" ({value})")).unwrap_or_default())]
    File {
        /// The failed operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The value to write, if any.
        value: Option<String>,
        /// The OS error.
        source: io::Error,
    },
    /// The current usage exceeds the new limit.
    #[error("rejecting {what} limit {limit}: {usage} bytes are in use")]
    InUse {
        /// `memory`, or `memory+swap`.
        what: &'static str,
        /// The requested limit, in bytes.
        limit: i64,
        /// The current usage, in bytes.
        usage: u64,
    },
    /// The cgroup contains unrelated processes, or is frozen so that the container could not start.
    #[error("{reason}: {}", .path.display())]
    Unusable {
        /// The cgroup path.
        path: PathBuf,
        /// The reason why the cgroup is unusable.
        reason: &'static str,
    },
    /// A `unified` setting was requested on a cgroup v1 host.
    #[error("invalid configuration: unified {name} needs cgroup v2")]
    Unified {
        /// The name of the cgroup file.
        name: String,
    },
    /// The host does not support the limit.
    #[error("this host cannot limit {what}")]
    Unsupported {
        /// The field of the specification.
        what: String,
    },
    /// The cgroup still had processes after the timeout.
    #[error("cgroup {} still has processes after {waited_ms} ms", .path.display())]
    Busy {
        /// The cgroup directory.
        path: PathBuf,
        /// The time waited, in milliseconds.
        waited_ms: u128,
    },
}

impl CgroupError {
    /// Whether the cause is a missing permission or a read-only file system.
    pub fn is_denied(&self) -> bool {
        matches!(self, CgroupError::File { source, .. }
            if matches!(source.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem))
    }
}

/// The controllers that pods use. Other controllers are enabled only for cgroups that set one of their limits.
const CONTROLLERS: [&str; 5] = ["cpuset", "cpu", "io", "memory", "pids"];

/// The descriptors that a process needs to enter a cgroup: the `tasks` files for v1, and the directory for clone3 for v2.
#[derive(Debug)]
pub struct EntryFds {
    /// The v1 `tasks` files, open for writing. The single-threaded child moves itself by writing "0" to each file, which avoids a kernel
    /// lock.
    pub tasks: Vec<OwnedFd>,
    /// The v2 directory, for clone3's `CLONE_INTO_CGROUP`.
    pub unified: Option<OwnedFd>,
}

/// A cgroup, identified by the same path in every hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    layout: Layout,
    /// Without the leading slash.
    path: PathBuf,
}

impl Cgroup {
    /// Creates the cgroup and its parents if they are missing, and sets its limits. On error, removes the directories that this
    /// call created.
    pub fn create(layout: &Layout, spec: &CgroupSpec) -> Result<Cgroup, CgroupError> {
        Self::create_or_claim(layout, spec, None)
    }

    /// Like `create`, but uses a pre-created cgroup if one is available.
    pub(crate) fn create_or_claim(
        layout: &Layout,
        spec: &CgroupSpec,
        next: Option<PrecreatedCgroup>,
    ) -> Result<Cgroup, CgroupError> {
        let group = Self::open(layout, &spec.path)?;
        let mut created = Vec::new();
        let result = group
            .create_directories(next, &mut created)
            .and_then(|()| group.set_limits(&spec.resources, limits::LimitPhase::Creation));
        match result {
            Ok(()) => Ok(group),
            Err(error) => {
                for path in created.iter().rev() {
                    // Report the original error. These directories are new and empty, so removal fails only if another process
                    // has started to use them, and that process then owns them.
                    drop(fs::remove_dir(path));
                }
                Err(error)
            }
        }
    }

    /// Sets the limits of a cgroup that systemd created. With v1, systemd creates only its own hierarchy and the hierarchies that
    /// the unit's limits need, so this call creates the rest. On error, removes the directories that this call created.
    pub fn adopt(layout: &Layout, spec: &CgroupSpec) -> Result<Cgroup, CgroupError> {
        if !layout.is_v2() {
            return Self::create(layout, spec);
        }
        let group = Self::open(layout, &spec.path)?;
        group.set_limits(&spec.resources, limits::LimitPhase::Creation)?;
        Ok(group)
    }

    /// Returns a handle for a cgroup, which need not exist.
    pub fn open(layout: &Layout, path: &Path) -> Result<Cgroup, CgroupError> {
        let refuse = || CgroupError::Path {
            path: path.to_owned(),
        };
        let inside = path.strip_prefix("/").map_err(|_| refuse())?;
        let normal = inside
            .components()
            .all(|part| matches!(part, Component::Normal(_)));
        // File names cannot contain NUL, so such a cgroup could be neither created nor removed.
        let nul = inside.as_os_str().as_bytes().contains(&0);
        if !normal || nul || inside.as_os_str().is_empty() {
            return Err(refuse());
        }
        Ok(Cgroup {
            layout: layout.clone(),
            path: inside.to_owned(),
        })
    }

    /// The path below the root of each hierarchy, with its leading slash.
    pub fn path(&self) -> PathBuf {
        Path::new("/").join(&self.path)
    }

    /// Returns the hierarchies that contain the cgroup.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns a handle for a direct child cgroup.
    pub fn child(&self, name: &str) -> Result<Cgroup, CgroupError> {
        Self::open(&self.layout, &self.path().join(name))
    }

    /// Whether the cgroup exists in any hierarchy.
    pub fn exists(&self) -> bool {
        self.directories().iter().any(|directory| directory.exists())
    }

    /// Returns the cgroup's directory in each hierarchy.
    pub fn directories(&self) -> Vec<PathBuf> {
        self.layout
            .mounts()
            .iter()
            .map(|mount| mount.join(&self.path))
            .collect()
    }

    /// Returns the cgroup's directory in the hierarchy of a controller.
    pub fn controller(&self, name: &str) -> Option<PathBuf> {
        self.layout.controller(name).map(|mount| mount.join(&self.path))
    }

    fn unified(&self) -> Option<PathBuf> {
        self.layout.unified().map(|mount| mount.join(&self.path))
    }

    fn create_directories(
        &self,
        next: Option<PrecreatedCgroup>,
        created: &mut Vec<PathBuf>,
    ) -> Result<(), CgroupError> {
        for mount in self.layout.mounts() {
            let cpuset = !self.layout.is_v2() && self.layout.controller("cpuset") == Some(mount);
            // Fast path: the ancestors usually exist. With v2, every ancestor must enable its controllers; the loop below checks
            // that.
            let own = mount.join(&self.path);
            let taken = next.filter(|next| Some(mount) != self.layout.unified() && next.claim(&own));
            if taken.is_some() || (!self.layout.is_v2() && fs::create_dir(&own).is_ok()) {
                created.push(own.clone());
                created.extend(
                    taken
                        .and_then(PrecreatedCgroup::child_name)
                        .map(|below| own.join(below)),
                );
                if !cpuset || init_cpuset(&own)? {
                    continue;
                }
            }
            let mut directory = mount.to_owned();
            for part in self.path.components() {
                if self.layout.is_v2() {
                    enable_controllers(&directory, &CONTROLLERS)?;
                }
                let parent = directory.clone();
                directory.push(part);
                match fs::create_dir(&directory) {
                    Ok(()) => created.push(directory.clone()),
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    Err(source) => {
                        return Err(file_error("create", &directory)(source));
                    }
                }
                if cpuset {
                    inherit_cpuset(&parent, &directory)?;
                }
            }
        }
        Ok(())
    }

    /// Enables a rarely used v2 controller, if available, in every ancestor of this cgroup. Does nothing on v1.
    fn enable_controller(&self, controller: &str) -> Result<(), CgroupError> {
        let Layout::V2 { mount } = &self.layout else {
            return Ok(());
        };
        let mut directory = mount.clone();
        for part in self.path.components() {
            enable_controllers(&directory, &[controller])?;
            directory.push(part);
        }
        Ok(())
    }

    /// Updates the limits of an existing cgroup. Unspecified limits stay unchanged.
    pub fn update(&self, resources: &oci_spec::runtime::LinuxResources) -> Result<(), CgroupError> {
        self.set_limits(resources, limits::LimitPhase::Update)
    }

    /// Opens the descriptors that a new process needs to enter the cgroup.
    pub fn open_entry_fds(&self) -> Result<EntryFds, CgroupError> {
        let unified = match self.unified() {
            Some(path) => {
                Some(open(&path, fs::OpenOptions::new().read(true).custom_flags(O_DIRECTORY))?.into())
            }
            None => None,
        };
        let mut tasks = Vec::new();
        if let Layout::V1 { hierarchies, .. } = &self.layout {
            for hierarchy in hierarchies {
                let path = hierarchy.mount.join(&self.path).join("tasks");
                tasks.push(open(&path, fs::OpenOptions::new().write(true))?.into());
            }
        }
        Ok(EntryFds { tasks, unified })
    }

    /// Returns the cgroup for an exec process. v2 forbids processes in a cgroup that has enabled controllers for its children
    /// (cgroup-v2.rst, No Internal Process Constraint), as an init system in a container does. In that case, the result is the
    /// current cgroup of `member`, the container's init process. The same applies if this cgroup was removed: a container that
    /// sees the host's cgroups may have moved itself.
    pub fn exec_cgroup(&self, member: i32) -> Result<Cgroup, CgroupError> {
        let Layout::V2 { mount } = &self.layout else {
            return Ok(self.clone());
        };
        let control = mount.join(&self.path).join("cgroup.subtree_control");
        let divided = read_if_exists(&control)?;
        if divided.as_ref().is_some_and(|on| on.trim().is_empty()) {
            return Ok(self.clone());
        }
        let text = read_if_exists(Path::new(&format!("/proc/{member}/cgroup")))?.unwrap_or_default();
        let own = text.lines().find_map(|line| line.strip_prefix("0::"));
        let follows = |own: &&Path| divided.is_none() || own.starts_with(self.path());
        match own.map(Path::new).filter(follows) {
            Some(own) => Self::open(&self.layout, own),
            None => Ok(self.clone()), // exited or moved elsewhere: let the kernel report the error
        }
    }

    /// Returns a v1 eventfd that becomes readable on an OOM event. It also fires when the cgroup is removed, so check
    /// `oom_kills`. Returns `None` on v2, where `memory.events` raises POLLPRI and the exit watcher reads that file after the
    /// exit.
    pub fn oom_events(&self) -> Result<Option<OwnedFd>, CgroupError> {
        if self.layout.is_v2() {
            return Ok(None);
        }
        let Some(directory) = self.controller("memory") else {
            return Ok(None);
        };
        let fail = |source| file_error("watch", &directory.join("memory.oom_control"))(source);
        let event = sys::fd::eventfd().map_err(fail)?;
        let control = fs::File::open(directory.join("memory.oom_control")).map_err(fail)?;
        write(
            &directory.join("cgroup.event_control"),
            &format!("{} {}", event.as_raw_fd(), control.as_raw_fd()),
        )?;
        Ok(Some(event))
    }
}

fn file_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> CgroupError + Copy {
    move |source| CgroupError::File {
        action,
        path: path.to_owned(),
        value: None,
        source,
    }
}

const O_DIRECTORY: i32 = nix::fcntl::OFlag::O_DIRECTORY.bits();

/// Enables controllers for the children of a v2 cgroup, if the controllers are available and the caller has permission.
fn enable_controllers(directory: &Path, controllers: &[&str]) -> Result<(), CgroupError> {
    let have = read(&directory.join("cgroup.controllers"))?;
    let on = read(&directory.join("cgroup.subtree_control"))?;
    let missing: Vec<String> = controllers
        .iter()
        .filter(|name| have.split_whitespace().any(|word| word == **name))
        .filter(|name| !on.split_whitespace().any(|word| word == **name))
        .map(|name| format!("+{name}"))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    match write(&directory.join("cgroup.subtree_control"), &missing.join(" ")) {
        // Above a delegated subtree (cgroup-v2.rst, Delegation), a user cannot enable controllers. If a controller is missing as
        // a result, setting its limit reports the error.
        Err(error) if error.is_denied() => Ok(()),
        result => result,
    }
}

const CPUSET: [&str; 2] = ["cpuset.cpus", "cpuset.mems"];

/// Copies the parent's cpuset to a new v1 cpuset, which is empty and accepts no task. Returns false if the parent is also empty.
fn init_cpuset(directory: &Path) -> Result<bool, CgroupError> {
    for file in CPUSET {
        match read(&directory.with_file_name(file))?.trim() {
            "" => return Ok(false),
            parents => write(&directory.join(file), parents)?,
        }
    }
    Ok(true)
}

/// Copies the parent's cpuset values into the files that are still empty.
fn inherit_cpuset(parent: &Path, directory: &Path) -> Result<(), CgroupError> {
    for file in CPUSET {
        let own = directory.join(file);
        if read(&own)?.trim().is_empty() {
            write(&own, read(&parent.join(file))?.trim())?;
        }
    }
    Ok(())
}

fn open(path: &Path, options: &fs::OpenOptions) -> Result<fs::File, CgroupError> {
    options.open(path).map_err(file_error("open", path))
}

/// Reads a cgroup file of unknown size. The initial buffer fits most files, because every additional read makes the kernel
/// generate the content again.
fn read_bounded(path: &Path) -> io::Result<String> {
    const INITIAL_BUFFER_BYTES: usize = 8 << 10;
    let mut text = String::with_capacity(INITIAL_BUFFER_BYTES);
    io::Read::read_to_string(
        &mut io::Read::take(fs::File::open(path)?, FILE_BYTES_MAX),
        &mut text,
    )?;
    Ok(text)
}

/// Maximum size of a cgroup file. Enough for a million PIDs, or as many as a container could put into its cgroups.
const FILE_BYTES_MAX: u64 = 16 << 20;

fn read(path: &Path) -> Result<String, CgroupError> {
    read_bounded(path).map_err(file_error("read", path))
}

fn read_if_exists(path: &Path) -> Result<Option<String>, CgroupError> {
    match read_bounded(path) {
        Ok(text) => Ok(Some(text)),
        // ENODEV: the group was removed between open and read.
        Err(error) if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(ENODEV) => {
            Ok(None)
        }
        Err(source) => Err(file_error("read", path)(source)),
    }
}

/// Returns an empty string for a missing file, and for a file that the kernel does not support in this cgroup.
fn read_if_supported(path: &Path) -> Result<String, CgroupError> {
    match read_if_exists(path) {
        Err(CgroupError::File { source, .. }) if source.raw_os_error() == Some(EOPNOTSUPP) => {
            Ok(String::new())
        }
        text => Ok(text?.unwrap_or_default()),
    }
}

const EOPNOTSUPP: i32 = nix::errno::Errno::EOPNOTSUPP as i32;
const ENODEV: i32 = nix::errno::Errno::ENODEV as i32;

/// Writes the value in a single write(2), as the kernel requires. Never creates the file.
fn write(path: &Path, value: &str) -> Result<(), CgroupError> {
    write_reusing_file(&mut None, path, value)
}

/// Like `write`, but keeps the file open for the next value.
fn write_reusing_file(file: &mut Option<fs::File>, path: &Path, value: &str) -> Result<(), CgroupError> {
    let fail = |source| CgroupError::File {
        action: "write",
        path: path.to_owned(),
        value: Some(value.to_owned()),
        source,
    };
    let file = match file {
        Some(file) => file,
        None => file.insert(fs::OpenOptions::new().write(true).open(path).map_err(fail)?),
    };
    sys::fd::write(file.as_fd(), value.as_bytes())
        .map(drop)
        .map_err(fail)
}

/// Like `write`, but returns false if the file does not exist.
fn write_if_exists(path: &Path, value: &str) -> Result<bool, CgroupError> {
    match write(path, value) {
        Ok(()) => Ok(true),
        Err(CgroupError::File { source, .. })
            if source.kind() == io::ErrorKind::NotFound || source.raw_os_error() == Some(ENODEV) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritable_ancestor_of_a_delegated_cgroup_is_tolerated() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("cgroup.controllers"), "cpu memory\n").unwrap();
        // A file that not even root may write to.
        let denied = Path::new("/proc/sys/kernel/ostype");
        assert!(write(denied, "+cpu").unwrap_err().is_denied());
        std::os::unix::fs::symlink(denied, directory.path().join("cgroup.subtree_control")).unwrap();
        enable_controllers(directory.path(), &CONTROLLERS).unwrap();
    }
}

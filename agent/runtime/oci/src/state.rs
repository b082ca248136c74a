//! Container state on disk between commands. `ROOT/ID/` contains `state.json`, the FIFO that `start` releases, `lock` and, if
//! readiness notification is used, the socket directory `ROOT/ID/notify`.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use oci_spec::runtime::Spec;
use serde::{Deserialize, Serialize};

use super::{CONFIG_BYTES_MAX, OciError, SPEC_VERSION, file_error};
use crate::systemd::Unit;
use runtime::cgroup::{Cgroup, Layout};
use runtime::rdt::ServiceClass;

/// The lifecycle status of a container (runtime-spec 1.2, runtime.md, State; `paused` is a runc extension).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// `create` has not finished.
    Creating,
    /// The container waits for `start`.
    Created,
    /// The container's program is running.
    Running,
    /// The container's process has exited.
    Stopped,
    /// The container's processes are frozen.
    Paused,
}

impl std::fmt::Display for Status {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Status::Creating => "creating",
            Status::Created => "created",
            Status::Running => "running",
            Status::Stopped => "stopped",
            Status::Paused => "paused",
        })
    }
}

/// The persisted state of a container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerRecord {
    pub(super) id: String,
    pub(super) bundle: PathBuf,
    /// Creation has not finished. If the creator no longer holds the lock, it was interrupted.
    #[serde(default)]
    pub(super) creating: bool,
    /// 0 until the process exists.
    pub(super) pid: i32,
    /// Field 22 of /proc/PID/stat. Together with the PID, it identifies the process uniquely.
    pub(super) start_time: u64,
    pub(super) cgroup: PathBuf,
    /// Set if systemd manages the container's cgroup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unit: Option<Unit>,
    /// The container stays in its creator's cgroup, either by request or because a rootless runtime could not create one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) no_cgroup: bool,
    /// The Intel RDT class of service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rdt: Option<ServiceClass>,
    /// For a container without its own mount namespace: the ID (`mount_id`) of the mount that contains its root. Any mount on top
    /// of it belongs to the container.
    #[serde(default)]
    pub(super) mounted_over: Option<u64>,
    pub(super) created: String,
    pub(super) config: Spec,
}

/// The FIFO on which a created container waits for `start`.
const FIFO: &str = "exec.fifo";
const STATE: &str = "state.json";
/// Maximum record size: the largest configuration when serialized, with space for field names that the input omitted.
const STATE_BYTES_MAX: usize = 4 * CONFIG_BYTES_MAX;
/// The temporary file for an atomic update of the state.
const STATE_TEMP: &str = "state.json.new";
/// Held by the one command that changes the container.
const LOCK: &str = "lock";
/// The directory of the readiness socket. It exists only if notification was requested at creation.
const NOTIFY: &str = "notify";

/// A container's directory, locked.
#[derive(Debug)]
pub(super) struct StateDirectory {
    path: PathBuf,
    _lock: Flock<File>,
}

impl StateDirectory {
    /// Creates and locks the directory. The ID must be unused.
    pub(super) fn create(root: &Path, id: &str) -> Result<Self, OciError> {
        DirBuilder::new()
            .recursive(true)
            // The sticky bit protects the state root from periodic cleanup of the session's runtime directory (XDG Base Directory
            // Specification).
            .mode(0o1700)
            .create(root)
            .map_err(file_error("create", root))?;
        let path = root.join(id);
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(super::invalid(format!(
                    "container with given ID already exists: {id}"
                )));
            }
            result => result.map_err(file_error("create", &path))?,
        }
        let file = path.join(LOCK);
        OpenOptions::new()
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&file)
            .map_err(file_error("create", &file))?;
        Self::lock(path)
    }

    /// Opens an existing container's directory, waiting for any other command to release the lock.
    pub(super) fn open(root: &Path, id: &str) -> Result<Self, OciError> {
        let path = root.join(id);
        match Self::lock(path) {
            Err(OciError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Err(OciError::NoContainer { id: id.to_owned() })
            }
            result => result,
        }
    }

    fn lock(path: PathBuf) -> Result<Self, OciError> {
        let file = path.join(LOCK);
        loop {
            // Never create the file here: it would prevent the removal of a directory that is being deleted.
            let lock = OpenOptions::new()
                .write(true)
                .open(&file)
                .map_err(file_error("open", &file))?;
            let lock = Flock::lock(lock, FlockArg::LockExclusive)
                .map_err(|(_, errno)| file_error("lock", &file)(io::Error::from(errno)))?;
            // During the wait, the container may have been deleted and another created with the same ID.
            let held = lock.metadata().map_err(file_error("stat", &file))?.ino();
            match fs::metadata(&file) {
                Ok(there) if there.ino() == held => return Ok(StateDirectory { path, _lock: lock }),
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(file_error("stat", &file)(error));
                }
                _ => {}
            }
        }
    }

    pub(super) fn fifo_path(&self) -> PathBuf {
        self.path.join(FIFO)
    }

    pub(super) fn notify_path(&self) -> PathBuf {
        self.path.join(NOTIFY)
    }

    /// Writes the record atomically.
    pub(super) fn write(&self, record: &ContainerRecord) -> Result<(), OciError> {
        let path = self.path.join(STATE);
        let new = self.path.join(STATE_TEMP);
        let bytes = record.to_bytes(&path)?;
        let written = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(&new)
            .and_then(|mut file| file.write_all(&bytes));
        // No fsync is needed, because neither the container nor this state survives a reboot.
        written
            .and_then(|()| fs::rename(&new, &path))
            .map_err(file_error("write", &path))
    }

    /// Reads the record. Returns `None` if creation stopped before writing it.
    pub(super) fn read(&self) -> Result<Option<ContainerRecord>, OciError> {
        read(&self.path)
    }

    /// Removes the directory. The lock file is removed last, so that another command can finish the removal after a crash.
    pub(super) fn remove(self) -> Result<(), OciError> {
        let notify = self.notify_path();
        match fs::remove_dir_all(&notify) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(file_error("remove", &notify)(error));
            }
            _ => {}
        }
        for name in [FIFO, STATE_TEMP, STATE, LOCK] {
            let path = self.path.join(name);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(file_error("remove", &path)(error));
                }
                _ => {}
            }
        }
        fs::remove_dir(&self.path).map_err(file_error("remove", &self.path))
    }

    /// Removes the empty directory of a creator that died before creating the lock. Leaves anything else in place.
    pub(super) fn remove_empty(root: &Path, id: &str) -> Result<(), OciError> {
        let path = root.join(id);
        match fs::remove_dir(&path) {
            Err(error)
                if !matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::DirectoryNotEmpty
                ) =>
            {
                Err(file_error("remove", &path)(error))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn status(&self, record: &ContainerRecord) -> Result<Status, OciError> {
        match status(&self.path, record)? {
            // This command holds the lock, so the creator has died.
            Status::Creating => Ok(Status::Stopped),
            status => Ok(status),
        }
    }
}

fn read(directory: &Path) -> Result<Option<ContainerRecord>, OciError> {
    let path = directory.join(STATE);
    let mut text = Vec::new();
    // Read one byte more than the limit, so that `read_state` rejects an oversized file.
    let read =
        File::open(&path).and_then(|file| file.take(STATE_BYTES_MAX as u64 + 1).read_to_end(&mut text));
    match read {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        result => result.map_err(file_error("read", &path))?,
    };
    read_state(&text, &path).map(Some)
}

/// Parses a record. `path` appears in error messages.
pub fn read_state(text: &[u8], path: &Path) -> Result<ContainerRecord, OciError> {
    check_size(text.len(), path)?;
    serde_json::from_slice(text).map_err(|source| OciError::Json {
        path: path.to_owned(),
        source,
    })
}

fn check_size(bytes: usize, path: &Path) -> Result<(), OciError> {
    if bytes > STATE_BYTES_MAX {
        return Err(super::invalid(format!(
            "{} is larger than {STATE_BYTES_MAX} bytes",
            path.display()
        )));
    }
    Ok(())
}

fn status(directory: &Path, record: &ContainerRecord) -> Result<Status, OciError> {
    if record.creating {
        return Ok(Status::Creating);
    }
    if record.open_pidfd()?.is_none() {
        return Ok(Status::Stopped);
    }
    if record.cgroup()?.is_frozen()? {
        return Ok(Status::Paused);
    }
    if directory.join(FIFO).exists() {
        return Ok(Status::Created);
    }
    Ok(Status::Running)
}

/// Reads a container's state without the lock. The file is replaced atomically, and a hook may query it while the lock is held.
pub(super) fn read_unlocked(root: &Path, id: &str) -> Result<(ContainerRecord, Status), OciError> {
    let directory = root.join(id);
    let record = read(&directory)?.ok_or_else(|| OciError::NoContainer { id: id.to_owned() })?;
    let status = status(&directory, &record)?;
    Ok((record, status))
}

/// Returns the sorted names of all entries that may be containers.
pub(super) fn list_ids(root: &Path) -> Result<Vec<String>, OciError> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        result => result.map_err(file_error("read", root))?,
    };
    let mut ids = Vec::new();
    for entry in entries {
        // Valid IDs are always UTF-8.
        ids.extend(entry.map_err(file_error("read", root))?.file_name().into_string());
    }
    ids.sort_unstable();
    Ok(ids)
}

/// Returns the user name of the container's creator, or the UID if it has no name.
pub(super) fn owner_name(root: &Path, id: &str) -> Result<String, OciError> {
    let path = root.join(id);
    let uid = fs::metadata(&path).map_err(file_error("stat", &path))?.uid();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default(); // without the file, no user has a name
    let name = users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(uid)).then(|| name.to_owned())
    });
    Ok(name.unwrap_or_else(|| format!("#{uid}")))
}

impl ContainerRecord {
    /// Returns a pidfd for the container's process, or `None` if it has exited.
    pub fn open_pidfd(&self) -> Result<Option<OwnedFd>, OciError> {
        if self.pid <= 0 {
            return Ok(None);
        }
        let pidfd = match sys::process::pidfd_open(self.pid) {
            Ok(pidfd) => pidfd,
            // Depending on the kernel, EINVAL or ENOENT means that the ID now names only a session, a process group or a thread.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(nix::libc::ESRCH | nix::libc::EINVAL | nix::libc::ENOENT)
                ) =>
            {
                return Ok(None);
            }
            Err(source) => {
                return Err(OciError::Step {
                    action: "open a pidfd for the container's process",
                    source,
                });
            }
        };
        // The pidfd is already open, so if the start time matches now, it refers to the container's process.
        let same = start_time(self.pid).is_ok_and(|time| time == self.start_time);
        let ended =
            sys::fd::wait_readable(pidfd.as_fd(), Some(std::time::Duration::ZERO)).map_err(|source| {
                OciError::Step {
                    action: "check the container's process",
                    source,
                }
            })?;
        Ok((same && !ended).then_some(pidfd))
    }

    /// Returns the container's cgroup, which may have been removed.
    pub fn cgroup(&self) -> Result<Cgroup, OciError> {
        let layout = match self.no_cgroup {
            true => Layout::none(),
            false => Layout::detect()?,
        };
        Ok(Cgroup::open(&layout, &self.cgroup)?)
    }

    /// Returns the container's PIDs. Without a cgroup, returns the processes in its PID namespace, or only the init process if
    /// the namespace is shared.
    pub(super) fn pids(&self) -> Result<Vec<i32>, OciError> {
        if !self.no_cgroup {
            return Ok(self.cgroup()?.pids()?);
        }
        if self.open_pidfd()?.is_none() {
            return Ok(Vec::new());
        }
        let namespace = |pid: &str| {
            let metadata = fs::metadata(format!("/proc/{pid}/ns/pid"));
            metadata.map(|metadata| metadata.ino())
        };
        let first = match namespace(&self.pid.to_string()) {
            Ok(first) => first,
            // The process is non-dumpable until exec, and is the container's only process until then.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(vec![self.pid]),
            Err(error) => return Err(file_error("stat", Path::new("/proc"))(error)),
        };
        if namespace("self").is_ok_and(|ours| ours == first) {
            return Ok(vec![self.pid]);
        }
        let mut pids = Vec::new();
        for entry in fs::read_dir("/proc").map_err(file_error("read", Path::new("/proc")))? {
            let name = entry.map_err(file_error("read", Path::new("/proc")))?.file_name();
            let Some(name) = name.to_str().filter(|name| name.parse::<i32>().is_ok()) else {
                continue;
            };
            // Skip other users' processes, which are inaccessible, and processes that have exited.
            if namespace(name).is_ok_and(|one| one == first) {
                pids.extend(name.parse::<i32>());
            }
        }
        pids.sort_unstable();
        Ok(pids)
    }

    /// Returns a reduced record with only the data that `delete` and hooks need. It suffices until there is a process to exec
    /// into.
    pub(super) fn to_minimal(&self) -> ContainerRecord {
        let mut config = Spec::default();
        config
            .set_root(self.config.root().clone())
            .set_hooks(self.config.hooks().clone())
            .set_annotations(self.config.annotations().clone())
            .set_process(None)
            .set_mounts(None)
            .set_linux(None);
        ContainerRecord {
            id: self.id.clone(),
            bundle: self.bundle.clone(),
            creating: self.creating,
            pid: self.pid,
            start_time: self.start_time,
            cgroup: self.cgroup.clone(),
            unit: self.unit.clone(),
            no_cgroup: self.no_cgroup,
            rdt: self.rdt.clone(),
            mounted_over: self.mounted_over,
            created: self.created.clone(),
            config,
        }
    }

    /// Serializes the record for `read_state`. `path` appears in error messages.
    pub fn to_bytes(&self, path: &Path) -> Result<Vec<u8>, OciError> {
        let bytes = serde_json::to_vec(self).map_err(|source| OciError::Json {
            path: path.to_owned(),
            source,
        })?;
        // Never write a record that could not be read back.
        check_size(bytes.len(), path)?;
        Ok(bytes)
    }

    /// Returns the JSON that `state` and `list` print.
    pub fn to_oci_state(&self, status: Status) -> serde_json::Value {
        let rootfs = self
            .config
            .root()
            .as_ref()
            .map(|root| self.bundle.join(root.path()));
        serde_json::json!({
            "ociVersion": SPEC_VERSION,
            "id": self.id,
            "pid": if status == Status::Stopped { 0 } else { self.pid },
            "status": status,
            "bundle": self.bundle,
            "rootfs": rootfs,
            "created": self.created,
            "annotations": self.config.annotations().clone().unwrap_or_default(),
            "owner": "",
        })
    }
}

/// Returns the ID of the mount that contains a path (`mnt_id` in proc_pid_fdinfo(5)).
pub(super) fn mount_id(path: &Path) -> io::Result<u64> {
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_PATH)
        .open(path)?;
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    text.lines()
        .find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok())
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// When a process started, in clock ticks since boot.
pub(super) fn start_time(pid: i32) -> io::Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name in parentheses may contain any character, so find the last parenthesis. Field 3 follows it.
    let rest = text.rsplit_once(')').map_or("", |(_, rest)| rest);
    rest.split_whitespace()
        .nth(19)
        .and_then(|field| field.parse().ok())
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

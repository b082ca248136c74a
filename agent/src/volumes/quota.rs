//! Enforces volume sizes with project quotas (ext4, XFS). On btrfs, `subvolume` does that instead.
//!
//! Some kernels accept limits without enforcing them. Each disk is therefore probed, and a size counts as enforced only if a write beyond a
//! trial limit was rejected. A volume gets its project while it is empty, and the project is stored on disk. A volume without a project is
//! measured instead. The ephemeral storage of pods is limited in the same way (`crate::pod::ephemeral_storage`).

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use sys::cred;
use sys::quota::{self, Quota};

use super::{lock_ignoring_poison, subvolume};

/// The agent's first project id. Administrators number theirs from 1 (projid(5)).
const PROJECTS_BEGIN: u32 = 1 << 30;
/// The number of project ids. It is large enough that agents on one disk do not collide, because each volume starts its search at a
/// different id.
const PROJECTS: u32 = 1 << 30;
/// The number of project ids to check for a free one. Even two used ids in a row require thousands of volumes.
const SEARCH_ATTEMPTS_MAX: u32 = 16;
/// A volume may have one inode per this many bytes, as ext4 provides (mke2fs.conf(5), `inode_ratio`), so that it cannot use up the inodes
/// of other volumes.
const BYTES_PER_INODE: u64 = 16 << 10;
/// The minimum inode limit of a volume.
const FILES_MIN: u64 = 4096;
/// The largest XFS block size. XFS rounds a limit up to whole blocks.
const BLOCK_BYTES_MAX: u64 = 64 << 10;
/// The directory for the enforcement probe. Its name is not a valid uid.
const PROBE_DIR: &str = ".trial";
/// The size of the probe's file. It is written once without a limit, so that a full disk is not mistaken for enforcement, and once with a
/// limit of a quarter of this size.
const PROBE_BYTES: usize = 256 << 10;
/// CAP_SYS_RESOURCE, which lets a process exceed ext4 quotas (capabilities(7)). Containers in a user namespace never have it on the host.
pub(super) const SYS_RESOURCE: u64 = 1 << 24;

/// The cached result of the probe: a disk's device number, and whether it enforces limits.
#[derive(Debug, Default)]
pub(crate) struct QuotaSupport(Mutex<Option<(u64, bool)>>);

impl QuotaSupport {
    /// Whether the kernel enforces project quotas, which can be set on any empty directory.
    pub(crate) fn has_project_quotas(&self, directory: &Path) -> bool {
        !subvolume::is_btrfs(directory) && self.enforces_limits(directory)
    }

    /// Like [`Self::enforces_limits`], but enables quotas where that is safe, and repeats a failed probe. The disk may have been full, or
    /// an administrator may have enabled quotas since.
    pub(super) fn enable_limits(&self, directory: &Path) -> bool {
        if self.enforces_limits(directory) {
            return true;
        }
        if let Err(error) = subvolume::enable_quotas_if_dedicated(directory) {
            tracing::warn!(%error, "failed to enable btrfs quotas on the volumes' disk");
        }
        // The first probe has logged the cause of the failure, so only a change is logged.
        let mut known = lock_ignoring_poison(&self.0);
        let probed = probe_enforcement(directory)
            .inspect_err(|error| tracing::debug!(%error, "the disk still has no quotas"));
        let is_enforced = probed.unwrap_or(false);
        if is_enforced && let Some((_, cached)) = known.as_mut() {
            tracing::info!(directory = %directory.display(), "the kernel enforces volume sizes on this disk");
            *cached = true;
        }
        is_enforced
    }

    /// Whether the kernel enforces limits in a directory. Each disk is probed once.
    pub(super) fn enforces_limits(&self, directory: &Path) -> bool {
        let mut known = lock_ignoring_poison(&self.0);
        let device = match fs::metadata(directory) {
            Ok(found) => found.dev(),
            Err(_) => return false, // there is no directory to limit
        };
        if let Some((of, keeps)) = *known
            && of == device
        {
            return keeps;
        }
        let tried = probe_enforcement(directory);
        let directory = directory.display();
        match &tried {
            Ok(true) => tracing::info!(%directory, "the kernel enforces volume sizes on this disk"),
            Ok(false) => {
                tracing::info!(%directory, "volume sizes are only measured: the kernel accepts quotas but does not enforce them")
            }
            Err(error) => {
                tracing::info!(%directory, %error, "volume sizes are only measured: this disk has no quotas")
            }
        }
        let keeps = tried.unwrap_or(false);
        *known = Some((device, keeps));
        keeps
    }
}

fn probe_enforcement(directory: &Path) -> io::Result<bool> {
    let scratch = directory.join(PROBE_DIR);
    remove(&scratch)?; // left by an agent that was killed
    let found = match subvolume::is_btrfs(directory) {
        true => subvolume::create(&scratch)
            .and_then(|()| is_write_rejected(&scratch, |bytes| subvolume::set_limit(&scratch, bytes))),
        false => fs::create_dir(&scratch).and_then(|()| probe_project_quota(&scratch)),
    };
    remove(&scratch)?;
    found
}

fn remove(scratch: &Path) -> io::Result<()> {
    subvolume::remove(scratch)?;
    match fs::remove_dir_all(scratch) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn probe_project_quota(scratch: &Path) -> io::Result<bool> {
    let directory = File::open(scratch)?;
    let project = find_free_project(&directory, scratch)?;
    quota::set_project(directory.as_fd(), project)?;
    // ext4 that was mounted without `prjquota` counts usage but enforces nothing until enforcement is enabled. An error is harmless if it
    // is already enabled or the disk is not ext4; the write below decides.
    if let Err(error) = quota::enforce(directory.as_fd()) {
        tracing::debug!(%error, "failed to enable quota enforcement");
    }
    let limit = |bytes_max| {
        let limit = Quota {
            bytes_max,
            ..Quota::default()
        };
        quota::set(directory.as_fd(), project, limit)
    };
    let found = is_write_rejected(scratch, limit);
    limit(0)?;
    found
}

/// Whether a write beyond the limit that `limit` sets for a directory is rejected.
fn is_write_rejected(scratch: &Path, limit: impl Fn(u64) -> io::Result<()>) -> io::Result<bool> {
    let file = scratch.join("file");
    write_as_a_container(&file)?;
    fs::remove_file(&file)?;
    limit(PROBE_BYTES as u64 / 4)?;
    match write_as_a_container(&file) {
        Ok(()) => Ok(false),
        // XFS reports an exceeded project quota as a full disk (ENOSPC).
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull
            ) =>
        {
            Ok(true)
        }
        Err(error) => Err(error),
    }
}

/// Drops the calling thread's CAP_SYS_RESOURCE, because that capability bypasses limits.
pub(super) fn submit_thread_to_quotas() -> io::Result<()> {
    let mut own = cred::capget()?;
    own.effective &= !SYS_RESOURCE;
    cred::capset(own)
}

/// Runs `work` with CAP_SYS_RESOURCE if the thread may have it. Growing a mounted ext4 file system needs that capability.
pub(super) fn with_resource_capability<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let (before, mut raised) = (cred::capget()?, cred::capget()?);
    raised.effective |= raised.permitted & SYS_RESOURCE;
    cred::capset(raised)?;
    let result = work();
    cred::capset(before).map(|()| result)
}

/// Writes the file in a separate thread, to which limits apply.
fn write_as_a_container(file: &Path) -> io::Result<()> {
    let write = || {
        submit_thread_to_quotas()?;
        let mut file = File::create(file)?;
        file.write_all(&[1; PROBE_BYTES])?;
        file.sync_all()
    };
    let written = std::thread::scope(|scope| scope.spawn(write).join());
    written.unwrap_or_else(|_| Err(io::Error::other("the quota probe's thread panicked")))
}

/// Finds a project without usage and limits. The search starts at the hash of `name`.
fn find_free_project(directory: &File, name: impl Hash) -> io::Result<u32> {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let begin = u32::try_from(hasher.finish() % u64::from(PROJECTS)).unwrap_or(0);
    for number in 0..SEARCH_ATTEMPTS_MAX {
        let project = PROJECTS_BEGIN + (begin + number) % PROJECTS;
        match quota::get(directory.as_fd(), project) {
            Ok(found) if found != Quota::default() => {}
            Ok(_) => return Ok(project),
            // XFS has entries only for projects that were used (quotactl(2), ENOENT).
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(project),
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other(format!(
        "{SEARCH_ATTEMPTS_MAX} projects in a row are in use"
    )))
}

fn is_agent_project(project: u32) -> bool {
    (PROJECTS_BEGIN..PROJECTS_BEGIN + PROJECTS).contains(&project)
}

/// Limits a volume to `bytes`. Returns whether the kernel enforces the limit, which is impossible if the volume had files before it had a
/// project. A volume without a limit gets none that its data already exceeds.
pub(super) fn limit_volume(data: &Path, uid: &str, bytes: u64) -> io::Result<bool> {
    if let Some(project) = project(data) {
        let found = quota::get(File::open(data)?.as_fd(), project)?;
        if found.bytes_max == 0 && (found.bytes > bytes || found.files > inode_limit(bytes)) {
            return Ok(false);
        }
    }
    set_limits(data, uid, bytes, inode_limit(bytes))
}

/// Gives an empty volume a project without limits, so that [`limit_volume`] can limit it after it has been filled.
pub(super) fn count_usage(data: &Path, uid: &str) -> io::Result<()> {
    set_limits(data, uid, 0, 0).map(drop)
}

/// The number of inodes that a volume of this size may use.
pub(crate) fn inode_limit(bytes: u64) -> u64 {
    FILES_MIN.max(bytes / BYTES_PER_INODE)
}

/// Limits any directory to `bytes`, without an inode limit.
pub(crate) fn limit_directory(directory: &Path, bytes: u64) -> io::Result<bool> {
    set_limits(directory, directory, bytes, 0)
}

fn set_limits(data: &Path, name: impl Hash, bytes: u64, files_max: u64) -> io::Result<bool> {
    let directory = File::open(data)?;
    let mut project = quota::project(directory.as_fd())?;
    let is_inherited = data.parent().and_then(self::project) == Some(project);
    if !is_agent_project(project) || is_inherited {
        if fs::read_dir(data)?.next().is_some() {
            return Ok(false);
        }
        project = find_free_project(&directory, name)?;
        quota::set_project(directory.as_fd(), project)?;
    }
    let wanted = Quota {
        bytes_max: bytes.next_multiple_of(BLOCK_BYTES_MAX),
        files_max,
        ..Quota::default()
    };
    let limits = |quota: Quota| (quota.bytes_max, quota.files_max);
    if quota::get(directory.as_fd(), project).is_ok_and(|found| limits(found) == limits(wanted)) {
        return Ok(true);
    }
    quota::set(directory.as_fd(), project, wanted)?;
    let found = quota::get(directory.as_fd(), project)?;
    match limits(found) == limits(wanted) {
        true => Ok(true),
        false => Err(io::Error::other(format!(
            "the kernel has a limit of {} bytes where {bytes} were set",
            found.bytes_max
        ))),
    }
}

/// Returns the usage that the kernel has counted, or `None` if the directory has no enforced limit.
pub(crate) fn enforced_usage(data: &Path) -> io::Result<Option<u64>> {
    let directory = File::open(data)?;
    let project = quota::project(directory.as_fd())?;
    if !is_agent_project(project) {
        return Ok(None);
    }
    let found = quota::get(directory.as_fd(), project)?;
    Ok((found.bytes_max > 0).then_some(found.bytes))
}

/// Returns a volume's project, so that it can be released after the files are removed.
pub(crate) fn project(data: &Path) -> Option<u32> {
    let project = quota::project(File::open(data).ok()?.as_fd()).ok()?;
    is_agent_project(project).then_some(project)
}

/// Clears a project's limits, which makes its id free.
pub(crate) fn release_project(directory: &Path, project: u32) -> io::Result<()> {
    quota::set(File::open(directory)?.as_fd(), project, Quota::default())
}

#[cfg(test)]
mod tests;

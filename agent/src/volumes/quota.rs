//! Volumes that the kernel holds to their size: each is a project of its file system, with a quota (ext4, XFS), or a subvolume
//! (`subvolume.rs`).
//!
//! Kernels take limits that they never look at. So one is tried: only where a write beyond it was refused is any volume said to be held.
//! A volume is given its project while it is empty, and keeps it on disk; one that has none is measured. What pods write beside
//! claims is held in the same way (`crate::pod::scratch`).

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use sys::cred;
use sys::quota::{self, Quota};

use super::{locked, subvolume};

/// The first project of ours. People count theirs from 1 (projid(5)).
const PROJECTS_BEGIN: u32 = 1 << 30;
/// So many that agents which share a disk do not meet: each volume begins to look at a place of its own.
const PROJECTS: u32 = 1 << 30;
/// Projects that are looked at for one that nobody uses. That even two in a row are taken takes thousands of volumes.
const TRIES: u32 = 16;
/// A volume may have a file for so many bytes, as ext4 makes room for (mke2fs.conf(5), `inode_ratio`): none takes those of the others.
const BYTES_A_FILE: u64 = 16 << 10;
/// And so many whatever its size.
const FILES_MIN: u64 = 4096;
/// XFS rounds a limit up to its blocks, which are no larger.
const BLOCK_BYTES_MAX: u64 = 64 << 10;
/// The directory in which a limit is tried. It is no uid.
const TRIAL: &str = ".trial";
/// What is written there: once without a limit, so that a full disk is not taken for one, and once against a quarter.
const TRIAL_BYTES: usize = 256 << 10;
/// CAP_SYS_RESOURCE, whose holders ext4 lets pass its limits (capabilities(7)). Containers with user ids of their own never have it here.
const SYS_RESOURCE: u64 = 1 << 24;

/// What is known of a disk: which it is, and whether it keeps limits.
#[derive(Debug, Default)]
pub(crate) struct Disk(Mutex<Option<(u64, bool)>>);

impl Disk {
    /// Whether the kernel keeps to limits of projects, which any empty directory can be given.
    pub(crate) fn has_projects(&self, directory: &Path) -> bool {
        !subvolume::is_btrfs(directory) && self.keeps_limits(directory)
    }

    /// Whether the kernel keeps to limits in a directory. Tried once for each disk.
    pub(super) fn keeps_limits(&self, directory: &Path) -> bool {
        let mut known = locked(&self.0);
        let device = match fs::metadata(directory) {
            Ok(found) => found.dev(),
            Err(_) => return false, // nothing is there that could be held
        };
        if let Some((of, keeps)) = *known
            && of == device
        {
            return keeps;
        }
        let tried = attempt(directory);
        let directory = directory.display();
        match &tried {
            Ok(true) => tracing::info!(%directory, "the kernel holds what is on this disk to its size"),
            Ok(false) => {
                tracing::info!(%directory, "sizes are measured: the kernel takes limits and does not keep to them")
            }
            Err(error) => tracing::info!(%directory, %error, "sizes are measured: this disk has no quotas"),
        }
        let keeps = tried.unwrap_or(false);
        *known = Some((device, keeps));
        keeps
    }
}

fn attempt(directory: &Path) -> io::Result<bool> {
    let scratch = directory.join(TRIAL);
    remove(&scratch)?; // of an agent that was killed
    let found = match subvolume::is_btrfs(directory) {
        true => subvolume::make(&scratch)
            .and_then(|()| is_refused(&scratch, |bytes| subvolume::hold(&scratch, bytes))),
        false => fs::create_dir(&scratch).and_then(|()| attempt_in(&scratch)),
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

fn attempt_in(scratch: &Path) -> io::Result<bool> {
    let directory = File::open(scratch)?;
    let project = unused(&directory, scratch)?;
    quota::set_project(directory.as_fd(), project)?;
    // ext4 that was mounted without `prjquota` counts and refuses nothing until it is told to. That it does so already, or is no ext4, is
    // no failure: the write below tells.
    if let Err(error) = quota::enforce(directory.as_fd()) {
        tracing::debug!(%error, "limits were not switched on");
    }
    let limit = |bytes_max| {
        let limit = Quota {
            bytes_max,
            ..Quota::default()
        };
        quota::set(directory.as_fd(), project, limit)
    };
    let found = is_refused(scratch, limit);
    limit(0)?;
    found
}

/// Whether a write is refused that goes beyond what `limit` sets for a directory.
fn is_refused(scratch: &Path, limit: impl Fn(u64) -> io::Result<()>) -> io::Result<bool> {
    let file = scratch.join("file");
    write_as_a_container(&file)?;
    fs::remove_file(&file)?;
    limit(TRIAL_BYTES as u64 / 4)?;
    match write_as_a_container(&file) {
        Ok(()) => Ok(false),
        // XFS says that the disk is full.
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

/// In a thread of its own, which can do without what lets the agent pass limits.
fn write_as_a_container(file: &Path) -> io::Result<()> {
    let write = || {
        let mut own = cred::capget()?;
        own.effective &= !SYS_RESOURCE;
        cred::capset(own)?;
        let mut file = File::create(file)?;
        file.write_all(&[1; TRIAL_BYTES])?;
        file.sync_all()
    };
    let written = std::thread::scope(|scope| scope.spawn(write).join());
    written.unwrap_or_else(|_| Err(io::Error::other("the thread that tries a limit has died")))
}

/// A project that has nothing and no limit. `name`: where to begin to look.
fn unused(directory: &File, name: impl Hash) -> io::Result<u32> {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let begin = u32::try_from(hasher.finish() % u64::from(PROJECTS)).unwrap_or(0);
    for number in 0..TRIES {
        let project = PROJECTS_BEGIN + (begin + number) % PROJECTS;
        match quota::get(directory.as_fd(), project) {
            Ok(found) if found != Quota::default() => {}
            Ok(_) => return Ok(project),
            // XFS knows only those that had something (quotactl(2), ENOENT).
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(project),
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other(format!("{TRIES} projects in a row are in use")))
}

fn is_ours(project: u32) -> bool {
    (PROJECTS_BEGIN..PROJECTS_BEGIN + PROJECTS).contains(&project)
}

/// Has a volume hold `bytes` at most from now on, whatever it holds. Whether the kernel keeps it to that: not where it had files before it
/// had a project.
pub(super) fn hold(data: &Path, uid: &str, bytes: u64) -> io::Result<bool> {
    hold_to(data, uid, bytes, files_for(bytes))
}

/// The number of inodes that a volume of this size may use.
pub(crate) fn files_for(bytes: u64) -> u64 {
    FILES_MIN.max(bytes / BYTES_A_FILE)
}

/// The same of any directory, with any number of files.
pub(crate) fn hold_bytes(directory: &Path, bytes: u64) -> io::Result<bool> {
    hold_to(directory, directory, bytes, 0)
}

fn hold_to(data: &Path, name: impl Hash, bytes: u64, files_max: u64) -> io::Result<bool> {
    let directory = File::open(data)?;
    let mut project = quota::project(directory.as_fd())?;
    let is_inherited = data.parent().and_then(self::project) == Some(project);
    if !is_ours(project) || is_inherited {
        if fs::read_dir(data)?.next().is_some() {
            return Ok(false);
        }
        project = unused(&directory, name)?;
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

/// What the kernel counts of a volume that it holds to its size; none of others.
pub(crate) fn held(data: &Path) -> io::Result<Option<u64>> {
    let directory = File::open(data)?;
    let project = quota::project(directory.as_fd())?;
    if !is_ours(project) {
        return Ok(None);
    }
    let found = quota::get(directory.as_fd(), project)?;
    Ok((found.bytes_max > 0).then_some(found.bytes))
}

/// The project of a volume, to be given back once its files are gone.
pub(crate) fn project(data: &Path) -> Option<u32> {
    let project = quota::project(File::open(data).ok()?.as_fd()).ok()?;
    is_ours(project).then_some(project)
}

/// Nobody has this project any more.
pub(crate) fn give_back(directory: &Path, project: u32) -> io::Result<()> {
    quota::set(File::open(directory)?.as_fd(), project, Quota::default())
}

#[cfg(test)]
#[path = "quota_test.rs"]
mod tests;

//! Volumes that are a file system in an image file, which enforces their size on any disk.
//!
//! The volume's directory contains:
//!
//! - `image`: an ext4 file system whose space is fully preallocated.
//! - `mount`: its mount point while pods use it. Pods see only `data` inside it, and therefore no `lost+found`.
//! - `data`: a link to `mount/data`, for operators. It dangles while nothing is mounted, so no empty directory can be mistaken for the
//!   volume.
//!
//! The kernel allows attaching and mounting a file twice, which corrupts it. An existing loop device is therefore reused, and the file is
//! locked. The device holds the lock as long as it is attached, even if the agent exits.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags};
use rustix::fs::{FallocateFlags, FlockOperation};
use sys::loop_device::{self, BLOCK_BYTES};

use super::{DATA, VolumeError, create_dir, file_error, list_directory};
use crate::host::mounts::is_mounted;

const IMAGE: &str = "image";
const MOUNT: &str = "mount";
/// The minimum image size. In a smaller image the journal would use most of the space.
const BYTES_MIN: u64 = 16 << 20;
/// The number of free loop devices to try, because other processes may take them concurrently.
const ATTACH_ATTEMPTS_MAX: usize = 16;

/// Whether the volume in this directory is an image.
pub(super) fn is_image(volume: &Path) -> bool {
    volume.join(IMAGE).is_file()
}

/// Returns the directory that pods see.
pub(super) fn data_dir(volume: &Path) -> PathBuf {
    volume.join(MOUNT).join(DATA)
}

fn image_length(bytes: u64) -> u64 {
    bytes.max(BYTES_MIN).next_multiple_of(BLOCK_BYTES.into())
}

/// Preallocates the image, so that a pod's write cannot fail because the underlying disk is full.
fn preallocate(path: &Path, bytes: u64) -> Result<(), VolumeError> {
    let take = || -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        // Check first: a failed fallocate(2) keeps what it has allocated, which would be all of the node's free space.
        let (disk, has) = (rustix::fs::fstatvfs(&file)?, file.metadata()?.blocks() * 512);
        let (lacks, free) = (
            image_length(bytes).saturating_sub(has),
            disk.f_bavail * disk.f_frsize,
        );
        if lacks > free {
            let message = format!(
                "it needs {} MiB, and its disk has {} free",
                lacks >> 20,
                free >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, image_length(bytes))?;
        file.sync_all()
    };
    take().map_err(file_error("allocate space for", path))
}

/// Creates an image volume in an empty directory.
pub(super) fn create(volume: &Path, bytes: u64) -> Result<(), VolumeError> {
    let path = volume.join(IMAGE);
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    file.map_err(file_error("create", &path))?;
    preallocate(&path, bytes)?;
    // The mount point temporarily holds the initial contents of the file system.
    create_dir(&volume.join(MOUNT), 0o711)?;
    create_dir(&data_dir(volume), 0o777)?;
    format(&path, &volume.join(MOUNT)).map_err(file_error("create a file system in", &path))?;
    fs::remove_dir(data_dir(volume)).map_err(file_error("remove", &data_dir(volume)))?;
    preallocate(&path, bytes)?; // mke2fs zeroes blocks by punching holes
    let link = volume.join(DATA);
    symlink(Path::new(MOUNT).join(DATA), &link).map_err(file_error("create", &link))
}

/// Runs mke2fs(8), without reserved blocks for root and without rewriting blocks that are already zero.
fn format(path: &Path, content: &Path) -> io::Result<()> {
    let mut command = Command::new("mkfs.ext4");
    command.args(["-q", "-F", "-m", "0", "-b", &BLOCK_BYTES.to_string()]);
    command.args(["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1"]);
    super::device::run_mkfs(command.arg("-d").arg(content).arg(path))
}

/// Mounts the image unless it is mounted.
pub(super) fn mount(volume: &Path) -> Result<(), VolumeError> {
    let (path, place) = (volume.join(IMAGE), volume.join(MOUNT));
    let mount = || -> io::Result<()> {
        if is_mounted(&place)? {
            return Ok(());
        }
        // A container may still use the device. A second mount of the same device shares its file system.
        let (device, _open) = find_loop_device(&path)?.map_or_else(|| attach_loop_device(&path), Ok)?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        // The inode tables are already zero, and zeroing them again would punch holes in the file.
        Ok(nix::mount::mount(
            Some(&device),
            &place,
            Some("ext4"),
            flags,
            Some("noinit_itable"),
        )?)
    };
    mount().map_err(file_error("mount", &path))
}

/// Finds and opens the loop device of a file. The device stays attached while it is open (Documentation/ABI/testing/sysfs-block-loop).
fn find_loop_device(path: &Path) -> io::Result<Option<(PathBuf, File)>> {
    let (path, devices) = (path.canonicalize()?, Path::new("/sys/block"));
    let has_it = |name: &String| {
        // Only attached loop devices have this attribute.
        let backing_file = fs::read_to_string(devices.join(name).join("loop/backing_file"));
        backing_file.is_ok_and(|backing_file| Path::new(backing_file.trim_end_matches('\n')) == path)
    };
    let Some(name) = list_directory(devices)?.into_iter().find(has_it) else {
        return Ok(None);
    };
    let device = Path::new("/dev").join(&name);
    let open = File::open(&device)?;
    Ok(has_it(&name).then_some((device, open))) // it may have been detached meanwhile
}

pub(super) fn attach_loop_device(path: &Path) -> io::Result<(PathBuf, File)> {
    let open = |path: &Path| File::options().read(true).write(true).open(path);
    let file = open(path)?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(|error| io::Error::other(format!("the image is in use by another process: {error}")))?;
    let control = open(Path::new("/dev/loop-control"))
        .map_err(|error| io::Error::other(format!("no loop devices (the module `loop`): {error}")))?;
    for _ in 0..ATTACH_ATTEMPTS_MAX {
        let device = PathBuf::from(format!(
            "/dev/loop{}",
            loop_device::find_free_device(control.as_fd())?
        ));
        let opened = open(&device)?;
        match loop_device::attach(opened.as_fd(), file.as_fd()) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            attached => return attached.map(|()| (device, opened)),
        }
    }
    Err(io::Error::other(format!(
        "other processes took {ATTACH_ATTEMPTS_MAX} free loop devices in a row"
    )))
}

/// Grows a mounted image. Each step is idempotent. After a failure the space stays allocated, because ext4 may have grown into part of it.
pub(super) fn grow(volume: &Path, bytes: u64) -> Result<(), VolumeError> {
    let path = volume.join(IMAGE);
    preallocate(&path, bytes)?;
    let grow = || {
        let (_, device) = find_loop_device(&path)?
            .ok_or_else(|| io::Error::other("the image is not attached to a loop device"))?;
        loop_device::refresh_capacity(device.as_fd())?;
        let top = File::open(volume.join(MOUNT))?;
        loop_device::grow_ext4(top.as_fd(), image_length(bytes) / u64::from(BLOCK_BYTES))?;
        Ok(rustix::fs::syncfs(&top)?)
    };
    grow().map_err(file_error("grow", &path))
}

/// Unmounts the image if it is mounted. Its loop device is detached when the last container stops using it.
pub(super) fn unmount(volume: &Path) -> Result<(), VolumeError> {
    let place = volume.join(MOUNT);
    let unmount = || match is_mounted(&place)? {
        true => Ok(nix::mount::umount2(&place, MntFlags::MNT_DETACH)?),
        false => Ok(()),
    };
    unmount().map_err(file_error("unmount", &place))
}

/// Returns the bytes in use, or `None` if the image is not mounted.
pub(super) fn used_bytes(volume: &Path) -> io::Result<Option<u64>> {
    if !is_mounted(&volume.join(MOUNT))? {
        return Ok(None);
    }
    let found = rustix::fs::statvfs(volume.join(MOUNT))?;
    Ok(Some(
        found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize,
    ))
}

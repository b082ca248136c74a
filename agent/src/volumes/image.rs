//! Volumes that are a file system of their own in a file, and so have their size on any disk.
//!
//! | in the volume's directory | |
//! |---|---|
//! | `image` | ext4, with all its room taken from the disk |
//! | `mount` | where it is mounted while pods have it. They see `data` in it, and so no `lost+found` |
//! | `data` | a link to that, for people. Where nothing is mounted there is no empty directory to be taken for the volume |
//!
//! The kernel lets a file be attached and mounted twice, which ruins it. So a device that has it is looked for first, and the file is
//! locked: the device holds the lock for as long as it has the file, whatever becomes of the agent.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags};
use rustix::fs::{FallocateFlags, FlockOperation};
use sys::image::{self, BLOCK_BYTES};

use super::{DATA, VolumeError, failed, make_directory, names};
use crate::fs_util::is_mounted;

const IMAGE: &str = "image";
const MOUNT: &str = "mount";
/// The smallest: below it the journal would take most.
const BYTES_MIN: u64 = 16 << 20;
/// Free devices that are tried, where others take them at the same time.
const TRIES: usize = 16;

/// Whether the volume in this directory is an image.
pub(super) fn is_one(volume: &Path) -> bool {
    volume.join(IMAGE).is_file()
}

/// What pods see of it.
pub(super) fn data(volume: &Path) -> PathBuf {
    volume.join(MOUNT).join(DATA)
}

fn length(bytes: u64) -> u64 {
    bytes.max(BYTES_MIN).next_multiple_of(BLOCK_BYTES.into())
}

/// A write of a pod must not fail because others have filled the disk below.
fn take_room(path: &Path, bytes: u64) -> Result<(), VolumeError> {
    let take = || -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        // What a call takes before it fails stays taken, which would be all that the node has.
        let (disk, has) = (rustix::fs::fstatvfs(&file)?, file.metadata()?.blocks() * 512);
        let (lacks, free) = (length(bytes).saturating_sub(has), disk.f_bavail * disk.f_frsize);
        if lacks > free {
            let message = format!(
                "it needs {} MiB, and its disk has {} free",
                lacks >> 20,
                free >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, length(bytes))?;
        file.sync_all()
    };
    take().map_err(failed("take room for", path))
}

/// In an empty directory.
pub(super) fn make(volume: &Path, bytes: u64) -> Result<(), VolumeError> {
    let path = volume.join(IMAGE);
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    file.map_err(failed("create", &path))?;
    take_room(&path, bytes)?;
    // What the file system begins with stands where it will be mounted.
    make_directory(&volume.join(MOUNT), 0o711)?;
    make_directory(&data(volume), 0o777)?;
    format(&path, &volume.join(MOUNT)).map_err(failed("make a file system in", &path))?;
    fs::remove_dir(data(volume)).map_err(failed("remove", &data(volume)))?;
    take_room(&path, bytes)?; // mke2fs writes zeros by making holes
    let link = volume.join(DATA);
    symlink(Path::new(MOUNT).join(DATA), &link).map_err(failed("create", &link))
}

/// mke2fs(8): nothing is kept for root, and what is zeros already is not written.
fn format(path: &Path, content: &Path) -> io::Result<()> {
    let mut command = Command::new("mkfs.ext4");
    command.args(["-q", "-F", "-m", "0", "-b", &BLOCK_BYTES.to_string()]);
    command.args(["-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1"]);
    let output = command.arg("-d").arg(content).arg(path).output();
    let output =
        output.map_err(|error| io::Error::other(format!("mkfs.ext4 of the package e2fsprogs: {error}")))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "mkfs.ext4 ended with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

/// Unless it is mounted.
pub(super) fn mount(volume: &Path) -> Result<(), VolumeError> {
    let (path, place) = (volume.join(IMAGE), volume.join(MOUNT));
    let mount = || -> io::Result<()> {
        if is_mounted(&place)? {
            return Ok(());
        }
        // A container may still have it: a second mount of the same device is the same file system.
        let (device, _open) = attached(&path)?.map_or_else(|| attach(&path), Ok)?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        // The tables of inodes are zeros; writing them so would make holes in the file.
        Ok(nix::mount::mount(
            Some(&device),
            &place,
            Some("ext4"),
            flags,
            Some("noinit_itable"),
        )?)
    };
    mount().map_err(failed("mount", &path))
}

/// The device that has a file, which it keeps while it is open (Documentation/ABI/testing/sysfs-block-loop).
fn attached(path: &Path) -> io::Result<Option<(PathBuf, File)>> {
    let (path, devices) = (path.canonicalize()?, Path::new("/sys/block"));
    let has_it = |name: &String| {
        // Only loop devices that have a file have this one.
        let said = fs::read_to_string(devices.join(name).join("loop/backing_file"));
        said.is_ok_and(|said| Path::new(said.trim_end_matches('\n')) == path)
    };
    let Some(name) = names(devices)?.into_iter().find(has_it) else {
        return Ok(None);
    };
    let device = Path::new("/dev").join(&name);
    let open = File::open(&device)?;
    Ok(has_it(&name).then_some((device, open))) // it may have let go meanwhile
}

fn attach(path: &Path) -> io::Result<(PathBuf, File)> {
    let open = |path: &Path| File::options().read(true).write(true).open(path);
    let file = open(path)?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(|error| io::Error::other(format!("somebody else has it in use: {error}")))?;
    let control = open(Path::new("/dev/loop-control"))
        .map_err(|error| io::Error::other(format!("no loop devices (the module `loop`): {error}")))?;
    for _ in 0..TRIES {
        let device = PathBuf::from(format!("/dev/loop{}", image::free_device(control.as_fd())?));
        let opened = open(&device)?;
        match image::attach(opened.as_fd(), file.as_fd()) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            attached => return attached.map(|()| (device, opened)),
        }
    }
    Err(io::Error::other(format!(
        "others took {TRIES} free loop devices in a row"
    )))
}

/// One that is mounted. Each step may be done again; after a failure the room stays taken, as ext4 may have grown into a part of it.
pub(super) fn grow(volume: &Path, bytes: u64) -> Result<(), VolumeError> {
    let path = volume.join(IMAGE);
    take_room(&path, bytes)?;
    let grow = || {
        let (_, device) = attached(&path)?.ok_or_else(|| io::Error::other("no device has it"))?;
        image::follow_size(device.as_fd())?;
        let top = File::open(volume.join(MOUNT))?;
        image::grow_ext4(top.as_fd(), length(bytes) / u64::from(BLOCK_BYTES))?;
        Ok(rustix::fs::syncfs(&top)?)
    };
    grow().map_err(failed("grow", &path))
}

/// If it is mounted. Its device goes with the last container that has it.
pub(super) fn unmount(volume: &Path) -> Result<(), VolumeError> {
    let place = volume.join(MOUNT);
    let unmount = || match is_mounted(&place)? {
        true => Ok(nix::mount::umount2(&place, MntFlags::MNT_DETACH)?),
        false => Ok(()),
    };
    unmount().map_err(failed("unmount", &place))
}

/// What its files take; none while it is not mounted.
pub(super) fn used(volume: &Path) -> io::Result<Option<u64>> {
    if !is_mounted(&volume.join(MOUNT))? {
        return Ok(None);
    }
    let found = rustix::fs::statvfs(volume.join(MOUNT))?;
    Ok(Some(
        found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize,
    ))
}

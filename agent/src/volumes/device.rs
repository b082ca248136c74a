//! Static `local` volumes whose path is a block device. Each pod has its own mount, and the mounts of one device share its file system.
//!
//! The kubelet formats every device on which blkid(8) finds no signature, which includes encrypted data. Bulkhead formats only a device
//! that starts and ends with zeros. After a crash during formatting, the mount therefore fails until an administrator formats the device.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use nix::mount::MsFlags;
use rustix::fs::FlockOperation;

use crate::host::files::{FileError, create_dir, file_error};
use crate::host::mounts::is_mounted;

/// The supported values of `fsType`, starting with the default. All of them support idmapped mounts.
const FILE_SYSTEMS: [&str; 3] = ["ext4", "xfs", "btrfs"];
/// The length of the zeros at each end of a blank device. File systems, partition tables, LVM, LUKS and RAID have signatures there.
pub(super) const BLANK_BYTES: u64 = 1 << 20;

/// The treatment of a device without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfBlank {
    Format,
    Fail,
}

/// Follows symbolic links, such as those in /dev/disk.
pub(crate) fn is_block_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.file_type().is_block_device())
}

/// Mounts a device, unless `target` is a mount point already.
pub(crate) fn mount(device: &Path, fs_type: &str, if_blank: IfBlank, target: &Path) -> Result<(), FileError> {
    if is_mounted(target).map_err(file_error("inspect", target))? {
        return Ok(());
    }
    create_dir(target, 0o700)?;
    let fs_type = if fs_type.is_empty() {
        FILE_SYSTEMS[0]
    } else {
        fs_type
    };
    format_and_mount(device, fs_type, if_blank, target).map_err(file_error("mount", device))
}

fn format_and_mount(device: &Path, fs_type: &str, if_blank: IfBlank, target: &Path) -> io::Result<()> {
    if !FILE_SYSTEMS.contains(&fs_type) {
        return Err(io::Error::other(format!(
            "fsType must be one of {}",
            FILE_SYSTEMS.join(", ")
        )));
    }
    if fs::metadata(device)?.rdev() == fs::metadata(target)?.dev() {
        return Err(io::Error::other("the device holds the agent's run directory"));
    }
    // Two pods of one claim may start together, and only one may format. udev also takes this lock briefly.
    let file = File::open(device)?;
    rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
    if if_blank == IfBlank::Format && is_blank(&file)? {
        tracing::info!(device = %device.display(), fs_type, "formatting a blank device");
        let mut command = Command::new(format!("mkfs.{fs_type}"));
        // The program inherits the lock, so the lock lasts even if the agent is killed.
        run_mkfs(command.arg("-q").arg(device).stdin(file.try_clone()?))?;
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    match nix::mount::mount(Some(device), target, Some(fs_type), flags, None::<&str>) {
        Err(Errno::EINVAL) => Err(io::Error::other(format!(
            "the device has no valid {fs_type} file system: correct fsType, or repair or format the device"
        ))),
        mounted => Ok(mounted?),
    }
}

fn is_blank(mut device: &File) -> io::Result<bool> {
    let size = device.seek(SeekFrom::End(0))?;
    let length = size.min(BLANK_BYTES);
    let mut bytes = vec![0; length as usize];
    for offset in [0, size - length] {
        device.read_exact_at(&mut bytes, offset)?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Runs a program that creates a file system. The error includes its output.
pub(super) fn run_mkfs(command: &mut Command) -> io::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let package = if program == "mkfs.ext4" {
        " of the package e2fsprogs"
    } else {
        ""
    };
    let output = command
        .output()
        .map_err(|error| io::Error::other(format!("{program}{package}: {error}")))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "{program} exited with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

//! Reads the devices and limits of the node that a run's specification depends on.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use oci_spec::runtime::{LinuxDevice, LinuxDeviceType};
use runtime::{defaults, transient};

use crate::pod::files::{self, FileError};

/// The maximum number of node devices that a privileged container receives, which bounds its mount table.
const DEVICES_MAX: usize = 4_096;

/// Device nodes of the node, for privileged containers.
pub(super) fn node_devices() -> Result<Vec<LinuxDevice>, FileError> {
    let mut found = Vec::new();
    walk_devices(Path::new("/dev"), 0, &mut found)?;
    Ok(found)
}

fn walk_devices(directory: &Path, depth: u32, found: &mut Vec<LinuxDevice>) -> Result<(), FileError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if transient::is_transient(&error) => {
            return Err(files::file_error("list", directory)(error));
        }
        // A directory that has vanished or is unreadable has no devices to pass on.
        Err(_) => return Ok(()),
    };
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let own = defaults::DEVICES.iter().any(|(default, _, _)| *default == name);
        let made = ["pts", "shm", "mqueue", "fd", "ptmx", "console"].contains(&name.as_str());
        if found.len() >= DEVICES_MAX || (depth == 0 && (own || made)) {
            continue;
        }
        let Ok(meta) = fs::symlink_metadata(&path) else {
            continue;
        };
        let kind = meta.file_type();
        if kind.is_dir() && depth < 4 {
            walk_devices(&path, depth + 1, found)?;
        }
        let typ = match (kind.is_char_device(), kind.is_block_device()) {
            (true, _) => LinuxDeviceType::C,
            (_, true) => LinuxDeviceType::B,
            _ => continue,
        };
        let mut device = LinuxDevice::default();
        device
            .set_path(path)
            .set_typ(typ)
            .set_major(libc::major(meta.rdev()).into())
            .set_minor(libc::minor(meta.rdev()).into())
            .set_file_mode(Some(meta.mode() & 0o7777))
            .set_uid(Some(meta.uid()))
            .set_gid(Some(meta.gid()));
        found.push(device);
    }
    Ok(())
}

pub(super) fn memory_bytes() -> Result<i64, FileError> {
    let text = read_proc_file("/proc/meminfo")?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kibibytes = total.and_then(|rest| rest.split_whitespace().next()?.parse::<i64>().ok());
    Ok(kibibytes.unwrap_or(0).saturating_mul(1024))
}

/// The agent's own hard limit of open files. A higher limit needs a capability that the monitor may lack.
pub(super) fn own_open_files_limit() -> u64 {
    let most = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    most.unwrap_or(u64::MAX)
}

pub(super) fn own_oom_score_adj() -> Result<i32, FileError> {
    Ok(read_proc_file("/proc/self/oom_score_adj")?
        .trim()
        .parse()
        .unwrap_or(0))
}

/// Reads a small file of the kernel. A missing file is empty.
fn read_proc_file(path: &str) -> Result<String, FileError> {
    let text =
        transient::read_if_available(path.as_ref()).map_err(files::file_error("read", path.as_ref()))?;
    Ok(String::from_utf8_lossy(&text.unwrap_or_default()).into_owned())
}

//! Finds and removes mounts in the agent's mount namespace.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::mount::{MntFlags, umount2};

use super::files::{FileError, file_error};

/// Whether something is mounted on a directory.
pub(crate) fn is_mounted(path: &Path) -> io::Result<bool> {
    let above = path.parent().unwrap_or(path);
    Ok(path.exists() && fs::metadata(path)?.dev() != fs::metadata(above)?.dev())
}

/// Returns the mount points at or below a directory. It reads only the mount table, so an unresponsive server cannot block it.
pub(crate) fn mount_points(directory: &Path) -> Result<Vec<PathBuf>, FileError> {
    let table = Path::new("/proc/self/mountinfo");
    let text = fs::read_to_string(table).map_err(file_error("read", table))?;
    let points = text.lines().filter_map(|line| line.split(' ').nth(4));
    let points = points.map(|point| PathBuf::from(runtime::inspect::unescape(point)));
    Ok(points.filter(|point| point.starts_with(directory)).collect())
}

/// Unmounts everything below a directory, in reverse order because later mounts lie on top.
pub(crate) fn unmount_below(directory: &Path) -> Result<(), FileError> {
    for point in mount_points(directory)?.iter().rev() {
        umount2(point, MntFlags::MNT_DETACH).map_err(|error| file_error("unmount", point)(error.into()))?;
    }
    Ok(())
}

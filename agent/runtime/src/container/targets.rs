//! Target paths in the container's root for mounts, masked paths and read-only paths.

use std::path::{Component, Path, PathBuf};

use nix::libc;
use sys::path::{self, Resolve};

use super::StartError;
use super::plan_types::Target;
use super::process_plan::invalid;
use super::rootfs::c_path;

/// Maximum masked or read-only paths per container. Engines list a few dozen.
const RESTRICTED_PATHS_MAX: usize = 1024;
/// Maximum depth of a mount target. The plan stores a separate path for each ancestor directory.
pub const DEPTH_MAX: usize = 128;

/// Builds a target in the container's root. `..` is resolved lexically; it cannot escape the root.
pub(super) fn build_target(
    destination: &Path,
    resolve: Resolve,
    magic: Option<i64>,
) -> Result<Target, StartError> {
    let refuse = |reason: String| {
        // A prefix of the path is enough to identify it.
        let shown: String = destination.to_string_lossy().chars().take(64).collect();
        Err(invalid(format!("path {shown:?}"), reason))
    };
    if destination.as_os_str().len() >= libc::PATH_MAX as usize {
        return refuse(format!("longer than {} bytes", libc::PATH_MAX - 1));
    }
    let mut path = PathBuf::new();
    for part in destination.components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => {
                path.pop();
            }
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    if path.components().count() > DEPTH_MAX {
        return refuse(format!("deeper than {DEPTH_MAX} directories"));
    }
    let mut target = Target {
        prefixes: Vec::new(),
        names: Vec::new(),
        resolve,
        magic,
    };
    let mut prefix = PathBuf::new();
    for part in path.components() {
        prefix.push(part);
        target.prefixes.push(c_path(&prefix)?);
        target.names.push(c_path(Path::new(part.as_os_str()))?);
    }
    Ok(target)
}

/// Builds a masked or read-only target. A path below /proc must be on a real procfs (CVE-2023-28642).
fn restricted_target(path: &str) -> Result<Target, StartError> {
    if !path.starts_with('/') {
        return Err(invalid(path, "must be absolute"));
    }
    let magic = if path == "/proc" || path.starts_with("/proc/") {
        Some(path::PROC_MAGIC)
    } else {
        None
    };
    build_target(Path::new(path), Resolve::InRoot, magic)
}

/// Builds a list of masked or read-only targets.
pub(super) fn restricted_targets(field: &str, list: &Option<Vec<String>>) -> Result<Vec<Target>, StartError> {
    let list = list.as_deref().unwrap_or_default();
    if list.len() > RESTRICTED_PATHS_MAX {
        return Err(invalid(field, format!("more than {RESTRICTED_PATHS_MAX}")));
    }
    list.iter().map(|path| restricted_target(path)).collect()
}

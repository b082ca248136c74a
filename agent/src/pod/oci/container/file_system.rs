//! Prepares the writable layer and the mounts of a run.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use oci_spec::runtime::Mount;
use proto::v1::Container;

use crate::pod::files::{self, FileError, Owner, Paths};
use crate::pod::volume;

/// Creates the upper and work directories of a run's overlay.
pub(super) fn create_overlay_dirs(directory: &Path, owner: &Owner) -> Result<(PathBuf, PathBuf), FileError> {
    // Remove the remains of a failed attempt, because overlayfs needs both directories empty.
    files::remove_tree(directory)?;
    let (upper, work) = (directory.join("upper"), directory.join("work"));
    files::create_dir(directory, 0o711)?;
    files::create_dir(&upper, 0o755)?;
    files::create_dir(&work, 0o700)?;
    owner.set_label(&upper)?;
    owner.set_label(&work)?;
    Ok((upper, work))
}

/// The mounts of /etc/hosts, hostname, resolv.conf and the termination message file. A manifest's own mounts override them.
pub(super) fn shared_files(paths: &Paths, container: &Container, message: &Path) -> Vec<Mount> {
    let options = ["bind", "rprivate"];
    let context = container.security_context.as_ref();
    // containerd's two files follow the root (`linuxContainerMounts`). /etc/hosts is the kubelet's mount, which is always writable.
    let like_root: &[&str] = match context.and_then(|it| it.read_only_root_filesystem) {
        Some(true) => &["bind", "rprivate", "ro"],
        _ => &options,
    };
    let mut mounts: Vec<Mount> = [
        ("hosts", &options[..]),
        ("hostname", like_root),
        ("resolv.conf", like_root),
    ]
    .map(|(name, options)| volume::bind(&format!("/etc/{name}"), &paths.etc(name), options))
    .into();
    if !container.termination_message_path.is_empty() {
        mounts.push(volume::bind(
            &container.termination_message_path,
            message,
            &options,
        ));
    }
    mounts
}

/// Merges the mounts and sorts them by depth. For equal destinations, the later mount wins.
pub(super) fn merge_mounts(defaults: Vec<Mount>, own: Vec<Mount>) -> Vec<Mount> {
    let mut all: Vec<Mount> = Vec::new();
    for mount in defaults.into_iter().chain(own) {
        // Paths are compared by their components.
        all.retain(|other| other.destination() != mount.destination());
        all.push(mount);
    }
    all.sort_by_cached_key(|mount| mount.destination().components().count());
    all
}

/// Creates the working directory if the image lacks it, as other runtimes do. A path through anything but plain directories is left to
/// the runtime, which resolves it inside the container's root.
pub(super) fn create_working_dir(
    lowers: &[PathBuf],
    upper: &Path,
    cwd: &Path,
    owner: &Owner,
) -> Result<(), FileError> {
    let mut path = PathBuf::new();
    let mut missing = Vec::new();
    for part in cwd.components() {
        match part {
            Component::RootDir | Component::CurDir => continue,
            Component::Normal(name) => path.push(name),
            Component::ParentDir | Component::Prefix(_) => return Ok(()),
        }
        let found = lowers
            .iter()
            .find_map(|lower| fs::symlink_metadata(lower.join(&path)).ok());
        match found {
            Some(meta) if !meta.is_dir() => return Ok(()),
            Some(meta) if missing.iter().all(|(_, known)| *known) => {
                missing.push((path.clone(), true));
                let place = upper.join(&path);
                fs::create_dir(&place).map_err(files::file_error("create", &place))?;
                owner.assign(&place, meta.uid(), meta.gid())?;
                let mode = fs::Permissions::from_mode(meta.mode() & 0o7777);
                fs::set_permissions(&place, mode).map_err(files::file_error("set the mode of", &place))?;
            }
            _ => {
                missing.push((path.clone(), false));
                let place = upper.join(&path);
                files::create_dir(&place, 0o755)?;
                owner.assign(&place, 0, 0)?;
            }
        }
    }
    if missing.iter().all(|(_, known)| *known) {
        // The directory exists in the image, so remove the copies from the writable layer.
        if let Some(Component::Normal(first)) = cwd.components().nth(1) {
            files::remove_tree(&upper.join(first))?;
        }
    }
    Ok(())
}

//! Finds the volumes that a pod cannot use in a user namespace, by trying to idmap their sources.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use proto::v1::{PodSpec, Volume, VolumeMount};
use runtime::transient::is_transient;
use rustix::fs::{Mode, OFlags};

use super::{PrepareError, VolumeError, VolumeType, host_path, sub_path};
use crate::host::files::file_error;
use crate::host::idmap::maps_mount;
use crate::pod::files::Paths;

/// Returns the name of the first volume that needs the host's user namespace. Only the mounts of init and regular containers count.
pub(in crate::pod) fn find_unmappable(spec: &PodSpec, paths: &Paths) -> Result<Option<String>, PrepareError> {
    for volume in &spec.volumes {
        let containers = spec.init_containers.iter().chain(&spec.containers);
        let mounts = containers.flat_map(|container| &container.volume_mounts);
        let uses = BTreeSet::from_iter(mounts.filter(|it| it.name == volume.name).map(VolumeUse::new));
        match is_usable(spec, volume, &uses, paths) {
            // The check of an unused hostPath still creates it, and a later volume may be inside it.
            _ if uses.is_empty() => {}
            Ok(true) => {}
            Ok(false) => return Ok(Some(volume.name.clone())),
            Err(error) => return Err(PrepareError::new(&volume.name, error)),
        }
    }
    Ok(None)
}

/// Whether a hostPath is mounted without a mapping, because the kernel refuses one and the path needs none. The caller must make such a
/// mount read-only: new files would belong to the ids of one pod.
pub(super) fn is_mounted_unmapped(source: &Path, read_only: bool) -> Result<bool, VolumeError> {
    let check = || -> io::Result<bool> {
        let source = open(source)?;
        Ok(needs_no_mapping(&source, read_only)? && !maps_mount(source.as_fd(), true)?)
    };
    Ok(check().map_err(file_error("try an idmapped mount of", source))?)
}

/// The properties of a volume mount that affect its mapping.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VolumeUse<'a> {
    /// `None` for a `subPathExpr` whose variables are not known yet.
    sub_path: Option<&'a str>,
    read_only: bool,
}

impl<'a> VolumeUse<'a> {
    fn new(mount: &'a VolumeMount) -> Self {
        Self {
            sub_path: mount.sub_path_expr.is_empty().then_some(mount.sub_path.as_str()),
            read_only: mount.read_only,
        }
    }

    /// Opens the mount's source, and returns true with it. If the source does not exist yet, this opens its nearest ancestor and returns
    /// false. The submounts of an ancestor will not be part of the mount.
    fn open_source(&self, root: &Path) -> io::Result<(OwnedFd, bool)> {
        let wanted = Path::new(self.sub_path.unwrap_or_default());
        for path in wanted.ancestors().filter(|path| !path.as_os_str().is_empty()) {
            match sub_path::open(root, &path.to_string_lossy(), false, None) {
                Ok(source) => return Ok((source, path == wanted)),
                Err(error) if is_transient(&error) => return Err(error),
                // An init container may create or repair the path. Otherwise the container's start reports the error.
                Err(_) => {}
            }
        }
        for path in root.ancestors() {
            match open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                source => return Ok((source?, path == root && self.sub_path == Some(""))),
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }
}

/// Whether all mounts of a volume work in a user namespace.
fn is_usable(
    spec: &PodSpec,
    volume: &Volume,
    uses: &BTreeSet<VolumeUse<'_>>,
    paths: &Paths,
) -> Result<bool, VolumeError> {
    let (root, is_host_path) = match VolumeType::new(volume) {
        VolumeType::HostPath(host) => {
            let kubelet = host_path::kubelet_dir(&paths.kubelet, spec);
            host_path::prepare(&kubelet, host)?;
            (kubelet.to_host(&host.path), true)
        }
        VolumeType::Persistent(driver) => match driver.mount_source(paths, true) {
            Err(VolumeError::NfsNeedsHostUsers | VolumeError::CephNeedsHostUsers) => return Ok(false),
            source => (source?.path, false),
        },
        VolumeType::EmptyDir(_) | VolumeType::Config | VolumeType::Projected | VolumeType::Image => {
            return Ok(true);
        }
    };
    let works = |mount: &VolumeUse<'_>| -> io::Result<bool> {
        let (source, is_exact) = mount.open_source(&root)?;
        Ok(maps_mount(source.as_fd(), is_exact)?
            || is_host_path && needs_no_mapping(&source, mount.read_only)?)
    };
    for mount in uses {
        if !works(mount).map_err(file_error("try an idmapped mount of", &root))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a container can use a path although its owner appears as `nobody`. That is true for:
///
/// * a device node. The device cgroup allows only devices that every user may open, and a read-only mount does not prevent writes to them;
/// * a read-only mount of a path in /sys, /proc or /dev that every user may read. /dev/shm is excluded, because it has ordinary files.
fn needs_no_mapping(source: &OwnedFd, read_only: bool) -> io::Result<bool> {
    let link = sub_path::proc_fd_path(source);
    let meta = fs::metadata(&link)?;
    if meta.file_type().is_char_device() || meta.file_type().is_block_device() {
        return Ok(true);
    }
    if !read_only || meta.mode() & libc::S_IROTH == 0 {
        return Ok(false);
    }
    let path = fs::read_link(&link)?;
    let has_devices = path.starts_with("/dev") && meta.is_dir() && meta.dev() == fs::metadata("/dev")?.dev();
    Ok(has_devices || path.starts_with("/sys") || path.starts_with("/proc"))
}

fn open(path: &Path) -> io::Result<OwnedFd> {
    // O_PATH does not trigger an automount at the last component, unlike the runtime's bind mount. With O_DIRECTORY, it does.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags | OFlags::DIRECTORY, Mode::empty()) {
        Err(rustix::io::Errno::NOTDIR) => Ok(rustix::fs::open(path, flags, Mode::empty())?),
        directory => Ok(directory?),
    }
}

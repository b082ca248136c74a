//! The root file system as a detached tree: a bundle's directory, or an overlay of idmapped image layers.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::libc;
use sys::mount::{self, AttributeChange, FsContext};
use sys::path::{self, Resolve};
use sys::process::{self, CloneArgs};
use sys::socket;

use super::{StartError, host_error};
use crate::spec::IdRange;

/// overlayfs takes 500 lower layers (OVL_MAX_STACK).
const LOWERS_MAX: usize = 500;

pub(crate) fn c_path(path: &Path) -> Result<CString, StartError> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| StartError::Invalid {
        field: path.display().to_string(),
        reason: "NUL byte in a path".into(),
    })
}

fn path_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::Host {
        action,
        path: Some(path.to_owned()),
        source,
    }
}

/// Clones the directory's mount and its submounts as a detached tree. With `slave`, later host mounts propagate into the tree;
/// otherwise it is private.
pub(crate) fn clone_bundle_root(directory: &Path, slave: bool) -> Result<OwnedFd, StartError> {
    if !fs::metadata(directory)
        .map_err(path_error("open the root file system", directory))?
        .is_dir()
    {
        return Err(path_error("open the root file system", directory)(
            io::Error::from_raw_os_error(libc::ENOTDIR),
        ));
    }
    let tree = mount::clone_tree(path::cwd(), &c_path(directory)?, true)
        .map_err(path_error("open the root file system", directory))?;
    let change = AttributeChange {
        propagation: if slave { libc::MS_SLAVE } else { libc::MS_PRIVATE },
        ..AttributeChange::default()
    };
    mount::set_attributes(tree.as_fd(), change, true)
        .map_err(path_error("open the root file system", directory))?;
    Ok(tree)
}

/// Makes a tree private, so that mounts below it do not propagate to the host.
pub(crate) fn make_private(tree: BorrowedFd<'_>) -> io::Result<()> {
    mount::set_attributes(
        tree,
        AttributeChange {
            propagation: libc::MS_PRIVATE,
            ..AttributeChange::default()
        },
        true,
    )
}

/// Creates an overlay and also returns its layer trees ([`RootPlan::layers`](super::plan_types::RootPlan::layers)). The overlay is
/// `volatile`; otherwise every container exit would sync the whole underlying disk. The owner of `upper` must therefore discard
/// it after a power failure.
///
/// If the pod's IDs own the top layer, no layer is idmapped. Layers with other owners then provide only the contents of files, and the
/// layer above each of them has its metadata (Documentation/filesystems/overlayfs.rst, `metacopy`).
pub(crate) fn create_overlay(
    lowers: &[PathBuf],
    upper: &Path,
    work: &Path,
    users: Option<(BorrowedFd<'_>, Option<IdRange>)>,
    label: Option<&str>,
) -> Result<(OwnedFd, Vec<OwnedFd>), StartError> {
    if lowers.is_empty() || lowers.len() > LOWERS_MAX {
        return Err(StartError::Invalid {
            field: "rootfs.overlay.lowers".into(),
            reason: format!("{} layers; there must be 1 to {LOWERS_MAX}", lowers.len()),
        });
    }
    let mapping = LayerMapping::detect(lowers, users)?;
    let mut layers = Vec::with_capacity(lowers.len());
    for lower in lowers {
        let tree = mount::clone_tree(path::cwd(), &c_path(lower)?, false)
            .map_err(path_error("open the layer", lower))?;
        make_private(tree.as_fd()).map_err(path_error("open the layer", lower))?;
        if let Some((users, _)) = users
            && mapping == LayerMapping::Idmap
        {
            mount::idmap(tree.as_fd(), users, false).map_err(|source| StartError::IdmapLayer {
                path: lower.clone(),
                source,
            })?;
        }
        layers.push(tree);
    }
    let root = users.map_or(0, |(_, range)| range.map_or(0, |range| range.start));
    let directory = fs::File::open(upper).map_err(path_error("open the upper layer", upper))?;
    path::chown(directory.as_fd(), c"", root, root)
        .map_err(path_error("change the owner of the upper layer", upper))?;
    // "/" gets the mode of the upper directory, so copy the mode of the image's top layer.
    let mode = fs::metadata(&lowers[0])
        .map_err(path_error("open the layer", &lowers[0]))?
        .mode()
        & 0o7777;
    directory
        .set_permissions(fs::Permissions::from_mode(mode))
        .map_err(path_error("set the mode of", upper))?;
    let tree = match mount_overlay_by_fds(&layers, upper, work, label, mapping) {
        Err(error) if is_unsupported_by_kernel(&error) => {
            mount_overlay_by_paths(&layers, upper, work, label, mapping)
        }
        made => made,
    };
    match tree {
        // Before Linux 5.19, a layer can be idmapped, but overlayfs rejects it (fs/overlayfs/super.c, `ovl_mount_dir_noesc`).
        Err(StartError::Host { source, .. })
            if mapping != LayerMapping::None && source.raw_os_error() == Some(libc::EINVAL) =>
        {
            let path = lowers[0].clone();
            Err(StartError::IdmapLayer { path, source })
        }
        tree => Ok((tree?, layers)),
    }
}

/// Mounts image layers at `target` in the caller's mount namespace, with the owners and the label that a container's root would have.
/// The mount is read-only, `nosuid` and `nodev`. `upper` and `work` are empty directories: overlayfs needs them for a single layer.
pub fn mount_read_only_overlay(
    lowers: &[PathBuf],
    upper: &Path,
    work: &Path,
    users: Option<(BorrowedFd<'_>, IdRange)>,
    label: Option<&str>,
    target: &Path,
) -> Result<(), StartError> {
    let users = users.map(|(namespace, range)| (namespace, Some(range)));
    let (tree, _layers) = create_overlay(lowers, upper, work, users, label)?;
    let change = AttributeChange {
        set: mount::MOUNT_ATTR_RDONLY | mount::MOUNT_ATTR_NOSUID | mount::MOUNT_ATTR_NODEV,
        ..AttributeChange::default()
    };
    mount::set_attributes(tree.as_fd(), change, false).map_err(host_error("make the overlay read-only"))?;
    mount::attach_at(tree.as_fd(), &c_path(target)?).map_err(path_error("mount the overlay on", target))
}

/// The way in which the files of the layers get owners in the container's user namespace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LayerMapping {
    /// The layers already have the right owners.
    None,
    Idmap,
    Metacopy,
}

impl LayerMapping {
    fn detect(
        lowers: &[PathBuf],
        users: Option<(BorrowedFd<'_>, Option<IdRange>)>,
    ) -> Result<Self, StartError> {
        let Some((_, range)) = users else {
            return Ok(Self::None);
        };
        for (index, lower) in lowers.iter().enumerate() {
            if !is_owned_by_pod(lower, range)? {
                return Ok(if index == 0 { Self::Idmap } else { Self::Metacopy });
            }
        }
        Ok(Self::None)
    }
}

/// Whether the layer is already owned by the pod's IDs. The agent creates such copies on file systems without idmapped mounts.
fn is_owned_by_pod(lower: &Path, range: Option<IdRange>) -> Result<bool, StartError> {
    let owner = fs::metadata(lower)
        .map_err(path_error("open the layer", lower))?
        .uid();
    Ok(range.is_some_and(|range| owner.checked_sub(range.start).is_some_and(|id| id < range.count)))
}

/// Whether the error indicates an overlayfs without support for `lowerdir+` (before 6.5) or descriptors (before 6.13).
/// Kernels such as 6.12 return EBADF, because their fsconfig(2) rejects the `O_PATH` descriptor of a detached tree.
fn is_unsupported_by_kernel(error: &StartError) -> bool {
    let StartError::Host { source, .. } = error else {
        return false;
    };
    matches!(
        source.raw_os_error(),
        Some(libc::EOPNOTSUPP | libc::EINVAL | libc::EBADF)
    )
}

fn mount_overlay_by_fds(
    layers: &[OwnedFd],
    upper: &Path,
    work: &Path,
    label: Option<&str>,
    mapping: LayerMapping,
) -> Result<OwnedFd, StartError> {
    let overlay = FsContext::open(c"overlay").map_err(host_error("mount the overlay"))?;
    let set = || -> io::Result<()> {
        overlay.string(c"source", c"bulkhead")?;
        for layer in layers {
            overlay.fd(c"lowerdir+", layer.as_fd())?;
        }
        // Pass the upper and work directories as descriptors too, because fsconfig(2) limits a string value to 255 bytes.
        overlay.fd(c"upperdir", fs::File::open(upper)?.as_fd())?;
        overlay.fd(c"workdir", fs::File::open(work)?.as_fd())?;
        overlay.flag(c"volatile")?;
        if mapping == LayerMapping::Metacopy {
            overlay.string(c"metacopy", c"on")?;
        }
        if let Some(label) = label {
            overlay.string(c"context", &CString::new(label)?)?;
        }
        Ok(())
    };
    set().map_err(host_error("mount the overlay"))?;
    overlay.mount(0).map_err(host_error("mount the overlay"))
}

/// Fallback for older kernels: a child attaches the layers in its own mount namespace, mounts the overlay by path, and sends back
/// a detached clone.
fn mount_overlay_by_paths(
    layers: &[OwnedFd],
    upper: &Path,
    work: &Path,
    label: Option<&str>,
    mapping: LayerMapping,
) -> Result<OwnedFd, StartError> {
    let writable = [c_path(upper)?, c_path(work)?];
    let upper = fs::File::open(upper).map_err(path_error("open the upper layer", upper))?;
    let work = fs::File::open(work).map_err(path_error("open the work directory", work))?;
    let fd = |file: BorrowedFd<'_>| std::os::fd::AsRawFd::as_raw_fd(&file);
    let mut names = Vec::with_capacity(layers.len());
    let mut lowerdir = String::new();
    for (index, layer) in layers.iter().enumerate() {
        names.push(
            CString::new(index.to_string())
                .map_err(|_| host_error("mount the overlay")(io::ErrorKind::InvalidInput.into()))?,
        );
        if index > 0 {
            lowerdir.push(':');
        }
        lowerdir.push_str(&format!("/proc/self/fd/{}", fd(layer.as_fd())));
    }
    let mut options = format!(
        "lowerdir={lowerdir},upperdir=/proc/self/fd/{},workdir=/proc/self/fd/{},volatile",
        fd(upper.as_fd()),
        fd(work.as_fd())
    );
    if mapping == LayerMapping::Metacopy {
        options.push_str(",metacopy=on");
    }
    if let Some(label) = label {
        options.push_str(&format!(",context=\"{label}\""));
    }
    if options.len() >= OPTIONS_MAX {
        return Err(StartError::Invalid {
            field: "rootfs.overlay.lowers".into(),
            reason: format!("{} layers are too many for this kernel", layers.len()),
        });
    }
    let options = CString::new(options).map_err(|_| StartError::Invalid {
        field: "linux.mountLabel".into(),
        reason: "NUL byte".into(),
    })?;
    let (ours, theirs) = socket::seqpacket_pair().map_err(host_error("create a socket pair"))?;
    let body = || {
        let made = reopen(&writable[0], upper.as_fd())
            .and_then(|()| reopen(&writable[1], work.as_fd()))
            .and_then(|()| mount_overlay_in_child(layers, &names, &options));
        let sent = match made {
            Ok(tree) => socket::send_fds(theirs.as_fd(), &0i32.to_le_bytes(), &[tree.as_fd()]),
            Err(error) => socket::send(
                theirs.as_fd(),
                &error.raw_os_error().unwrap_or(libc::EIO).to_le_bytes(),
            ),
        };
        i32::from(sent.is_err())
    };
    let args = CloneArgs {
        flags: libc::CLONE_NEWNS as u64,
        exit_signal: libc::SIGCHLD,
        cgroup: None,
    };
    let pid = process::spawn(args, body).map_err(host_error("start a helper process"))?;
    drop(theirs);
    let mut errno = [0; 4];
    let answer = socket::recv_fds(ours.as_fd(), &mut errno);
    process::wait_pid(pid).map_err(host_error("wait for a helper process"))?;
    match answer.map_err(host_error("read from a helper process"))? {
        (4, mut fds) if fds.len() == 1 => Ok(fds.remove(0)),
        (4, _) => Err(host_error("mount the overlay")(io::Error::from_raw_os_error(
            i32::from_le_bytes(errno),
        ))),
        _ => Err(host_error("mount the overlay")(
            io::ErrorKind::UnexpectedEof.into(),
        )),
    }
}

/// mount(2) accepts at most one page of options.
pub(super) const OPTIONS_MAX: usize = 4096;

/// Reopens a directory in this mount namespace under the same descriptor number. overlayfs rejects directories that were opened
/// in another mount namespace.
fn reopen(path: &CString, number: BorrowedFd<'_>) -> io::Result<()> {
    let own = path::open(
        path::cwd(),
        path,
        libc::O_RDONLY | libc::O_DIRECTORY,
        0,
        Resolve::Unrestricted,
    )?;
    sys::fd::dup_onto(own.as_fd(), std::os::fd::AsRawFd::as_raw_fd(&number))
}

/// Mounts the overlay in the child's own mount namespace. Does not allocate.
fn mount_overlay_in_child(layers: &[OwnedFd], names: &[CString], options: &CString) -> io::Result<OwnedFd> {
    mount::mount(None, c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
    let scratch = FsContext::open(c"tmpfs")?.mount(0)?;
    mount::attach_at(scratch.as_fd(), super::STAGING_MOUNT_POINT)?;
    for (layer, name) in layers.iter().zip(names) {
        path::mkdir(scratch.as_fd(), name, 0o700)?;
        let place = path::open(
            scratch.as_fd(),
            name,
            libc::O_PATH | libc::O_DIRECTORY,
            0,
            Resolve::NoLinks,
        )?;
        mount::attach(layer.as_fd(), place.as_fd())?;
    }
    path::mkdir(scratch.as_fd(), c"root", 0o700)?;
    path::fchdir(scratch.as_fd())?;
    mount::mount(Some(c"bulkhead"), c"root", Some(c"overlay"), 0, Some(options))?;
    mount::clone_tree(path::cwd(), c"root", false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_directory(parent: &Path, name: &str) -> PathBuf {
        let path = parent.join(name);
        fs::create_dir(&path).unwrap();
        path
    }

    /// Kernels before 6.13 use the path-based fallback. It also works on later kernels, so it is tested everywhere.
    #[test]
    fn overlay_merges_layers_when_mounted_by_fd_or_by_path() {
        let temp = tempfile::tempdir().unwrap();
        let lowers = [
            create_directory(temp.path(), "top"),
            create_directory(temp.path(), "bottom"),
        ];
        fs::write(lowers[0].join("a"), "top").unwrap();
        fs::write(lowers[1].join("a"), "bottom").unwrap();
        fs::write(lowers[1].join("b"), "bottom").unwrap();
        // The top layer has only the metadata of this file.
        fs::write(lowers[1].join("c"), "shared").unwrap();
        let metadata = fs::File::create(lowers[0].join("c")).unwrap();
        metadata.set_len(6).unwrap();
        path::set_xattr(metadata.as_fd(), c"trusted.overlay.metacopy", b"").unwrap();
        for way in ["descriptors", "paths"] {
            let (upper, work) = (
                create_directory(temp.path(), &format!("{way}-u")),
                create_directory(temp.path(), &format!("{way}-w")),
            );
            let layers: Vec<OwnedFd> = lowers
                .iter()
                .map(|lower| mount::clone_tree(path::cwd(), &c_path(lower).unwrap(), false).unwrap())
                .collect();
            let tree = match way {
                "descriptors" => mount_overlay_by_fds(&layers, &upper, &work, None, LayerMapping::Metacopy),
                _ => mount_overlay_by_paths(&layers, &upper, &work, None, LayerMapping::Metacopy),
            };
            if tree.as_ref().is_err_and(is_unsupported_by_kernel) && way == "descriptors" {
                testkit::skip(
                    "overlay_merges_layers_when_mounted_by_fd_or_by_path",
                    "partly: the kernel does not accept overlay layers as descriptors",
                );
                continue;
            }
            let tree = tree.unwrap();
            for (name, content) in [(c"a", "top"), (c"b", "bottom"), (c"c", "shared")] {
                let file = path::open(tree.as_fd(), name, libc::O_RDONLY, 0, Resolve::NoLinks).unwrap();
                assert_eq!(
                    io::read_to_string(fs::File::from(file)).unwrap(),
                    content,
                    "{way}"
                );
            }
        }
    }
}

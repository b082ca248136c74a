//! Creates device nodes in the container's /dev, or at the configured paths in the root file system.

use std::cell::RefCell;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::libc;
use oci_spec::runtime::{LinuxDevice, LinuxDeviceType, Mount};
use sys::mount;
use sys::path::{self, Resolve};

use super::mounts::{MountContext, normalize_path, populate_dev};

/// Creates a device node. Accepts an existing node of the same type and number.
pub(super) fn create_node(
    dir: BorrowedFd<'_>,
    name: &CStr,
    mode: u32,
    device: u64,
    uid: u32,
    gid: u32,
) -> io::Result<()> {
    match path::mknod(dir, name, mode, device) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let found = path::open(dir, name, libc::O_PATH | libc::O_NOFOLLOW, 0, Resolve::NoLinks)?;
            let stat = path::stat(found.as_fd())?;
            if stat.mode & libc::S_IFMT != mode & libc::S_IFMT || stat.rdev != device {
                return Err(error);
            }
        }
        result => result?,
    }
    path::chown(dir, name, uid, gid)
}

/// A device node to bind-mount from the host because mknod is not permitted, as in any user namespace.
#[derive(Debug)]
pub(super) struct BindDevice {
    /// The path in the container.
    pub(super) path: PathBuf,
    kind: u32,
    device: u64,
}

impl BindDevice {
    /// Clones the host's node, which must have the same path and number, as a detached mount.
    pub(super) fn clone_host_node(&self) -> io::Result<OwnedFd> {
        let name = CString::new(self.path.as_os_str().as_encoded_bytes())?;
        let file = path::open(path::cwd(), &name, libc::O_PATH, 0, Resolve::Unrestricted)?;
        let stat = path::stat(file.as_fd())?;
        if stat.mode & libc::S_IFMT != self.kind || stat.rdev != self.device {
            return Err(io::Error::other(format!(
                "the host's {} is a different device, and a user namespace cannot create device nodes",
                self.path.display()
            )));
        }
        mount::clone_tree(file.as_fd(), c"", false)
    }
}

/// Creates a device node, or adds it to `bound` if mknod is not permitted.
pub(super) fn create_or_bind_node(
    dir: BorrowedFd<'_>,
    name: &CStr,
    place: PathBuf,
    node: DeviceNode,
    bound: &RefCell<Vec<BindDevice>>,
) -> io::Result<()> {
    match create_node(dir, name, node.mode, node.device, node.uid, node.gid) {
        Err(error)
            if error.raw_os_error() == Some(libc::EPERM) && node.mode & libc::S_IFMT != libc::S_IFIFO =>
        {
            bound.borrow_mut().push(BindDevice {
                path: place,
                kind: node.mode & libc::S_IFMT,
                device: node.device,
            });
            // Create the mount point now, because /dev may become read-only.
            create_node(dir, name, libc::S_IFREG, 0, node.uid, node.gid)
        }
        made => made,
    }
}

/// Arguments for mknod(2) and chown(2).
#[derive(Clone, Copy, Debug)]
pub(super) struct DeviceNode {
    pub(super) mode: u32,
    pub(super) device: u64,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// Treats `AlreadyExists` as success.
pub(super) fn ignore_already_exists(made: io::Result<()>) -> io::Result<()> {
    match made {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Creates a device node and its parent directories below `below`, without following symlinks.
pub(super) fn create_device(
    below: BorrowedFd<'_>,
    inside: &Path,
    device: &LinuxDevice,
    context: &MountContext<'_>,
) -> io::Result<()> {
    let own = |id: u32, root: u32| root.checked_add(id).ok_or(io::ErrorKind::InvalidInput);
    let open = |dir: BorrowedFd<'_>, name: &CStr| {
        path::open(dir, name, libc::O_RDONLY | libc::O_DIRECTORY, 0, Resolve::NoLinks)
    };
    let names: Vec<CString> = inside
        .components()
        .map(|part| CString::new(part.as_os_str().as_encoded_bytes()))
        .collect::<Result<_, _>>()?;
    if names.iter().any(|name| name.as_c_str() == c"..") {
        return Err(io::Error::other(format!(
            "device path {} contains '..'",
            device.path().display()
        )));
    }
    let Some((last, parents)) = names.split_last() else {
        return Ok(());
    };
    let mut dir = open(below, c".")?;
    for name in parents {
        // A hook in the container's user namespace may add symlinks to a new directory, such as /dev/dri.
        let created = path::mkdir(dir.as_fd(), name, 0o755);
        ignore_already_exists(
            created.and_then(|()| path::chown(dir.as_fd(), name, context.root_uid, context.root_gid)),
        )?;
        dir = open(dir.as_fd(), name)?;
    }
    let kind = match device.typ() {
        LinuxDeviceType::B => libc::S_IFBLK,
        LinuxDeviceType::P => libc::S_IFIFO,
        _ => libc::S_IFCHR,
    };
    let number = match device.typ() {
        LinuxDeviceType::P => 0,
        _ => path::makedev(device.major() as u32, device.minor() as u32),
    };
    let mode = kind | device.file_mode().unwrap_or(0o666) & 0o7777;
    let uid = own(device.uid().unwrap_or(0), context.root_uid)?;
    let gid = own(device.gid().unwrap_or(0), context.root_gid)?;
    let node = DeviceNode {
        mode,
        device: number,
        uid,
        gid,
    };
    create_or_bind_node(
        dir.as_fd(),
        last,
        normalize_path(device.path()),
        node,
        &context.bind_devices,
    )
}

/// Creates device nodes in the root file system itself: the devices outside /dev, and all devices if nothing is mounted on /dev.
/// A bind-mounted /dev is left unchanged.
pub(super) fn create_in_rootfs(mounts: &[Mount], context: &MountContext<'_>) -> io::Result<()> {
    let mounted = mounts
        .iter()
        .any(|mount| normalize_path(mount.destination()) == Path::new("/dev"));
    let old = path::umask(0); // all users need access to the nodes
    let made = (|| {
        if !mounted {
            ignore_already_exists(path::mkdir(context.root, c"dev", 0o755))?;
            let flags = libc::O_RDONLY | libc::O_DIRECTORY;
            let dev = path::open(context.root, c"dev", flags, 0, Resolve::NoLinks)?;
            populate_dev(dev.as_fd(), context)?;
        }
        for device in context.devices {
            let place = normalize_path(device.path());
            if !place.starts_with("/dev") {
                let inside = place.strip_prefix("/").map_err(|_| {
                    io::Error::other(format!("device path {} is not absolute", place.display()))
                })?;
                create_device(context.root, inside, device, context)?;
            }
        }
        Ok(())
    })();
    path::umask(old);
    made
}

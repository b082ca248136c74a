//! Prepares the configured mounts. The parent creates bind mounts and /dev as detached trees. Other mounts become instructions
//! for the child, because only the child is in the namespaces that proc, sysfs, mqueue and devpts belong to.

use std::cell::{Cell, RefCell};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::libc;
use oci_spec::runtime::{LinuxDevice, LinuxIdMapping, Mount};
use sys::mount::{self, AttributeChange, FsContext};
use sys::path::{self, Resolve};

use super::idmap::idmap;
use super::mount_options::{self, MountOptions};
use super::plan_types::{MountKind, MountPlan};
use super::process_plan::invalid;
use super::rootfs::{self, c_path};
use super::targets::build_target;
use super::{StartError, cgroup_mounts, copyup, devices, host_error, proc_mounts};
use crate::cgroup::Cgroup;

/// Maximum mounts per container, including cgroup hierarchies. Every later clone copies the mount table.
pub const MOUNTS_MAX: usize = 1024;

/// The inputs for planning mounts.
pub(super) struct MountContext<'a> {
    /// The container's root file system.
    pub(super) root: BorrowedFd<'a>,
    /// The container's user namespace, if it already exists.
    pub(super) user_namespace: Option<BorrowedFd<'a>>,
    /// The container has or will have a user namespace.
    pub(super) has_user_namespace: bool,
    pub(super) root_uid: u32,
    pub(super) root_gid: u32,
    pub(super) cgroup: &'a Cgroup,
    pub(super) cgroup_namespace: bool,
    pub(super) devices: &'a [LinuxDevice],
    pub(super) terminal: bool,
    pub(super) bundle: &'a Path,
    /// SELinux label of the file systems created for the container.
    pub(super) label: Option<&'a str>,
    /// Devices that mknod could not create and that must be bind-mounted, in the order of `plan`'s mounts.
    pub(super) bind_devices: RefCell<Vec<devices::BindDevice>>,
    /// The /dev that [`precreate_dev`] created for these IDs.
    pub(super) precreated_dev: Cell<Option<OwnedFd>>,
    /// Read-only bind mounts in which the child may need to create other mount points. They become read-only last.
    pub(super) deferred_readonly: Vec<PathBuf>,
    /// mountinfo must list the mounts in configuration order.
    pub(super) ordered_mountinfo: bool,
    /// The container uses the host's network namespace, so sysfs shows the host's interfaces and mounting it may be denied.
    pub(super) host_network: bool,
    /// The container uses the host's IPC namespace and message queues.
    pub(super) host_ipc: bool,
    /// The ID mappings from the configuration.
    pub(super) uid_mappings: &'a [LinuxIdMapping],
    pub(super) gid_mappings: &'a [LinuxIdMapping],
}

impl MountContext<'_> {
    fn root_ids(&self) -> (u32, u32) {
        (self.root_uid, self.root_gid)
    }
}

/// Rejects mounts that are invalid on any host. Does not access the file system.
pub(super) fn validate(mounts: &[Mount]) -> Result<(), StartError> {
    if mounts.len() > MOUNTS_MAX {
        return Err(invalid("mounts", format!("more than {MOUNTS_MAX}")));
    }
    for (index, mount) in mounts.iter().enumerate() {
        let field = format!("mounts[{index}]");
        let options = mount_options::parse(mount.options().as_deref().unwrap_or_default());
        let kind = validate_mount(&field, mount, &options)?;
        build_target(mount.destination(), Resolve::InRoot, None)?;
        if let Some(source) = mount.source() {
            c_path(source)?;
        }
        field_c_string(&field, kind)?;
        for (key, value) in &options.data {
            field_c_string(&field, key)?;
            field_c_string(&field, value.as_deref().unwrap_or_default())?;
        }
    }
    Ok(())
}

/// Validates a mount and returns its type.
fn validate_mount<'a>(field: &str, mount: &'a Mount, options: &MountOptions) -> Result<&'a str, StartError> {
    let kind = mount_type(field, mount, options)?;
    proc_mounts::validate_destination(field, mount, kind)?;
    Ok(kind)
}

fn mount_type<'a>(field: &str, mount: &'a Mount, options: &MountOptions) -> Result<&'a str, StartError> {
    if mount.destination().as_os_str().is_empty() {
        return Err(invalid(field, "no destination"));
    }
    let kind = mount.typ().as_deref().unwrap_or("none");
    if !options.bind && kind != "bind" {
        return Ok(kind);
    }
    if mount.source().is_none() {
        return Err(invalid(field, "a bind mount without a source"));
    }
    // Options with a value (`size=`, `mode=`) configure a file system, and mount(2) ignores them for a bind mount. An unknown
    // option without a value may be a misspelled restriction.
    let unknown = |(key, value): &&(String, Option<String>)| {
        value.is_none() && !mount_options::SUPERBLOCK_FLAGS.contains(&key.as_str())
    };
    if let Some((name, _)) = options.data.iter().find(unknown) {
        return Err(invalid(field, format!("unknown option of a bind mount: {name}")));
    }
    Ok("bind")
}

/// Prepares all mounts in order.
pub(super) fn plan(mounts: &[Mount], context: &MountContext<'_>) -> Result<Vec<MountPlan>, StartError> {
    devices::create_in_rootfs(mounts, context).map_err(host_error("create device nodes"))?;
    let mut plans = Vec::new();
    plan_bind_devices(context, &mut plans)?;
    for (index, mount) in mounts.iter().enumerate() {
        let field = format!("mounts[{index}]");
        let options = mount_options::parse(mount.options().as_deref().unwrap_or_default());
        let kind = validate_mount(&field, mount, &options)?;
        if kind == "bind" {
            plans.push(plan_bind(&field, mount, &options, context)?);
            continue;
        }
        match kind {
            "cgroup" | "cgroup2" => cgroup_mounts::plan_mounts(mount, &options, context, &mut plans)?,
            "tmpfs" if normalize_path(mount.destination()) == Path::new("/dev") => {
                plans.push(MountPlan {
                    target: build_target(mount.destination(), Resolve::InRoot, None)?,
                    kind: MountKind::Tree {
                        tree: create_dev(mount, &options, context)?,
                        directory: true,
                        unbindable: None,
                        again: false,
                    },
                });
                plan_bind_devices(context, &mut plans)?;
            }
            "tmpfs" if options.copy_up => plans.push(plan_copyup(&field, mount, &options, context)?),
            _ => plans.push(plan_new_filesystem(&field, mount, kind, &options, context)?),
        }
        if plans.len() > MOUNTS_MAX {
            return Err(invalid("mounts", format!("more than {MOUNTS_MAX}")));
        }
    }
    for mount in mounts.iter().filter(|mount| is_deferred_readonly(mount, context)) {
        plans.push(MountPlan {
            target: build_target(mount.destination(), Resolve::InRoot, None)?,
            kind: MountKind::Change {
                change: READONLY,
                recursive: false,
            },
        });
    }
    if context.ordered_mountinfo {
        let mut made = false;
        for plan in &mut plans {
            match &mut plan.kind {
                MountKind::Tree { again, .. } => *again = made,
                MountKind::New { .. } | MountKind::Nested { .. } | MountKind::Overlay { .. } => made = true,
                MountKind::Change { .. } => {}
            }
        }
    }
    Ok(plans)
}

pub(super) const READONLY: AttributeChange = AttributeChange {
    set: mount::MOUNT_ATTR_RDONLY,
    clear: 0,
    propagation: 0,
};

fn is_deferred_readonly(mount: &Mount, context: &MountContext<'_>) -> bool {
    let place = normalize_path(mount.destination());
    context.deferred_readonly.contains(&place)
}

/// Plans the pending device bind mounts. Call it after planning the mount that contains them.
fn plan_bind_devices(context: &MountContext<'_>, plans: &mut Vec<MountPlan>) -> Result<(), StartError> {
    for device in context.bind_devices.take() {
        let tree = device.clone_host_node().map_err(|source| StartError::Host {
            action: "bind the host's device",
            path: Some(device.path.clone()),
            source,
        })?;
        plans.push(MountPlan {
            target: build_target(&device.path, Resolve::InRoot, None)?,
            kind: MountKind::Tree {
                tree,
                directory: false,
                again: false,
                unbindable: None,
            },
        });
    }
    Ok(())
}

pub(super) fn normalize_path(path: &Path) -> PathBuf {
    path.components().collect()
}

/// Plans a tmpfs that is initialized with the image's files at its mount point.
fn plan_copyup(
    field: &str,
    mount: &Mount,
    options: &MountOptions,
    context: &MountContext<'_>,
) -> Result<MountPlan, StartError> {
    let place = build_target(mount.destination(), Resolve::InRoot, None)?;
    let top = copyup::RootAttributes::from_options(field, options, context)?;
    let make = || -> io::Result<OwnedFd> {
        let tree = configure_tmpfs(mount, options, context.root_ids(), context.label)?
            .mount(options.change.set & !mount::MOUNT_ATTR_RDONLY)?;
        if let Some(path) = place.prefixes.last() {
            copyup::copy(context.root, path, tree.as_fd())?;
        }
        top.apply(tree.as_fd())?;
        let change = AttributeChange {
            propagation: 0,
            ..options.change
        };
        mount::set_attributes(tree.as_fd(), change, false)?;
        Ok(tree)
    };
    if options.idmap.is_some() || mount.uid_mappings().is_some() {
        return Err(invalid(field, "only bind mounts can be idmapped"));
    }
    let tree = make().map_err(|source| StartError::Host {
        action: "create a tmpfs with the image's files for",
        path: Some(mount.destination().clone()),
        source,
    })?;
    Ok(MountPlan {
        target: place,
        kind: MountKind::Tree {
            tree,
            directory: true,
            unbindable: None,
            again: false,
        },
    })
}

/// Plans a file system that the child creates.
fn plan_new_filesystem(
    field: &str,
    mount: &Mount,
    kind: &str,
    options: &MountOptions,
    context: &MountContext<'_>,
) -> Result<MountPlan, StartError> {
    if options.idmap.is_some() || mount.uid_mappings().is_some() {
        return Err(invalid(field, "only bind mounts can be idmapped"));
    }
    if kind == "sysfs" && context.has_user_namespace && context.host_network {
        return Err(invalid(
            field,
            "sysfs requires a network namespace that the container's user namespace owns; bind-mount /sys instead",
        ));
    }
    // Forbid symlinks. If procfs were redirected away from the path that masks and label writes use, that path could be a fake
    // (CVE-2023-27561, CVE-2019-19921).
    let resolve = if matches!(kind, "proc" | "sysfs") {
        Resolve::NoLinks
    } else {
        Resolve::InRoot
    };
    if kind == "overlay" {
        return plan_overlay(field, mount, options);
    }
    let mut data = Vec::new();
    if let Some(source) = mount.source() {
        data.push((c"source".to_owned(), Some(c_path(source)?)));
    }
    for (key, value) in &options.data {
        data.push((
            field_c_string(field, key)?,
            value
                .as_ref()
                .map(|value| field_c_string(field, value))
                .transpose()?,
        ));
    }
    if kind == "tmpfs" && !options.data.iter().any(|(key, _)| key == "mode") {
        // As in runc, use the mode of the covered directory.
        let place = build_target(mount.destination(), resolve, None)?;
        let whole = place.prefixes.last().map_or(c".", |path| path.as_c_str());
        if let Ok(found) = path::open(context.root, whole, libc::O_PATH | libc::O_DIRECTORY, 0, resolve) {
            let stat = path::stat(found.as_fd()).map_err(host_error("stat a mount point"))?;
            let mode = format!("{:o}", stat.mode & 0o7777);
            data.push((c"mode".to_owned(), Some(field_c_string(field, &mode)?)));
        }
    }
    let mut root_label = None;
    if let Some(label) = context.label {
        match kind {
            "tmpfs" | "devpts" | "ramfs" => {
                data.push((c"context".to_owned(), Some(field_c_string(field, label)?)));
            }
            // The superblock already exists with the IPC namespace, so a later `context` option fails with EINVAL ("same
            // superblock, different security settings", Linux security/selinux/hooks.c, selinux_set_mnt_opts). Label the
            // directory instead; queues inherit its type. Never relabel the host's mqueue.
            "mqueue" if !context.host_ipc && options.change.set & mount::MOUNT_ATTR_RDONLY == 0 => {
                root_label = Some(field_c_string(field, label)?);
            }
            _ => {}
        }
    }
    Ok(MountPlan {
        target: build_target(mount.destination(), resolve, None)?,
        kind: MountKind::New {
            fstype: field_c_string(field, kind)?,
            options: data,
            attributes: new_mount_attributes(options),
            propagation: options.propagation.map_or(0, |(flag, _)| flag),
            label: root_label,
        },
    })
}

/// A new mount has no submounts, so recursive attributes apply only to the mount itself.
fn new_mount_attributes(options: &MountOptions) -> u64 {
    options.recursive.set & !options.change.clear | options.change.set
}

/// Plans an overlay mount. The options are joined into one string for mount(2).
fn plan_overlay(field: &str, mount: &Mount, options: &MountOptions) -> Result<MountPlan, StartError> {
    let all = options.data.iter().map(|(key, value)| match value {
        // Restore the quotes that `mount_options::parse` removed, because SELinux categories contain commas.
        Some(value) if key.ends_with("context") => format!("{key}=\"{value}\""),
        Some(value) => format!("{key}={value}"),
        None => key.clone(),
    });
    let all = all.collect::<Vec<_>>().join(",");
    if all.len() >= rootfs::OPTIONS_MAX {
        let reason = format!("more than {} bytes of options", rootfs::OPTIONS_MAX - 1);
        return Err(invalid(field, reason));
    }
    Ok(MountPlan {
        target: build_target(mount.destination(), Resolve::InRoot, None)?,
        kind: MountKind::Overlay {
            source: mount.source().as_deref().map(c_path).transpose()?,
            options: field_c_string(field, &all)?,
            attributes: new_mount_attributes(options),
            propagation: options.propagation.map_or(0, |(flag, _)| flag),
        },
    })
}

pub(super) fn field_c_string(field: &str, value: &str) -> Result<CString, StartError> {
    CString::new(value).map_err(|_| invalid(field, "NUL byte"))
}

/// Plans a bind mount of a host file or directory.
fn plan_bind(
    field: &str,
    mount: &Mount,
    options: &MountOptions,
    context: &MountContext<'_>,
) -> Result<MountPlan, StartError> {
    let source = mount
        .source()
        .as_ref()
        .ok_or_else(|| invalid(field, "a bind mount without a source"))?;
    let source = context.bundle.join(source);
    let failed = |action: &'static str| {
        let path = source.clone();
        move |error| StartError::Host {
            action,
            path: Some(path),
            source: error,
        }
    };
    let tree = mount::clone_tree(path::cwd(), &c_path(&source)?, options.recursive_bind)
        .map_err(failed("open the source of a mount:"))?;
    let directory = path::stat(tree.as_fd()).map_err(failed("stat"))?.is_dir();
    let idmapped = idmap(field, &source, tree.as_fd(), mount, options, context)?;
    mount::set_attributes(
        tree.as_fd(),
        AttributeChange {
            propagation: 0,
            ..options.recursive
        },
        true,
    )
    .map_err(failed("set the options of"))?;
    mount::set_attributes(
        tree.as_fd(),
        AttributeChange {
            propagation: 0,
            ..options.change
        },
        false,
    )
    .map_err(failed("set the options of"))?;
    if is_deferred_readonly(mount, context) {
        let writable = AttributeChange {
            clear: mount::MOUNT_ATTR_RDONLY,
            ..AttributeChange::default()
        };
        mount::set_attributes(tree.as_fd(), writable, false).map_err(failed("set the options of"))?;
    }
    // Private by default, so that the container's mounts below a volume do not propagate.
    let (propagation, recursive) = options.propagation.unwrap_or((libc::MS_PRIVATE, true));
    let unbindable = (propagation == libc::MS_UNBINDABLE).then_some(recursive);
    if unbindable.is_none() {
        let change = AttributeChange {
            propagation,
            ..AttributeChange::default()
        };
        mount::set_attributes(tree.as_fd(), change, recursive).map_err(failed("set the propagation of"))?;
    }
    drop(idmapped);
    Ok(MountPlan {
        target: build_target(mount.destination(), Resolve::InRoot, None)?,
        kind: MountKind::Tree {
            tree,
            directory,
            unbindable,
            again: false,
        },
    })
}

/// Configures a tmpfs that is owned by the container's root user.
fn configure_tmpfs(
    mount: &Mount,
    options: &MountOptions,
    (uid, gid): (u32, u32),
    label: Option<&str>,
) -> io::Result<FsContext> {
    let tmpfs = FsContext::open(c"tmpfs")?;
    if let Some(source) = mount.source() {
        // The source is only a name that appears in mountinfo.
        tmpfs.string(c"source", &CString::new(source.as_os_str().as_bytes())?)?;
    }
    for (key, value) in &options.data {
        // The owner is set below, to the container's root user.
        if key == "uid" || key == "gid" {
            continue;
        }
        match value {
            Some(value) => tmpfs.string(&CString::new(key.as_str())?, &CString::new(value.as_str())?)?,
            None => tmpfs.flag(&CString::new(key.as_str())?)?,
        }
    }
    tmpfs.string(c"uid", &CString::new(uid.to_string())?)?;
    tmpfs.string(c"gid", &CString::new(gid.to_string())?)?;
    if let Some(label) = label {
        tmpfs.string(c"context", &CString::new(label)?)?;
    }
    Ok(tmpfs)
}

/// Creates /dev as a tmpfs. The parent creates the nodes on the detached tree, so that they also work in a user namespace.
fn create_dev(
    mount: &Mount,
    options: &MountOptions,
    context: &MountContext<'_>,
) -> Result<OwnedFd, StartError> {
    let is_plain = context.label.is_none() && !context.terminal && context.devices.is_empty();
    if let Some(tree) = context
        .precreated_dev
        .take()
        .filter(|_| is_plain && *mount == crate::defaults::dev_mount())
    {
        return Ok(tree);
    }
    let make = || -> io::Result<OwnedFd> {
        let tmpfs = configure_tmpfs(mount, options, context.root_ids(), context.label)?;
        tmpfs.mount(options.change.set & !mount::MOUNT_ATTR_NODEV & !mount::MOUNT_ATTR_RDONLY)
    };
    let tree = make().map_err(host_error("create /dev"))?;
    let old = path::umask(0); // all users need access to the nodes
    let filled = populate_dev(tree.as_fd(), context);
    path::umask(old);
    filled.map_err(host_error("populate /dev"))?;
    if options.change.set & mount::MOUNT_ATTR_RDONLY != 0 {
        mount::set_attributes(tree.as_fd(), READONLY, false).map_err(host_error("make /dev read-only"))?;
    }
    Ok(tree)
}

pub(super) fn populate_dev(dev: BorrowedFd<'_>, context: &MountContext<'_>) -> io::Result<()> {
    populate_default_dev(dev, context.root_ids(), &context.bind_devices)?;
    if context.terminal {
        devices::create_node(
            dev,
            c"console",
            libc::S_IFREG | 0o600,
            0,
            context.root_uid,
            context.root_gid,
        )?;
    }
    for device in context.devices {
        if let Ok(inside) = device.path().strip_prefix("/dev") {
            // ptmx is a default device, and is already a symlink into the container's devpts.
            if inside == Path::new("ptmx") {
                continue;
            }
            devices::create_device(dev, inside, device, context)?;
        }
    }
    Ok(())
}

/// Creates the default devices, symlinks and directories of /dev.
fn populate_default_dev(
    dev: BorrowedFd<'_>,
    (uid, gid): (u32, u32),
    bound: &RefCell<Vec<devices::BindDevice>>,
) -> io::Result<()> {
    for (name, major, minor) in crate::defaults::DEVICES {
        let node = devices::DeviceNode {
            mode: libc::S_IFCHR | 0o666,
            device: path::makedev(major, minor),
            uid,
            gid,
        };
        let place = Path::new("/dev").join(name);
        devices::create_or_bind_node(dev, &CString::new(name)?, place, node, bound)?;
    }
    for (name, to) in [
        (c"fd", c"/proc/self/fd"),
        (c"stdin", c"/proc/self/fd/0"),
        (c"stdout", c"/proc/self/fd/1"),
        (c"stderr", c"/proc/self/fd/2"),
        (c"ptmx", c"pts/ptmx"),
    ] {
        devices::ignore_already_exists(path::symlink(to, dev, name))?;
        path::chown(dev, name, uid, gid)?;
    }
    for name in [c"pts", c"shm", c"mqueue"] {
        devices::ignore_already_exists(path::mkdir(dev, name, 0o755))?;
        path::chown(dev, name, uid, gid)?;
    }
    Ok(())
}

/// Pre-creates the default /dev for a container whose root user has the host ID `root`. Returns `None` if devices would have to
/// be bind-mounted.
pub(crate) fn precreate_dev(root: u32) -> io::Result<Option<OwnedFd>> {
    let (mount, bound) = (crate::defaults::dev_mount(), RefCell::default());
    let options = mount_options::parse(mount.options().as_deref().unwrap_or_default());
    let tree = configure_tmpfs(&mount, &options, (root, root), None)?.mount(options.change.set)?;
    let old = path::umask(0); // all users need access to the nodes
    let filled = populate_default_dev(tree.as_fd(), (root, root), &bound);
    path::umask(old);
    filled.map(|()| bound.into_inner().is_empty().then_some(tree))
}

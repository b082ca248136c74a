//! Adds device nodes, variables, groups and hooks to a container's OCI configuration.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use oci_spec::runtime::{Hook, Hooks, LinuxDevice, LinuxDeviceCgroup, LinuxDeviceType, Mount, Spec};

/// The most device nodes from one container's plugins. Each adds a rule to the device cgroup.
pub(crate) const NODES_MAX: usize = 1_024;
/// The number of ids that every pod's user namespace maps.
const MAPPED_IDS: u32 = 65_536;

/// A device node that a container may open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceNode {
    pub(crate) device: LinuxDevice,
    /// The letters for the device cgroup; empty for no access.
    pub(crate) access: String,
}

impl DeviceNode {
    /// Describes a copy of the host's node at `in_container`. `access` consists of the letters `r`, `w` and `m`.
    pub fn from_host(host: &Path, in_container: &Path, access: &str) -> io::Result<Self> {
        let meta = fs::metadata(host)?;
        let kind = match meta.file_type() {
            kind if kind.is_char_device() => LinuxDeviceType::C,
            kind if kind.is_block_device() => LinuxDeviceType::B,
            _ => return Err(io::Error::other("not a device node")),
        };
        let numbers = (rustix::fs::major(meta.rdev()), rustix::fs::minor(meta.rdev()));
        let mut node = Self::new(in_container, kind, numbers, access)?;
        // Manifests name the host's `video` or `render` group in `supplementalGroups`, so the group keeps its number.
        node.device
            .set_file_mode(Some(meta.mode() & 0o777))
            .set_gid(Some(meta.gid()));
        Ok(node)
    }

    pub(crate) fn new(
        path: &Path,
        kind: LinuxDeviceType,
        (major, minor): (u32, u32),
        access: &str,
    ) -> io::Result<Self> {
        let access = match access {
            "" => "rwm".to_owned(),
            "none" => String::new(),
            _ if access.chars().all(|letter| "rwm".contains(letter)) => {
                "rwm".chars().filter(|&it| access.contains(it)).collect()
            }
            _ => {
                return Err(io::Error::other(format!(
                    "the permissions {access:?} have letters other than r, w and m"
                )));
            }
        };
        let mut device = LinuxDevice::default();
        device
            .set_path(Path::new("/").join(path))
            .set_typ(kind)
            .set_major(major.into())
            .set_minor(minor.into());
        Ok(Self { device, access })
    }

    fn cgroup_rule(&self) -> Option<LinuxDeviceCgroup> {
        let mut rule = LinuxDeviceCgroup::default();
        rule.set_allow(true)
            .set_typ(Some(self.device.typ()))
            .set_major(Some(self.device.major()))
            .set_minor(Some(self.device.minor()))
            .set_access(Some(self.access.clone()));
        // A rule without letters would allow every access.
        (!self.access.is_empty()).then_some(rule)
    }
}

/// The changes that give a container its devices.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Edits {
    /// The device nodes. For equal paths, the later node wins.
    pub nodes: Vec<DeviceNode>,
    /// The variables as `NAME=VALUE`. They replace the container's.
    pub env: Vec<String>,
    /// The mounts, which the caller merges with the container's volumes.
    pub mounts: Vec<Mount>,
    pub(crate) groups: Vec<u32>,
    pub(crate) create_runtime: Vec<Hook>,
    pub(crate) create_container: Vec<Hook>,
}

impl Edits {
    /// Replaces each bind mount of an allocated device in /dev with a device node, for a pod with a user namespace. The host's node would
    /// belong to `nobody` there, so the pod could not open it. Intel's GPU plugin provides /dev/dri/by-path through such mounts.
    pub fn replace_device_mounts(&mut self) {
        let identity = |node: &DeviceNode| (node.device.typ(), node.device.major(), node.device.minor());
        let mut aliases = Vec::new();
        self.mounts.retain(|mount| {
            let path = mount.destination();
            let source = mount.source().as_deref().filter(|_| path.starts_with("/dev"));
            // The runtime reports a source that cannot be read.
            let host = source.and_then(|source| DeviceNode::from_host(source, path, "").ok());
            let allocated =
                host.and_then(|host| self.nodes.iter().rfind(|node| identity(node) == identity(&host)));
            if let Some(mut alias) = allocated.cloned() {
                alias.device.set_path(path.clone());
                aliases.push(alias);
            }
            allocated.is_none()
        });
        self.nodes.append(&mut aliases);
    }

    /// Idmaps the writable directories, for a pod with a user namespace. New files would otherwise belong to the ids of one pod. Other
    /// mounts stay unmapped, because sockets and driver files are often on file systems that cannot be idmapped.
    pub fn idmap_writable_directories(&mut self) {
        for mount in &mut self.mounts {
            let mut options = mount.options().clone().unwrap_or_default();
            let has = |name: &str| options.iter().any(|option| option == name);
            let is_bind = mount.typ().as_deref() == Some("bind") || has("bind") || has("rbind");
            if is_bind && mount.source().as_deref().is_some_and(Path::is_dir) {
                options.push(if has("ro") { "rro" } else { "ridmap" }.to_owned());
                mount.set_options(Some(options));
            }
        }
    }

    /// Applies all edits except the mounts, to a configuration that already has its user and its device rules.
    ///
    /// A node belongs to the container's user unless CDI specifies an owner. The runtime maps the ids into the pod's range.
    pub fn apply(self, config: &mut Spec) {
        let process = config.process_mut().get_or_insert_default();
        for line in self.env {
            let lines = process.env_mut().get_or_insert_default();
            lines.retain(|other| other.split('=').next() != line.split('=').next());
            lines.push(line);
        }
        let user = process.user_mut();
        for group in self.groups {
            let mut groups = user.additional_gids().clone().unwrap_or_default();
            // CDI never adds the root group.
            if (1..MAPPED_IDS).contains(&group) && !groups.contains(&group) {
                groups.push(group);
                user.set_additional_gids(Some(groups));
            }
        }
        let (uid, gid) = (user.uid(), user.gid());
        let linux = config.linux_mut().get_or_insert_default();
        for node in self.nodes {
            let resources = linux.resources_mut().get_or_insert_default();
            resources
                .devices_mut()
                .get_or_insert_default()
                .extend(node.cgroup_rule());
            let mut device = node.device;
            let mapped = |id: Option<u32>| id.filter(|id| *id < MAPPED_IDS);
            device.set_uid(mapped(device.uid()).or(Some(uid)));
            device.set_gid(mapped(device.gid()).or(Some(gid)));
            let devices = linux.devices_mut().get_or_insert_default();
            devices.retain(|other| other.path() != device.path());
            devices.push(device);
        }
        if !self.create_runtime.is_empty() || !self.create_container.is_empty() {
            let mut hooks = Hooks::default();
            hooks
                .set_create_runtime(Some(self.create_runtime))
                .set_create_container(Some(self.create_container));
            config.set_hooks(Some(hooks));
        }
    }

    /// Adds a device node, or all nodes below a directory such as /dev/snd. Symlinks in a directory are skipped.
    pub(crate) fn add_host_nodes(
        &mut self,
        host: &Path,
        in_container: &Path,
        access: &str,
    ) -> io::Result<()> {
        if !host.is_dir() {
            return self.add_node(DeviceNode::from_host(host, in_container, access)?);
        }
        for entry in fs::read_dir(host)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() || kind.is_char_device() || kind.is_block_device() {
                self.add_host_nodes(&entry.path(), &in_container.join(entry.file_name()), access)?;
            }
        }
        Ok(())
    }

    pub(crate) fn add_node(&mut self, node: DeviceNode) -> io::Result<()> {
        if !self.nodes.contains(&node) {
            self.nodes.push(node);
        }
        match self.nodes.len() {
            ..=NODES_MAX => Ok(()),
            _ => Err(io::Error::other(format!(
                "a container can have at most {NODES_MAX} device nodes"
            ))),
        }
    }
}

pub(crate) fn mount(source: PathBuf, destination: &Path, kind: &str, options: Vec<String>) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_source(Some(source))
        .set_destination(Path::new("/").join(destination))
        .set_typ(Some(kind.to_owned()))
        .set_options(Some(options));
    mount
}

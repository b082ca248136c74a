//! A pod's volumes on the node, and their mounts in its containers.

mod config;
pub(super) mod driver;
mod fs_group;
mod host_path;
pub(super) mod idmap;
pub(super) mod image;
mod memory;
pub(super) mod projected;
mod propagation;
mod sub_path;
mod token_files;

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use model::{InvalidValue, Kind};
use oci_spec::runtime::Mount;
use proto::v1::volume::Source;
use proto::v1::{Container, EmptyDirVolumeSource, HostPathVolumeSource, Pod, PodSpec, Volume, VolumeMount};

use self::driver::VolumeDriver;
use self::driver::csi::{CsiSource, CsiVolume};
use self::driver::local::LocalVolume;
use self::driver::nfs::NfsVolume;
use super::files::{self, FileError, Owner, Paths};
use super::oci::security::SecurityError;
use super::oci::{sandbox_spec, selinux};
use super::token;
use crate::configs::{Configs, Content};
use crate::ledger::Slot;

/// A failure to prepare or mount a volume.
#[derive(Debug, thiserror::Error)]
pub(super) enum VolumeError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{} \"{name}\" not found", .kind.singular())]
    NotFound { kind: Kind, name: String },
    #[error("{} references non-existent key: {key}", .kind.singular())]
    NoKey { kind: Kind, key: String },
    #[error("{reason}")]
    Account { reason: String },
    #[error("hostPath type check failed: {} is not a {kind}", .path.display())]
    HostPathType { path: PathBuf, kind: &'static str },
    #[error(transparent)]
    HostPath(FileError),
    #[error("failed to open subPath `{sub_path}` of volume {volume}")]
    SubPath {
        sub_path: String,
        volume: String,
        source: std::io::Error,
    },
    #[error("{} is not mounted for the pod", .device.display())]
    DeviceNotMounted { device: PathBuf },
    #[error("{} is not a block device: correct the PersistentVolume's path or volumeMode", .path.display())]
    NoDevice { path: PathBuf },
    #[error("pvc/{claim} has no volume any more")]
    NoVolume { claim: String },
    #[error("failed to apply the pod's fsGroup to pvc/{claim}")]
    Claim { claim: String, source: std::io::Error },
    #[error(transparent)]
    Label(#[from] SecurityError),
    #[error(
        "mountPropagation: {propagation} needs a shared mount of the node, but {} is not on one: run `mount --make-rshared /` on the node",
        .path.display()
    )]
    Propagation { path: PathBuf, propagation: String },
    #[error(transparent)]
    Local(#[from] crate::volumes::VolumeError),
    #[error("a worker of the agent died")]
    Worker(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Nfs(#[from] crate::nfs::NfsError),
    #[error("the kernel cannot idmap NFS mounts, and the pod already has a user namespace: recreate the pod")]
    NfsNeedsHostUsers,
    #[error(
        "CephFS is not used with idmapped mounts, and the pod already has a user namespace: recreate the pod"
    )]
    CephNeedsHostUsers,
    #[error(transparent)]
    Csi(#[from] agent_csi::CsiError),
    #[error("volume {name} has volumeMode Block, but is specified in volumeMounts")]
    NotFilesystem { name: String },
    #[error("volume {name} has volumeMode Filesystem, but is specified in volumeDevices")]
    NotBlock { name: String },
    #[error("the pod has no volume `{name}`")]
    Unknown { name: String },
    #[error("medium: {0}")]
    Pages(InvalidValue),
    #[error(transparent)]
    Resources(#[from] super::oci::resources::ResourceError),
    #[error(transparent)]
    Overlay(Box<runtime::container::StartError>),
    #[error("invalid sizeLimit")]
    SizeLimit(#[source] model::quantity::QuantityError),
}

/// The way in which the agent provides a volume.
pub(super) enum VolumeType<'a> {
    HostPath(&'a HostPathVolumeSource),
    EmptyDir(EmptyDirVolumeSource),
    /// A ConfigMap or a Secret.
    Config,
    /// A projected or downwardAPI volume.
    Projected,
    Image,
    Persistent(Box<dyn VolumeDriver + 'a>),
}

impl<'a> VolumeType<'a> {
    pub(super) fn new(volume: &'a Volume) -> Self {
        let name = &volume.name;
        let csi = |source| Self::Persistent(Box::new(CsiVolume { name, source }));
        match &volume.source {
            Some(Source::HostPath(host)) => Self::HostPath(host),
            Some(Source::EmptyDir(source)) => Self::EmptyDir(source.clone()),
            None => Self::EmptyDir(EmptyDirVolumeSource::default()),
            Some(Source::ConfigMap(_) | Source::Secret(_)) => Self::Config,
            Some(Source::DownwardApi(_) | Source::Projected(_)) => Self::Projected,
            Some(Source::Image(_)) => Self::Image,
            Some(Source::Nfs(export)) => Self::Persistent(Box::new(NfsVolume { name, export })),
            Some(Source::Csi(inline)) => csi(CsiSource::Inline(inline)),
            Some(Source::PersistentVolumeClaim(source)) => match &source.csi {
                Some(bound) => csi(CsiSource::Claim(source, bound)),
                None => Self::Persistent(Box::new(LocalVolume {
                    name,
                    claim: &source.claim_name,
                    bound: source.volume.as_ref(),
                    read_only: source.read_only,
                })),
            },
            // A controller normally replaces an ephemeral volume with its claim.
            Some(Source::Ephemeral(_)) => Self::Persistent(Box::new(LocalVolume {
                name,
                claim: name,
                bound: None,
                read_only: false,
            })),
        }
    }
}

/// Returns the name and the driver of each persistent volume of a pod.
pub(super) fn drivers(pod: &Pod) -> Vec<(&str, Box<dyn VolumeDriver + '_>)> {
    let volumes = pod.spec.iter().flat_map(|spec| &spec.volumes);
    let drivers = volumes.filter_map(|volume| match VolumeType::new(volume) {
        VolumeType::Persistent(driver) => Some((volume.name.as_str(), driver)),
        _ => None,
    });
    drivers.collect()
}

/// The owner of a volume's files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FileOwnership {
    Node,
    /// The files come from a ConfigMap, a Secret or the pod's fields, and are read-only for containers.
    Manifest,
    Pod,
    /// The files belong to the pod that currently uses the claim, with its in-container ids.
    Claim,
    /// The files come from an image. They are read-only, and their mount already maps them to the pod's ids.
    Image,
}

impl FileOwnership {
    fn for_volume(volume: &Volume) -> FileOwnership {
        match VolumeType::new(volume) {
            VolumeType::Persistent(driver) if driver.managed_claim().is_some() => FileOwnership::Claim,
            VolumeType::Persistent(_) | VolumeType::HostPath(_) => FileOwnership::Node,
            VolumeType::Config | VolumeType::Projected => FileOwnership::Manifest,
            VolumeType::EmptyDir(_) => FileOwnership::Pod,
            VolumeType::Image => FileOwnership::Image,
        }
    }
}

/// The inputs for preparing a pod's volumes.
pub(super) struct PodVolumes<'a> {
    pub(super) pod: &'a Pod,
    /// The pod's spec.
    pub(super) spec: &'a PodSpec,
    pub(super) namespace: &'a str,
    pub(super) configs: &'a Configs,
    pub(super) paths: &'a Paths,
    pub(super) owner: &'a Owner,
    /// The pod has a user namespace, so mounts of the node's files are idmapped.
    pub(super) has_user_namespace: bool,
}

/// A failure to prepare the named volume.
#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\"")]
pub(super) struct PrepareError {
    volume: String,
    source: VolumeError,
}

impl PrepareError {
    pub(super) fn new(volume: &str, source: VolumeError) -> Self {
        Self {
            volume: volume.to_owned(),
            source,
        }
    }
}

impl<'a> PodVolumes<'a> {
    pub(super) fn new(
        pod: &'a Pod,
        spec: &'a PodSpec,
        configs: &'a Configs,
        paths: &'a Paths,
        owner: &'a Owner,
        slot: &Slot,
    ) -> Self {
        Self {
            pod,
            spec,
            namespace: pod.metadata.as_ref().map_or("", |meta| &meta.namespace),
            configs,
            paths,
            owner,
            has_user_namespace: slot.ids.is_some() && sandbox_spec::has_user_namespace(spec),
        }
    }

    /// Sets up every volume. This is idempotent. `account` has the ServiceAccount's tokens. `fresh` means that no container runs; only
    /// then are the files of claims assigned to the pod's `fsGroup`.
    ///
    /// Returns the failures of volumes that are usable with the contents from an earlier sandbox.
    pub(super) fn prepare(
        &self,
        account: &token::TokenResult,
        fresh: bool,
    ) -> Result<Vec<PrepareError>, PrepareError> {
        let mut outdated = Vec::new();
        for volume in &self.spec.volumes {
            if FileOwnership::for_volume(volume) == FileOwnership::Claim && !fresh {
                continue;
            }
            match self.prepare_one(volume, account) {
                Ok(()) => {}
                Err(error @ VolumeError::NoKey { .. })
                    if config::has_content(&self.paths.volume(&volume.name)) =>
                {
                    outdated.push(PrepareError::new(&volume.name, error));
                }
                Err(error) => return Err(PrepareError::new(&volume.name, error)),
            }
        }
        if !self.spec.host_ipc {
            self.mount_shm()
                .map_err(|error| PrepareError::new("/dev/shm", error))?;
        }
        Ok(outdated)
    }

    /// Updates the volumes that depend on API objects, each independently of the others, and returns the failures.
    pub(super) fn refresh(&self, account: &token::TokenResult) -> Vec<PrepareError> {
        let failures = self.spec.volumes.iter().filter_map(|volume| {
            let result = match FileOwnership::for_volume(volume) {
                FileOwnership::Manifest => self.prepare_one(volume, account),
                FileOwnership::Pod => self.grow_memory_volume(volume),
                FileOwnership::Node | FileOwnership::Claim | FileOwnership::Image => Ok(()),
            };
            Some(PrepareError::new(&volume.name, result.err()?))
        });
        failures.collect()
    }

    fn fs_group(&self) -> Option<u32> {
        self.spec
            .security_context
            .as_ref()
            .and_then(|context| context.fs_group)
    }

    /// Prepares a volume. Its source may be missing if no container mounts it, because the kubelet skips such a volume
    /// (pkg/kubelet/volumemanager/populator, processPodVolumes). The volume is still attempted, for later debug containers.
    fn prepare_one(&self, volume: &Volume, account: &token::TokenResult) -> Result<(), VolumeError> {
        match self.prepare_source(volume, account) {
            Err(
                VolumeError::NotFound { .. }
                | VolumeError::NoKey { .. }
                | VolumeError::HostPathType { .. }
                | VolumeError::HostPath(_),
            ) if !self.is_used(volume) => Ok(()),
            result => result,
        }
    }

    fn is_used(&self, volume: &Volume) -> bool {
        let containers = self.spec.init_containers.iter().chain(&self.spec.containers);
        let mut mounts = containers.flat_map(|container| &container.volume_mounts);
        mounts.any(|mount| mount.name == volume.name)
    }

    fn prepare_source(&self, volume: &Volume, account: &token::TokenResult) -> Result<(), VolumeError> {
        match VolumeType::new(volume) {
            VolumeType::HostPath(host) => {
                host_path::prepare(&host_path::kubelet_dir(&self.paths.kubelet, self.spec), host)
            }
            VolumeType::Image => Ok(()), // mounted before the first container that uses it
            VolumeType::Config => self.prepare_files(volume, account),
            VolumeType::Projected => self.prepare_projected(volume, account),
            VolumeType::Persistent(driver) => self.prepare_claim(&*driver),
            VolumeType::EmptyDir(source) => self.prepare_empty_dir(&volume.name, &source),
        }
    }

    /// Sets the ownership of a claim's files. Their directory already exists, because the volume was staged earlier.
    fn prepare_claim(&self, driver: &dyn VolumeDriver) -> Result<(), VolumeError> {
        let Some(claim) = driver.managed_claim().map(str::to_owned) else {
            return Ok(());
        };
        let source = driver.mount_source(self.paths, self.has_user_namespace)?;
        if source.read_only {
            return Ok(());
        }
        let owner = self.owner_of_claims()?;
        let context = self.spec.security_context.as_ref();
        let trusts_root = context.is_some_and(|context| context.fs_group_change_policy == "OnRootMismatch");
        fs_group::set_ownership(&source.path, self.fs_group(), &owner, trusts_root)
            .map_err(|source| VolumeError::Claim { claim, source })
    }

    /// Returns the owner for a claim's files. It has neither the pod's host ids nor its SELinux categories, because the next pod has
    /// different ones.
    fn owner_of_claims(&self) -> Result<Owner, VolumeError> {
        Ok(Owner {
            root: 0,
            label: selinux::shared_files_label(self.spec, None)?,
        })
    }

    /// Creates or updates a volume with the files of a ConfigMap, a Secret or the ServiceAccount token.
    fn prepare_files(&self, volume: &Volume, account: &token::TokenResult) -> Result<(), VolumeError> {
        let Some(source) = config::source(volume).map(|source| source.required_until_synced(self.configs))
        else {
            return Ok(());
        };
        let path = self.paths.volume(&volume.name);
        let mount_points = self.mount_points_in(&volume.name);
        if source.kind == Kind::Secret {
            // Secrets are never written to a disk.
            self.mount_tmpfs(&path, None, 0o755, self.fs_group())?;
        }
        if volume.name == token::VOLUME {
            return self.write_token_volume(&path, account, &mount_points);
        }
        let content = source.content(self.namespace, self.configs);
        config::prepare(
            &path,
            &source,
            content,
            &mount_points,
            self.owner,
            self.fs_group(),
        )
    }

    fn prepare_empty_dir(&self, name: &str, source: &EmptyDirVolumeSource) -> Result<(), VolumeError> {
        let path = self.paths.volume(name);
        if !source.medium.is_empty() {
            return self.mount_memory_volume(&path, source);
        }
        if path.is_dir() {
            return Ok(());
        }
        // Build the directory under a temporary name, so that an incomplete one is never used as the volume. Volume names never start
        // with a dot.
        let new = self.paths.volume(&format!(".{name}"));
        files::create_dir(&new, 0o777)?;
        self.set_root_ownership(&new, 0o777, self.fs_group())?;
        Ok(fs::rename(&new, &path).map_err(files::file_error("finish creating", &path))?)
    }

    /// Sets the owner and mode of a volume's root. With `fsGroup`, its files belong to that group (Kubernetes, "Configure a Security
    /// Context").
    fn set_root_ownership(&self, path: &Path, mode: u32, group: Option<u32>) -> Result<(), VolumeError> {
        self.owner.assign(path, 0, group.unwrap_or(0))?;
        let mode = if group.is_some() { mode | 0o2000 } else { mode };
        // Set the mode after the owner, because chown(2) clears set-id bits.
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
            .map_err(files::file_error("set the mode of", path))?;
        Ok(())
    }

    /// Returns a container's volume mounts and its /dev/shm mount. The descriptors must stay open until the container has started,
    /// because the mount sources refer to them.
    pub(super) fn mounts(&self, container: &Container) -> Result<(Vec<Mount>, Vec<OwnedFd>), VolumeError> {
        let mut mounts = Vec::new();
        let mut open_fds = Vec::new();
        let shm = self.paths.shm();
        let options = ["rbind", "rprivate", "nosuid", "nodev", "noexec"];
        if self.spec.host_ipc {
            mounts.push(bind("/dev/shm", Path::new("/dev/shm"), &options));
        } else if files::is_mounted(&shm).map_err(files::file_error("inspect", &shm))? {
            // A sandbox that an older agent set up may lack the mount. Its containers keep the runtime's private /dev/shm.
            mounts.push(bind("/dev/shm", &shm, &options));
        }
        for mount in &container.volume_mounts {
            let volume = self.spec.volumes.iter().find(|volume| volume.name == mount.name);
            let volume = volume.ok_or_else(|| VolumeError::Unknown {
                name: mount.name.clone(),
            })?;
            mounts.push(self.mount(container, volume, mount, &mut open_fds)?);
        }
        Ok((mounts, open_fds))
    }

    fn mount(
        &self,
        container: &Container,
        volume: &Volume,
        mount: &VolumeMount,
        open_fds: &mut Vec<OwnedFd>,
    ) -> Result<Mount, VolumeError> {
        let has_all_devices = !self.has_user_namespace && super::oci::security::is_privileged(container);
        let mut options = vec!["rbind"];
        let mut source = self.paths.volume(&volume.name);
        let ownership = FileOwnership::for_volume(volume);
        let mut read_only = mount.read_only || ownership == FileOwnership::Manifest;
        match VolumeType::new(volume) {
            VolumeType::HostPath(host) => {
                let kubelet = host_path::kubelet_dir(&self.paths.kubelet, self.spec);
                if host.r#type.is_empty() || !self.is_used(volume) {
                    // Check at every start, as container engines do. The setup did not enforce the type of an unused volume.
                    host_path::prepare(&kubelet, host)?;
                }
                source = kubelet.to_host(&host.path);
                let propagates = matches!(&*mount.mount_propagation, "HostToContainer" | "Bidirectional");
                if propagates && source.starts_with(self.paths.kubelet.path()) {
                    agent_csi::make_shared(self.paths.kubelet.path())?;
                }
            }
            VolumeType::Persistent(driver) => {
                let provided = driver.mount_source(self.paths, self.has_user_namespace)?;
                source = provided.path;
                read_only |= provided.read_only;
                options.extend(["nodev", "nosuid"]);
            }
            VolumeType::Image => {
                source = image::ImageVolume::new(self.paths, &volume.name).root();
                read_only = true;
                options.extend(["nodev", "nosuid"]);
            }
            // Rook passes the device node of a raw block volume to its privileged container through an emptyDir.
            VolumeType::EmptyDir(_) if has_all_devices => options.push("dev"),
            VolumeType::EmptyDir(_) | VolumeType::Config | VolumeType::Projected => options.push("nodev"),
        }
        options.insert(1, propagation::mount_option(&mount.mount_propagation, &source)?);
        if !mount.sub_path.is_empty() {
            let fd = self.open_sub_path(volume, &source, &mount.sub_path)?;
            source = sub_path::proc_fd_path(&fd);
            open_fds.push(fd);
        }
        if self.has_user_namespace && matches!(ownership, FileOwnership::Node | FileOwnership::Claim) {
            let is_host_path = matches!(volume.source, Some(Source::HostPath(_)));
            match is_host_path && idmap::is_mounted_unmapped(&source, read_only)? {
                true => read_only = true,
                false => options.push("ridmap"),
            }
        }
        if read_only {
            options.extend(["ro", "rro"]);
        }
        Ok(bind(&mount.mount_path, &source, &options))
    }

    fn open_sub_path(&self, volume: &Volume, root: &Path, path: &str) -> Result<OwnedFd, VolumeError> {
        let opened = match FileOwnership::for_volume(volume) {
            FileOwnership::Node if CsiVolume::new(volume).is_some() => {
                sub_path::reject_escape(root, path).and_then(|()| sub_path::open(root, path, true, None))
            }
            FileOwnership::Node => sub_path::open(root, path, true, None),
            FileOwnership::Claim => sub_path::open(root, path, true, Some(&self.owner_of_claims()?)),
            FileOwnership::Pod => sub_path::open(root, path, true, Some(self.owner)),
            FileOwnership::Image => sub_path::open(root, path, false, None),
            FileOwnership::Manifest => match sub_path::open(root, path, false, None) {
                // The kubelet mounts a missing key as an empty directory (kubelet_pods.go, makeMounts). That directory is outside the
                // volume here, so it does not hide a key that is added later.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound && config::has_content(root) => {
                    let empty = self.paths.volume(&format!(".{}", volume.name));
                    files::create_dir(&empty, 0o755)?;
                    self.owner.assign(&empty, 0, 0)?;
                    sub_path::open(&empty, "", false, None)
                }
                opened => opened,
            },
        };
        opened.map_err(|source| VolumeError::SubPath {
            sub_path: path.to_owned(),
            volume: volume.name.clone(),
            source,
        })
    }

    /// The read-only mounts in which the runtime may create mount points for nested mounts. The node's own directories are excluded
    /// and never modified.
    pub(super) fn nestable_mounts<'b>(&self, container: &'b Container) -> Vec<&'b str> {
        let own = |mount: &&VolumeMount| {
            let mut volumes = self.spec.volumes.iter();
            let volume = volumes.find(|volume| volume.name == mount.name);
            volume.is_some_and(|volume| match FileOwnership::for_volume(volume) {
                FileOwnership::Node | FileOwnership::Image => false,
                FileOwnership::Manifest => true,
                FileOwnership::Pod | FileOwnership::Claim => mount.read_only,
            })
        };
        let mounts = container.volume_mounts.iter().filter(own);
        mounts.map(|mount| mount.mount_path.as_str()).collect()
    }

    /// The paths inside a volume at which other volumes are mounted.
    fn mount_points_in(&self, volume: &str) -> Vec<PathBuf> {
        let mut mount_points = Vec::new();
        for container in self.spec.init_containers.iter().chain(&self.spec.containers) {
            let is_whole = |mount: &&VolumeMount| {
                mount.name == volume && mount.sub_path.is_empty() && mount.sub_path_expr.is_empty()
            };
            for top in container.volume_mounts.iter().filter(is_whole) {
                let others = container.volume_mounts.iter().map(|mount| &mount.mount_path);
                let below = others.filter_map(|other| Path::new(other).strip_prefix(&top.mount_path).ok());
                mount_points.extend(below.map(Path::to_owned));
            }
        }
        mount_points
    }

    /// The current contents of the ConfigMaps and Secrets in the volumes, each with whether a missing object is known not to exist.
    /// The volumes are updated when this changes.
    pub(super) fn config_contents<'b>(
        spec: &PodSpec,
        namespace: &str,
        configs: &'b Configs,
    ) -> Vec<(bool, Option<Content<'b>>)> {
        let volumes = spec.volumes.iter();
        let sources = volumes.flat_map(|volume| {
            config::source(volume)
                .into_iter()
                .chain(projected::config_sources(volume))
        });
        sources
            .map(|source| {
                (
                    configs.is_complete_for(source.kind),
                    source.content(namespace, configs),
                )
            })
            .collect()
    }
}

/// A bind mount.
pub(super) fn bind(destination: &str, source: &Path, options: &[&str]) -> Mount {
    let mut mount = Mount::default();
    mount
        .set_destination(PathBuf::from(destination))
        .set_typ(Some("bind".to_owned()))
        .set_source(Some(source.to_owned()))
        .set_options(Some(options.iter().map(|option| (*option).to_owned()).collect()));
    mount
}

#[cfg(test)]
mod tests;

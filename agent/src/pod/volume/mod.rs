//! A pod's volumes on the node, and their mounts in its containers.

mod claim;
mod config;
mod host_path;
pub(super) mod projected;
mod propagation;
mod sub_path;
pub(super) mod usage;

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use model::Kind;
use model::huge_pages::Size;
use oci_spec::runtime::Mount;
use proto::v1::volume::Source;
use proto::v1::{
    Container, EmptyDirVolumeSource, PersistentVolumeClaimVolumeSource, Pod, PodSpec, Volume, VolumeMount,
};

use super::account;
use super::files::{self, FileError, Owner, Paths};
use super::security::SecurityError;
use super::selinux;
use crate::configs::{Configs, Content};

/// Why a volume or a mount of it cannot be had.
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
    #[error("failed to {action} {}", .path.display())]
    HostPath {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("failed to open subPath `{sub_path}` of volume {volume}")]
    SubPath {
        sub_path: String,
        volume: String,
        source: std::io::Error,
    },
    #[error("pvc/{claim} has no volume any more")]
    NoVolume { claim: String },
    #[error("failed to give the files of pvc/{claim} to the pod's group")]
    Claim { claim: String, source: std::io::Error },
    #[error(transparent)]
    Label(#[from] SecurityError),
    #[error(
        "mountPropagation: {propagation} needs a shared mount of the node, and {} is on none: `mount --make-rshared /` makes all shared",
        .path.display()
    )]
    Propagation { path: PathBuf, propagation: String },
    #[error("volumes of NFS are for pods with `hostUsers: true`: the kernel maps no ids of them")]
    Users,
    #[error("the pod has no volume `{name}`")]
    Unknown { name: String },
    #[error("medium: {0}")]
    Pages(String),
    #[error("invalid sizeLimit")]
    SizeLimit(#[source] model::quantity::QuantityError),
}

/// Whose the files of a volume are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Whose {
    Node,
    /// Of a ConfigMap, a Secret or the pod itself: no container writes them.
    Manifest,
    Pod,
    /// Of whichever pod has the claim: with the ids that it has inside.
    Claim,
}

impl Whose {
    fn of(volume: &Volume) -> Whose {
        match &volume.source {
            Some(Source::HostPath(_) | Source::Nfs(_)) => Whose::Node,
            Some(
                Source::ConfigMap(_) | Source::Secret(_) | Source::DownwardApi(_) | Source::Projected(_),
            ) => Whose::Manifest,
            Some(Source::PersistentVolumeClaim(_) | Source::Ephemeral(_)) => Whose::Claim,
            Some(Source::EmptyDir(_)) | None => Whose::Pod,
        }
    }
}

/// What volumes are made from.
pub(super) struct Volumes<'a> {
    pub(super) pod: &'a Pod,
    /// That of the pod.
    pub(super) spec: &'a PodSpec,
    pub(super) namespace: &'a str,
    pub(super) configs: &'a Configs,
    pub(super) paths: &'a Paths,
    pub(super) owner: &'a Owner,
    /// The pod has ids of its own: what belongs to the node is idmapped.
    pub(super) users: bool,
}

/// A volume that failed, by name.
#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\"")]
pub(super) struct PrepareError {
    volume: String,
    source: VolumeError,
}

impl Volumes<'_> {
    /// Makes every volume, or brings it up to date; a second time changes nothing. `account`: of the pod's service account. `fresh`:
    /// nothing of the pod runs. Files of claims get its group then, and are its own business afterwards.
    pub(super) fn prepare(&self, account: &account::Content, fresh: bool) -> Result<(), PrepareError> {
        for volume in &self.spec.volumes {
            if Whose::of(volume) == Whose::Claim && !fresh {
                continue;
            }
            self.prepare_one(volume, account).map_err(|source| PrepareError {
                volume: volume.name.clone(),
                source,
            })?;
        }
        if self.shares_memory() {
            self.shared_memory().map_err(|source| PrepareError {
                volume: "/dev/shm".to_owned(),
                source,
            })?;
        }
        Ok(())
    }

    fn fs_group(&self) -> Option<u32> {
        self.spec
            .security_context
            .as_ref()
            .and_then(|context| context.fs_group)
    }

    fn prepare_one(&self, volume: &Volume, account: &account::Content) -> Result<(), VolumeError> {
        match &volume.source {
            Some(Source::HostPath(host)) => host_path::prepare(host),
            Some(Source::Nfs(_)) => Ok(()), // mounted before, by a process of its own
            Some(Source::ConfigMap(_) | Source::Secret(_)) => self.prepare_files(volume, account),
            Some(Source::DownwardApi(_) | Source::Projected(_)) => self.prepare_projected(volume, account),
            Some(Source::PersistentVolumeClaim(claim)) => self.prepare_claim(claim),
            Some(Source::Ephemeral(_)) => Err(unnamed(volume)),
            Some(Source::EmptyDir(source)) => self.prepare_empty(&volume.name, source),
            None => self.prepare_empty(&volume.name, &EmptyDirVolumeSource::default()),
        }
    }

    /// Its directory is there: it was published before.
    fn prepare_claim(&self, source: &PersistentVolumeClaimVolumeSource) -> Result<(), VolumeError> {
        let data = self.data_of(source)?;
        if source.read_only {
            return Ok(());
        }
        let owner = self.owner_of_claims()?;
        let context = self.spec.security_context.as_ref();
        let trusts_root = context.is_some_and(|context| context.fs_group_change_policy == "OnRootMismatch");
        claim::give(&data, self.fs_group(), &owner, trusts_root).map_err(|error| VolumeError::Claim {
            claim: source.claim_name.clone(),
            source: error,
        })
    }

    fn data_of(&self, source: &PersistentVolumeClaimVolumeSource) -> Result<PathBuf, VolumeError> {
        let volume = source.volume.as_ref().ok_or_else(|| VolumeError::NoVolume {
            claim: source.claim_name.clone(),
        })?;
        Ok(crate::volumes::data_of(&self.paths.claims, volume))
    }

    /// Without the pod's own ids and categories, which the next one does not have.
    fn owner_of_claims(&self) -> Result<Owner, VolumeError> {
        Ok(Owner {
            root: 0,
            label: selinux::shared(self.spec, None)?,
        })
    }

    /// Files of a ConfigMap or a Secret.
    fn prepare_files(&self, volume: &Volume, account: &account::Content) -> Result<(), VolumeError> {
        let Some(source) = config::source(volume).map(|source| source.known_by(self.configs)) else {
            return Ok(());
        };
        let path = self.paths.volume(&volume.name);
        let places = self.places_in(&volume.name);
        if source.kind == Kind::Secret {
            // Never on a disk.
            self.tmpfs(&path, None, 0o755, self.fs_group())?;
        }
        let content = match (volume.name.as_str(), account) {
            (account::VOLUME, Ok(tokens)) => Some(Content::of(&tokens.files)),
            // What is there stays, as of a Secret that has gone.
            (account::VOLUME, Err(_)) if config::has_content(&path) => None,
            (account::VOLUME, Err(reason)) => {
                let reason = reason.clone();
                return Err(VolumeError::Account { reason });
            }
            _ => source.content(self.namespace, self.configs),
        };
        config::prepare(&path, &source, content, &places, self.owner, self.fs_group())
    }

    fn prepare_empty(&self, name: &str, source: &EmptyDirVolumeSource) -> Result<(), VolumeError> {
        let path = self.paths.volume(name);
        if !source.medium.is_empty() {
            let limit = source.size_limit.as_ref().map(model::quantity::of).transpose();
            let limit = limit.map_err(VolumeError::SizeLimit)?;
            let bytes = limit.filter(|limit| !limit.is_zero()).map(|limit| limit.bytes());
            return match Size::of_medium(&source.medium, self.spec).map_err(VolumeError::Pages)? {
                Some(size) => self.hugetlbfs(&path, size, bytes),
                None => self.tmpfs(&path, bytes, 0o777, self.fs_group()),
            };
        }
        if path.is_dir() {
            return Ok(());
        }
        // Under its name only once it is complete: what an agent left half-made is not taken for the volume. No volume's name
        // begins with a dot.
        let new = self.paths.volume(&format!(".{name}"));
        files::make_dir(&new, 0o777)?;
        self.own(&new, 0o777, self.fs_group())?;
        Ok(fs::rename(&new, &path).map_err(files::failed("put in place", &path))?)
    }

    /// Owner and mode of a volume's root; with `fsGroup`, its files belong to the group (Kubernetes, "Configure a Security
    /// Context").
    fn own(&self, path: &Path, mode: u32, group: Option<u32>) -> Result<(), VolumeError> {
        self.owner.give(path, 0, group.unwrap_or(0))?;
        let mode = if group.is_some() { mode | 0o2000 } else { mode };
        // After the owner: chown(2) takes set-id bits away.
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
            .map_err(files::failed("set the mode of", path))?;
        Ok(())
    }

    fn tmpfs(
        &self,
        path: &Path,
        bytes: Option<i64>,
        mode: u32,
        group: Option<u32>,
    ) -> Result<(), VolumeError> {
        Ok(files::mount_memory(
            "tmpfs",
            path,
            &self.options(bytes, mode, group),
            self.owner,
        )?)
    }

    fn hugetlbfs(&self, path: &Path, size: Size, bytes: Option<i64>) -> Result<(), VolumeError> {
        // The kernel rounds down, to nothing too.
        let bytes = bytes.map(|bytes| bytes.saturating_add(size.bytes - 1));
        let options = format!(
            "pagesize={},{}",
            size.bytes,
            self.options(bytes, 0o777, self.fs_group())
        );
        files::mount_memory("hugetlbfs", path, &options, self.owner)?;
        // Its `mode` takes no set-id bits (Linux, fs/hugetlbfs/inode.c, hugetlbfs_parse_param).
        match self.fs_group() {
            Some(_) => Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o2777))
                .map_err(files::failed("set the mode of", path))?),
            None => Ok(()),
        }
    }

    /// Those that both know.
    fn options(&self, bytes: Option<i64>, mode: u32, group: Option<u32>) -> String {
        let root = self.owner.root;
        let mode = if group.is_some() { mode | 0o2000 } else { mode };
        let gid = root.saturating_add(group.unwrap_or(0));
        let size = bytes.map(|bytes| format!(",size={bytes}")).unwrap_or_default();
        format!("mode={mode:o},uid={root},gid={gid}{size}")
    }

    /// Whether containers see one /dev/shm: POSIX shared memory goes with the IPC namespace, which is the pod's.
    fn shares_memory(&self) -> bool {
        self.spec.containers.len() > 1 && !self.spec.host_ipc
    }

    fn shared_memory(&self) -> Result<(), VolumeError> {
        self.tmpfs(&self.paths.shm(), Some(SHM_BYTES), 0o1777, None)
    }

    /// A container's mounts of volumes, and of what it shares with its pod. The descriptors are to be kept open until the
    /// container has started: sources name them.
    pub(super) fn mounts(&self, container: &Container) -> Result<(Vec<Mount>, Vec<OwnedFd>), VolumeError> {
        let mut mounts = Vec::new();
        let mut held = Vec::new();
        if self.shares_memory() {
            let options = ["rbind", "rprivate", "nosuid", "nodev", "noexec"];
            mounts.push(bind("/dev/shm", &self.paths.shm(), &options));
        } else if self.spec.host_ipc {
            let options = ["rbind", "rprivate", "nosuid", "nodev", "noexec"];
            mounts.push(bind("/dev/shm", Path::new("/dev/shm"), &options));
        }
        for mount in &container.volume_mounts {
            let volume = self.spec.volumes.iter().find(|volume| volume.name == mount.name);
            let volume = volume.ok_or_else(|| VolumeError::Unknown {
                name: mount.name.clone(),
            })?;
            mounts.push(self.mount(volume, mount, &mut held)?);
        }
        Ok((mounts, held))
    }

    fn mount(
        &self,
        volume: &Volume,
        mount: &VolumeMount,
        held: &mut Vec<OwnedFd>,
    ) -> Result<Mount, VolumeError> {
        let mut options = vec!["rbind"];
        let mut source = self.paths.volume(&volume.name);
        let whose = Whose::of(volume);
        let mut read_only = mount.read_only || whose == Whose::Manifest;
        match &volume.source {
            Some(Source::HostPath(host)) => {
                if host.r#type.is_empty() {
                    // Each time, as engines do.
                    host_path::prepare(host)?;
                }
                source = PathBuf::from(&host.path);
                if self.users {
                    options.push("ridmap");
                }
            }
            Some(Source::Nfs(share)) => {
                // The kernel maps no ids of it: files would belong to ids that the next pod has not got.
                if self.users {
                    return Err(VolumeError::Users);
                }
                options.extend(["nodev", "nosuid"]);
                read_only |= share.read_only;
            }
            Some(Source::Ephemeral(_)) => return Err(unnamed(volume)),
            Some(Source::PersistentVolumeClaim(claim)) => {
                source = self.data_of(claim)?;
                options.extend(["nodev", "nosuid"]);
                if self.users {
                    options.push("ridmap");
                }
                read_only |= claim.read_only;
            }
            Some(
                Source::EmptyDir(_)
                | Source::ConfigMap(_)
                | Source::Secret(_)
                | Source::DownwardApi(_)
                | Source::Projected(_),
            )
            | None => options.push("nodev"),
        }
        options.insert(1, propagation::option(&mount.mount_propagation, &source)?);
        if !mount.sub_path.is_empty() {
            let writable = whose != Whose::Manifest;
            let of_claims = self.owner_of_claims()?;
            let give = match whose {
                Whose::Node => None,
                Whose::Claim => Some(&of_claims),
                Whose::Manifest | Whose::Pod => Some(self.owner),
            };
            let fd = sub_path::open(&source, &mount.sub_path, writable, give).map_err(|error| {
                VolumeError::SubPath {
                    sub_path: mount.sub_path.clone(),
                    volume: volume.name.clone(),
                    source: error,
                }
            })?;
            source = sub_path::name(&fd);
            held.push(fd);
        }
        if read_only {
            options.extend(["ro", "rro"]);
        }
        Ok(bind(&mount.mount_path, &source, &options))
    }

    /// Places of a container's read-only mounts in which places for further ones may be made: volumes of the pod's own. What
    /// is the node's stays as it is.
    pub(super) fn nesting<'b>(&self, container: &'b Container) -> Vec<&'b str> {
        let own = |mount: &&VolumeMount| {
            let mut volumes = self.spec.volumes.iter();
            let volume = volumes.find(|volume| volume.name == mount.name);
            volume.is_some_and(|volume| match Whose::of(volume) {
                Whose::Node => false,
                Whose::Manifest => true,
                Whose::Pod | Whose::Claim => mount.read_only,
            })
        };
        let mounts = container.volume_mounts.iter().filter(own);
        mounts.map(|mount| mount.mount_path.as_str()).collect()
    }

    /// Where something else is mounted in a volume, as paths in it.
    fn places_in(&self, volume: &str) -> Vec<PathBuf> {
        let mut places = Vec::new();
        for container in self.spec.init_containers.iter().chain(&self.spec.containers) {
            let is_whole = |mount: &&VolumeMount| {
                mount.name == volume && mount.sub_path.is_empty() && mount.sub_path_expr.is_empty()
            };
            for top in container.volume_mounts.iter().filter(is_whole) {
                let others = container.volume_mounts.iter().map(|mount| &mount.mount_path);
                let below = others.filter_map(|other| Path::new(other).strip_prefix(&top.mount_path).ok());
                places.extend(below.map(Path::to_owned));
            }
        }
        places
    }

    /// What of ConfigMaps and Secrets the volumes show, as it is now, and whether what is not there is known not to exist: when
    /// it changes, volumes are brought up to date.
    pub(super) fn shown<'b>(
        spec: &PodSpec,
        namespace: &str,
        configs: &'b Configs,
    ) -> Vec<(bool, Option<Content<'b>>)> {
        let volumes = spec.volumes.iter();
        let sources =
            volumes.flat_map(|volume| config::source(volume).into_iter().chain(projected::keys(volume)));
        sources
            .map(|source| (configs.knows(source.kind), source.content(namespace, configs)))
            .collect()
    }
}

/// Of a claim that is made with the pod a node is told by the claim's name.
fn unnamed(volume: &Volume) -> VolumeError {
    VolumeError::NoVolume {
        claim: volume.name.clone(),
    }
}

/// Size of a pod's /dev/shm, as of a lone container's.
const SHM_BYTES: i64 = 64 << 20;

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
#[path = "test.rs"]
mod tests;

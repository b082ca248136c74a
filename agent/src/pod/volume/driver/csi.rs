//! The CSI volumes in a pod's spec. `lifecycle::csi` publishes them, because their calls are too slow for a step of the actor.

use std::path::PathBuf;

use agent_csi::{PodInfo, Publication, VolumeId, VolumeKind, VolumeRequest};
use agent_devices::DeviceNode;
use proto::v1::volume::Source;
use proto::v1::{
    BoundCsiVolume, Container, CsiVolumeSource, PersistentVolumeClaimVolumeSource, Pod, PodSpec, Volume,
};

use super::{MountSource, Paths, VolumeDriver, VolumeError};
use crate::host::files::file_error;
use crate::pod::files::Owner;
use crate::pod::oci::selinux;
use crate::pod::volume::{PodVolumes, fs_group};

/// The type of CephFS in statfs(2).
const CEPH_SUPER_MAGIC: rustix::fs::FsWord = 0x00c3_6400;

#[derive(Clone, Copy)]
pub(in crate::pod) struct CsiVolume<'a> {
    /// The volume's name in the pod.
    pub(in crate::pod) name: &'a str,
    pub(in crate::pod) source: CsiSource<'a>,
}

#[derive(Clone, Copy)]
pub(in crate::pod) enum CsiSource<'a> {
    Claim(&'a PersistentVolumeClaimVolumeSource, &'a BoundCsiVolume),
    Inline(&'a CsiVolumeSource),
}

/// Returns the CSI volumes that a container uses. Like the kubelet, the agent publishes no other volume.
pub(in crate::pod) fn used_volumes(pod: &Pod) -> Vec<CsiVolume<'_>> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let containers = || {
        spec.init_containers
            .iter()
            .chain(&spec.containers)
            .chain(&spec.ephemeral_containers)
    };
    let volumes = spec.volumes.iter().filter_map(CsiVolume::new);
    volumes
        .filter(|volume| containers().any(|container| volume.is_used_by(container)))
        .collect()
}

impl<'a> CsiVolume<'a> {
    pub(in crate::pod) fn new(volume: &'a Volume) -> Option<Self> {
        let source = match volume.source.as_ref()? {
            Source::Csi(inline) => CsiSource::Inline(inline),
            Source::PersistentVolumeClaim(claim) => CsiSource::Claim(claim, claim.csi.as_ref()?),
            _ => return None,
        };
        Some(Self {
            name: &volume.name,
            source,
        })
    }

    /// Returns the name under which the volume is published.
    pub(in crate::pod) fn target_name(&self) -> &'a str {
        match self.source {
            CsiSource::Claim(_, bound) => &bound.name,
            CsiSource::Inline(_) => self.name,
        }
    }

    pub(in crate::pod) fn is_used_by(&self, container: &Container) -> bool {
        self.is_mount_of(container) || self.is_device_of(container)
    }

    /// Builds the request for the volume. Volumes of one pod that name the same claim share a target, so their requests are equal.
    pub(in crate::pod) fn request(&self, pod: &Pod, spec: &PodSpec) -> Result<VolumeRequest, VolumeError> {
        let mut containers = spec.init_containers.iter().chain(&spec.containers);
        let name = self.name.to_owned();
        let is_block = self.kind() == VolumeKind::Block;
        if is_block && containers.any(|container| self.is_mount_of(container)) {
            return Err(VolumeError::NotFilesystem { name });
        }
        if !is_block && containers.any(|container| self.is_device_of(container)) {
            return Err(VolumeError::NotBlock { name });
        }
        let mut aliases = used_volumes(pod);
        aliases.retain(|other| (other.target_name(), other.kind()) == (self.target_name(), self.kind()));
        let meta = pod.metadata.clone().unwrap_or_default();
        let (id, size, inline) = match self.source {
            CsiSource::Claim(_, bound) => {
                let (driver, handle) = (bound.driver.clone(), bound.handle.clone());
                (
                    VolumeId { driver, handle },
                    bound.size,
                    CsiVolumeSource::default(),
                )
            }
            CsiSource::Inline(inline) => (
                VolumeId::inline(&inline.driver, &meta.uid, self.name),
                0,
                inline.clone(),
            ),
        };
        let context = spec.security_context.as_ref();
        let is_recursive = context.is_some_and(|context| context.se_linux_change_policy == "Recursive");
        let account = Some(spec.service_account_name.as_str()).filter(|name| !name.is_empty());
        Ok(VolumeRequest {
            pod: PodInfo {
                uid: meta.uid,
                namespace: meta.namespace,
                name: meta.name,
                service_account: account.unwrap_or("default").to_owned(),
            },
            pod_volume: aliases.first().map_or(name, |first| first.name.to_owned()),
            name: self.target_name().to_owned(),
            id,
            kind: self.kind(),
            read_only: aliases.iter().all(CsiVolume::is_read_only),
            size,
            fs_group: context.and_then(|context| context.fs_group),
            selinux_label: selinux::shared_files_label(spec, None)?.filter(|_| !is_recursive),
            inline_fs_type: inline.fs_type.unwrap_or_default(),
            inline_attributes: inline.volume_attributes,
        })
    }

    /// Applies the pod's `fsGroup` and SELinux label to the files, as far as the driver leaves that to the node. This blocks.
    pub(in crate::pod) fn set_ownership(
        &self,
        spec: &PodSpec,
        paths: &Paths,
        publication: Publication,
    ) -> Result<(), VolumeError> {
        let context = spec.security_context.as_ref();
        let group = context
            .and_then(|context| context.fs_group)
            .filter(|_| publication.needs_fs_group);
        let label = selinux::shared_files_label(spec, None)?.filter(|_| publication.needs_relabeling);
        let trusts_root = context.is_some_and(|context| context.fs_group_change_policy == "OnRootMismatch");
        let path = self.path(paths);
        let changed = fs_group::set_ownership(&path, group, &Owner { root: 0, label }, trusts_root);
        Ok(changed.map_err(file_error("set the ownership of", &path))?)
    }

    fn is_mount_of(&self, container: &Container) -> bool {
        container
            .volume_mounts
            .iter()
            .any(|mount| mount.name == self.name)
    }

    fn is_device_of(&self, container: &Container) -> bool {
        container
            .volume_devices
            .iter()
            .any(|device| device.name == self.name)
    }

    fn kind(&self) -> VolumeKind {
        match self.source {
            CsiSource::Claim(_, bound) if bound.block => VolumeKind::Block,
            CsiSource::Claim(..) => VolumeKind::Filesystem,
            CsiSource::Inline(_) => VolumeKind::Inline,
        }
    }

    fn is_read_only(&self) -> bool {
        match self.source {
            CsiSource::Claim(claim, _) => claim.read_only,
            CsiSource::Inline(inline) => inline.read_only == Some(true),
        }
    }

    fn path(&self, paths: &Paths) -> PathBuf {
        let relative = agent_csi::target_path(&paths.uid, self.target_name(), self.kind());
        paths.kubelet.path().join(relative)
    }
}

impl VolumeDriver for CsiVolume<'_> {
    fn raw_device(&self, paths: &Paths) -> Option<MountSource> {
        (self.kind() == VolumeKind::Block).then(|| MountSource {
            path: self.path(paths),
            read_only: self.is_read_only(),
        })
    }

    fn mount_source(&self, paths: &Paths, is_idmapped: bool) -> Result<MountSource, VolumeError> {
        if self.kind() == VolumeKind::Block {
            return Err(VolumeError::NotFilesystem {
                name: self.name.to_owned(),
            });
        }
        let path = self.path(paths);
        // An idmapped mount of CephFS succeeds even if the server then fails every creation of a file (ceph-csi, issue 5440).
        if is_idmapped && rustix::fs::statfs(&path).is_ok_and(|found| found.f_type == CEPH_SUPER_MAGIC) {
            return Err(VolumeError::CephNeedsHostUsers);
        }
        Ok(MountSource {
            path,
            read_only: self.is_read_only(),
        })
    }
}

impl PodVolumes<'_> {
    /// Returns the device nodes of a container's raw block volumes.
    pub(in crate::pod) fn devices(&self, container: &Container) -> Result<Vec<DeviceNode>, VolumeError> {
        let mut nodes = Vec::new();
        for device in &container.volume_devices {
            let mut drivers = crate::pod::volume::drivers(self.pod).into_iter();
            let driver = drivers.find(|(name, _)| *name == device.name);
            let source = driver.and_then(|(_, driver)| driver.raw_device(self.paths));
            let MountSource { path, read_only } = source.ok_or_else(|| VolumeError::NotBlock {
                name: device.name.clone(),
            })?;
            let access = if read_only { "r" } else { "rw" };
            let node = DeviceNode::from_host(&path, device.device_path.as_ref(), access);
            nodes.push(node.map_err(file_error("inspect the device", &path))?);
        }
        Ok(nodes)
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::VolumeMount;

    use super::*;

    /// Returns the requests of a pod that names one claim as the read-only volume `a` and as the writable volume `b`.
    fn requests(block: bool, mounted: &[&str]) -> Result<Vec<VolumeRequest>, VolumeError> {
        let volume = |name: &str| Volume {
            name: name.to_owned(),
            source: Some(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
                read_only: name == "a",
                csi: Some(BoundCsiVolume {
                    name: "pv".to_owned(),
                    block,
                    ..Default::default()
                }),
                ..Default::default()
            })),
        };
        let mounts = mounted.iter().map(|name| VolumeMount {
            name: (*name).to_owned(),
            ..Default::default()
        });
        let spec = PodSpec {
            volumes: vec![volume("a"), volume("b")],
            containers: vec![Container {
                volume_mounts: mounts.collect(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let pod = Pod {
            spec: Some(spec.clone()),
            ..Default::default()
        };
        used_volumes(&pod)
            .iter()
            .map(|volume| volume.request(&pod, &spec))
            .collect()
    }

    #[test]
    fn unused_volume_is_not_published() {
        assert!(requests(false, &[]).unwrap().is_empty());
    }

    #[test]
    fn claim_is_published_read_only_if_all_its_uses_are() {
        assert!(requests(false, &["a"]).unwrap()[0].read_only);
        let both = requests(false, &["a", "b"]).unwrap();
        assert!(both[0] == both[1] && !both[0].read_only);
    }

    #[test]
    fn block_volume_cannot_be_mounted() {
        assert!(matches!(
            requests(true, &["b"]),
            Err(VolumeError::NotFilesystem { .. })
        ));
    }
}

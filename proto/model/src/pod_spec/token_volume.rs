//! The projected volume through which a pod gets its ServiceAccount token, the cluster's CA and its namespace (Kubernetes,
//! plugin/pkg/admission/serviceaccount, `mountServiceAccountToken` and `TokenVolumeSource`).

use proto::v1::volume_projection::Source as Projection;
use proto::v1::{
    ConfigMapProjection, Container, DownwardApiProjection, DownwardApiVolumeFile, KeyToPath,
    ObjectFieldSelector, PodSpec, ProjectedVolumeSource, ServiceAccountTokenProjection, Volume, VolumeMount,
    VolumeProjection, downward_api_volume_file, volume,
};

use crate::default::FILE_MODE;

/// The prefix of the volume's name.
pub const NAME_PREFIX: &str = "kube-api-access-";
/// The directory in which Kubernetes' client libraries look for the files.
pub const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The ConfigMap in every namespace that has the cluster's CA certificates.
pub const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";
/// The key of the certificates in that ConfigMap, and the name of their file.
pub const ROOT_CA_KEY: &str = "ca.crt";

/// The token lifetime that Kubernetes writes into this volume.
const TOKEN_SECONDS: i32 = 3607;

/// Adds the volume with this name, and mounts it in each container that has no mount at [`MOUNT_PATH`]. A volume whose name has
/// [`NAME_PREFIX`] is reused, so a second call changes nothing.
pub fn add(spec: &mut PodSpec, name: &str) {
    let existing = find(spec).map(|volume| volume.name.clone());
    let mut is_needed = false;
    let containers = spec.init_containers.iter_mut().chain(&mut spec.containers);
    for container in containers.filter(|container| !has_mount(container)) {
        container.volume_mounts.push(VolumeMount {
            name: existing.as_deref().unwrap_or(name).to_owned(),
            mount_path: MOUNT_PATH.to_owned(),
            read_only: true,
            ..VolumeMount::default()
        });
        is_needed = true;
    }
    if is_needed && existing.is_none() {
        spec.volumes.push(Volume {
            name: name.to_owned(),
            source: Some(volume::Source::Projected(source())),
        });
    }
}

/// Whether a pod has the volume, and each of its containers has a mount at [`MOUNT_PATH`].
pub fn is_mounted(spec: &PodSpec) -> bool {
    find(spec).is_some() && spec.init_containers.iter().chain(&spec.containers).all(has_mount)
}

fn find(spec: &PodSpec) -> Option<&Volume> {
    let mut volumes = spec.volumes.iter();
    volumes.find(|volume| volume.name.starts_with(NAME_PREFIX))
}

fn has_mount(container: &Container) -> bool {
    let mut mounts = container.volume_mounts.iter();
    mounts.any(|mount| mount.mount_path == MOUNT_PATH)
}

fn source() -> ProjectedVolumeSource {
    let token = ServiceAccountTokenProjection {
        path: "token".to_owned(),
        expiration_seconds: Some(TOKEN_SECONDS),
        audience: String::new(),
    };
    let root_ca = ConfigMapProjection {
        name: ROOT_CA_CONFIG_MAP.to_owned(),
        items: vec![KeyToPath {
            key: ROOT_CA_KEY.to_owned(),
            path: ROOT_CA_KEY.to_owned(),
            mode: None,
        }],
        optional: None,
    };
    let namespace = DownwardApiVolumeFile {
        path: "namespace".to_owned(),
        source: Some(downward_api_volume_file::Source::FieldRef(ObjectFieldSelector {
            api_version: "v1".to_owned(),
            field_path: "metadata.namespace".to_owned(),
        })),
        mode: None,
    };
    let sources = [
        Projection::ServiceAccountToken(token),
        Projection::ConfigMap(root_ca),
        Projection::DownwardApi(DownwardApiProjection {
            items: vec![namespace],
        }),
    ];
    ProjectedVolumeSource {
        sources: Vec::from(sources.map(|source| VolumeProjection { source: Some(source) })),
        default_mode: Some(FILE_MODE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_added_once_and_keeps_a_containers_own_mount() {
        let own = Container {
            volume_mounts: vec![VolumeMount {
                name: "own".to_owned(),
                mount_path: MOUNT_PATH.to_owned(),
                ..VolumeMount::default()
            }],
            ..Container::default()
        };
        let mut spec = PodSpec {
            containers: vec![own.clone()],
            ..PodSpec::default()
        };
        add(&mut spec, "kube-api-access-first");
        assert!(spec.volumes.is_empty(), "no container needs the volume");
        spec.init_containers.push(Container::default());
        add(&mut spec, "kube-api-access-first");
        // A webhook injects a sidecar between two calls.
        spec.containers.push(Container::default());
        assert!(!is_mounted(&spec));
        add(&mut spec, "kube-api-access-second");
        assert!(is_mounted(&spec));
        assert_eq!((spec.volumes.len(), &spec.containers[0]), (1, &own));
        for container in [&spec.init_containers[0], &spec.containers[1]] {
            let names = Vec::from_iter(container.volume_mounts.iter().map(|mount| mount.name.as_str()));
            assert_eq!(names, ["kube-api-access-first"]);
        }
    }
}

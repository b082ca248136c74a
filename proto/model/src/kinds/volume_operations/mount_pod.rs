//! A mount pod has a CSI volume attached and mounted for a backup or a restore. Its node pulls no image and starts no process for it.

use proto::v1::PodSpec;

/// The name of a mount pod's only container. Unlike an annotation or an image, it is immutable, so the pod can never start a process.
pub const CONTAINER: &str = "bulkhead-volume-mount";
/// The container's own restart policy, which is also immutable. No app container of an earlier release has one, whatever its name.
pub const RESTART_POLICY: &str = "Never";
/// The placeholder for the container's image. RFC 2606 reserves the domain.
pub const IMAGE: &str = "bulkhead.invalid/no-image:1";

/// Whether a pod is a mount pod.
pub fn is_mount_pod(spec: &PodSpec) -> bool {
    matches!(spec.containers.as_slice(), [only] if only.name == CONTAINER && only.restart_policy == RESTART_POLICY)
}

#[cfg(test)]
mod tests {
    use proto::v1::Container;

    use super::*;

    #[test]
    fn name_alone_does_not_make_a_mount_pod() {
        let mut spec = PodSpec::default();
        spec.containers.push(Container {
            name: CONTAINER.to_owned(),
            ..Container::default()
        });
        assert!(!is_mount_pod(&spec));
        RESTART_POLICY.clone_into(&mut spec.containers[0].restart_policy);
        assert!(is_mount_pod(&spec));
    }
}

//! A mount pod has a CSI volume attached and mounted for a backup or a restore. Its node pulls no image and starts no process for it.

use proto::v1::PodSpec;

/// The name of a mount pod's only container. Unlike an annotation or an image, it is immutable, so the pod can never start a process.
pub const CONTAINER: &str = "bulkhead-volume-mount";
/// The placeholder for the container's image. RFC 2606 reserves the domain.
pub const IMAGE: &str = "bulkhead.invalid/no-image:1";

/// Whether a pod is a mount pod.
pub fn is_mount_pod(spec: &PodSpec) -> bool {
    matches!(spec.containers.as_slice(), [only] if only.name == CONTAINER)
}

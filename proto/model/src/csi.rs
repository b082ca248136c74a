//! The names and predicates of CSI volumes that the controller and the agent share.

use proto::v1::persistent_volume_spec::Source;
use proto::v1::{CsiDriver, CsiPersistentVolumeSource, PersistentVolume, PersistentVolumeClaimSpec};
use sha2::{Digest, Sha256};

use crate::{InvalidValue, name};

/// With `true` on a CSIDriver, the operator declares that a node cannot write to a volume after the driver has detached it.
pub const DETACH_REVOKES_ACCESS_ANNOTATION: &str = "bulkhead.io/detach-revokes-access";
/// On a CSIDriver: the comma-separated label keys that the driver may add to its nodes, beyond those that are evidently topology keys.
pub const TOPOLOGY_KEYS_ANNOTATION: &str = "bulkhead.io/topology-keys";
/// A cluster restore sets it on the namespace `kube-system` and on each VolumeAttachment. An operator removes it from the namespace to
/// declare that no machine of the old cluster uses a volume.
pub const RESTORE_HOLD_ANNOTATION: &str = "bulkhead.io/restore-hold";
/// The namespace that gets the [`RESTORE_HOLD_ANNOTATION`]. Its annotations apply to the whole cluster.
pub const RESTORE_HOLD_NAMESPACE: &str = "kube-system";
/// On a Node: a JSON object with the node's identifier for each driver.
pub const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
/// The taint by which an operator declares that a node is powered off.
pub const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";
/// The `volumeMode` of a raw block volume.
pub const BLOCK: &str = "Block";
/// The lifecycle mode of PersistentVolumes.
pub const PERSISTENT: &str = "Persistent";
/// The lifecycle mode of `csi` volumes in a pod's spec.
pub const EPHEMERAL: &str = "Ephemeral";
/// The default `fsGroupPolicy`.
pub const DEFAULT_FS_GROUP_POLICY: &str = "ReadWriteOnceWithFSType";

/// Maximum length of a driver's name (CSI specification, GetPluginInfoResponse).
const DRIVER_NAME_BYTES_MAX: usize = 63;

/// Returns the name of the VolumeAttachment of a volume on a node (Kubernetes, pkg/volume/csi, getAttachmentName).
pub fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    let digest = Sha256::digest([handle, driver, node].concat());
    let digits: Vec<String> = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("csi-{}", digits.concat())
}

/// Returns a volume's name in a node's `volumesInUse` and `volumesAttached`.
pub fn unique_volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Whether only one node may use a volume (Kubernetes, pkg/volume/util, `IsMultiAttachAllowed`). Unlike there, `ReadOnlyMany` does not
/// override `ReadWriteOnce`, because the further nodes could mount the volume for writing.
pub fn is_single_node(volume: &PersistentVolume) -> bool {
    let has = |mode: &str| {
        volume
            .spec
            .iter()
            .flat_map(|spec| &spec.access_modes)
            .any(|it| it == mode)
    };
    !has("ReadWriteMany") && (has("ReadWriteOnce") || !has("ReadOnlyMany"))
}

/// Returns the steps by which an operator releases the hold of a restored or recovered cluster.
pub fn restore_hold_instructions() -> String {
    format!(
        "power off or reboot and reconnect all old nodes, then run `ctl annotate namespace {RESTORE_HOLD_NAMESPACE} {RESTORE_HOLD_ANNOTATION}-`"
    )
}

/// Returns the source of a volume if it belongs to a CSI driver.
pub fn source(volume: &PersistentVolume) -> Option<&CsiPersistentVolumeSource> {
    match volume.spec.as_ref()?.source.as_ref()? {
        Source::Csi(source) => Some(source),
        Source::HostPath(_) | Source::Local(_) | Source::Nfs(_) => None,
    }
}

/// Whether a driver's volumes need a VolumeAttachment. They do if the driver has no CSIDriver.
pub fn requires_attachment(driver: Option<&CsiDriver>) -> bool {
    driver.and_then(|driver| driver.spec.as_ref()?.attach_required) != Some(false)
}

/// Whether a driver supports the lifecycle mode [`PERSISTENT`] or [`EPHEMERAL`].
pub fn supports_mode(driver: Option<&CsiDriver>, mode: &str) -> bool {
    let spec = driver.and_then(|driver| driver.spec.as_ref());
    match spec.map(|spec| spec.volume_lifecycle_modes.as_slice()) {
        None | Some([]) => mode == PERSISTENT,
        Some(modes) => modes.iter().any(|supported| supported == mode),
    }
}

/// Whether a detach is proof that a node can no longer write: see [`DETACH_REVOKES_ACCESS_ANNOTATION`].
pub fn detach_revokes_access(driver: Option<&CsiDriver>) -> bool {
    let meta = driver.and_then(|driver| driver.metadata.as_ref());
    let value = meta.and_then(|meta| meta.annotations.get(DETACH_REVOKES_ACCESS_ANNOTATION));
    requires_attachment(driver) && value.is_some_and(|value| value == "true")
}

/// Returns the field of a claim that the built-in provisioner cannot satisfy, because it creates only empty directories.
pub fn field_requiring_driver(claim: &PersistentVolumeClaimSpec) -> Option<&'static str> {
    if claim.data_source.is_some() || claim.data_source_ref.is_some() {
        Some("dataSource")
    } else if claim.volume_mode == BLOCK {
        Some("volumeMode")
    } else if !claim.volume_attributes_class_name().is_empty() {
        Some("volumeAttributesClassName")
    } else {
        None
    }
}

/// Validates a driver's name: a short DNS subdomain in any letter case. A valid name is safe as a directory name.
pub fn validate_driver_name(driver: &str) -> Result<(), InvalidValue> {
    if driver.len() > DRIVER_NAME_BYTES_MAX {
        return Err(InvalidValue(format!(
            "must have at most {DRIVER_NAME_BYTES_MAX} characters"
        )));
    }
    name::validate_dns1123_subdomain(&driver.to_ascii_lowercase())
}

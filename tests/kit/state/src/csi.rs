//! The manifests and commands of a CSI driver and its sidecars.

use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CsiReport, Put, RegisteredDriver};
use proto::v1::{Object, VolumeAttachment};
use state::State;

/// The name of the driver.
pub const DRIVER: &str = "disk.example.com";
/// The CSIDriver, with the declaration that a detach revokes access.
pub const REVOKING_DRIVER: &str = "{apiVersion: storage.k8s.io/v1, kind: CSIDriver, spec: {attachRequired: true}, \
    metadata: {name: disk.example.com, annotations: {bulkhead.io/detach-revokes-access: 'true'}}}";
/// A PersistentVolume named `disk`.
pub const VOLUME: &str = "{apiVersion: v1, kind: PersistentVolume, metadata: {name: disk}, spec: {storageClassName: csi, \
    capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: disk.example.com, volumeHandle: handle}}}";
/// A claim named `data` that matches [`VOLUME`].
pub const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: default}, \
    spec: {storageClassName: csi, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
/// The field of a pod's spec that mounts [`CLAIM`].
pub const POD_VOLUMES: &str = "volumes: [{name: v, persistentVolumeClaim: {claimName: data}}],";

/// Returns a pod that mounts [`CLAIM`]. `fields` has further fields of its spec.
pub fn pod(name: &str, fields: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: default}}, \
         spec: {{{fields} {POD_VOLUMES} containers: [{{name: main, image: 'app:1'}}]}}}}"
    )
}

/// Builds a node's next report: it has the driver, and uses the volumes with these handles. The topology label `disk` has the node's name.
pub fn report(state: &State, node: &str, handles: &[&str]) -> CsiReport {
    let status = state.node(node).and_then(|node| node.status.as_ref());
    CsiReport {
        node: node.to_owned(),
        sequence: status.map_or(0, |status| status.csi_reports),
        volumes_in_use: handles
            .iter()
            .map(|handle| model::csi::unique_volume_name(DRIVER, handle))
            .collect(),
        drivers_known: true,
        drivers: vec![RegisteredDriver {
            name: DRIVER.to_owned(),
            node_id: node.to_owned(),
            topology: [("disk".to_owned(), node.to_owned())].into(),
            max_volumes: 0,
        }],
        ..CsiReport::default()
    }
}

/// As [`report`], from a node whose watchdog covers the volumes and has the default timeout.
pub fn watchdog_report(state: &State, node: &str, handles: &[&str]) -> CsiReport {
    let report = report(state, node, handles);
    CsiReport {
        watchdog_volumes: report.volumes_in_use.clone(),
        watchdog_reset_ms: 29_000,
        ..report
    }
}

/// Returns the VolumeAttachment of [`VOLUME`] for a node.
pub fn attachment(state: &State, node: &str) -> Option<VolumeAttachment> {
    let name = model::csi::attachment_name("handle", DRIVER, node);
    object::into(state.get(&object::make_key(Kind::VolumeAttachment, "", &name))?)
}

/// Builds a sidecar's write to the `status` subresource, which also writes the finalizers.
pub fn write_status(object: Object) -> Op {
    Op::WriteStatus(Put { object: Some(object) })
}

//! Creates the objects of long operations on volumes. The leader executes them, so they continue after the client has exited.

use model::kinds::volume_operations::name_prefix;
use model::object;
use proto::v1::{Object, ObjectMeta, VolumeBackup, VolumeBackupSpec, VolumeRestore, VolumeRestoreSpec};
use rpc::apply_mode::ApplyMode;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::write::apply_objects;

/// Returns the metadata of a new operation on a claim.
pub fn metadata(namespace: &str, claim: &str) -> ObjectMeta {
    ObjectMeta {
        generate_name: name_prefix(claim),
        namespace: namespace.to_owned(),
        ..ObjectMeta::default()
    }
}

/// Builds a VolumeBackup.
pub fn backup(namespace: &str, spec: VolumeBackupSpec) -> Object {
    object::from(VolumeBackup {
        metadata: Some(metadata(namespace, &spec.claim_name)),
        spec: Some(spec),
        ..VolumeBackup::default()
    })
}

/// Builds a VolumeRestore.
pub fn restore(namespace: &str, spec: VolumeRestoreSpec) -> Object {
    object::from(VolumeRestore {
        metadata: Some(metadata(namespace, &spec.claim_name)),
        spec: Some(spec),
        ..VolumeRestore::default()
    })
}

/// Creates operations in one transaction, and returns them with their generated names.
pub async fn create(cluster: &Cluster, operations: Vec<Object>) -> Result<Vec<Object>, CtlError> {
    if operations.is_empty() {
        return Ok(Vec::new());
    }
    let response = apply_objects(cluster, operations, ApplyMode::Create, "volume", false).await;
    let results = response.map_err(|status| cluster.convert_status(status))?.results;
    Ok(results.into_iter().filter_map(|result| result.object).collect())
}

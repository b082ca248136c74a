//! Describes a PersistentVolumeClaim: the location and size of its data, and the pods that use it.

use model::object;
use proto::v1::PersistentVolumeClaim;
use rpc::v1::GetRequest;

use super::print_field;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

pub(super) async fn print_claim(
    claim: &PersistentVolumeClaim,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let spec = claim.spec.clone().unwrap_or_default();
    let status = claim.status.clone().unwrap_or_default();
    print_field(out, "Status", &status.phase)?;
    print_field(out, "Volume", &spec.volume_name)?;
    print_field(out, "Access modes", &spec.access_modes.join(", "))?;
    print_field(out, "Class", &spec.storage_class_name.unwrap_or_default())?;
    // The server supplies the details, because the user may lack permission to read volumes and nodes.
    let request = GetRequest {
        key: Some(object::key(&object::from(claim.clone()))),
        stale: false,
    };
    let response = cluster
        .call(request, async |mut api, request| api.why(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    for reason in response.reasons {
        print_field(out, "Data", &reason.message)?;
    }
    Ok(())
}

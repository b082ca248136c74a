//! Describes a PersistentVolumeClaim: the location and size of its data, and the pods that use it.

use std::time::Duration;

use client::volume_claims::pods_using_claim;
use model::{Kind, csi, object};
use proto::v1::{PersistentVolume, PersistentVolumeClaim};
use rpc::v1::{GetRequest, PodRef};

use super::print_field;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::Output;
use crate::progress::format_transfer;

/// The longest wait for a node's report of the usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Names the external provisioner of a claim.
const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";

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
    if let Some(driver) = find_driver(claim, &spec.volume_name, cluster).await? {
        print_field(out, "Driver", &driver)?;
        print_field(out, "Volume mode", &spec.volume_mode)?;
        print_usage(claim, cluster, out).await?;
    }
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
        if !reason.hint.is_empty() {
            print_field(out, "Hint", &reason.hint)?;
        }
    }
    Ok(())
}

/// Falls back to the provisioner if the claim is not bound, or if the user may not read PersistentVolumes.
async fn find_driver(
    claim: &PersistentVolumeClaim,
    volume: &str,
    cluster: &Cluster,
) -> Result<Option<String>, CtlError> {
    let query = Query {
        kind: Kind::PersistentVolume.as_str().to_owned(),
        fields: format!("metadata.name={volume}"),
        ..Query::default()
    };
    let volumes = match cluster.list(&query).await {
        Ok(list) => list.items,
        Err(CtlError::Rejected(_)) => Vec::new(),
        Err(failed) => return Err(failed),
    };
    Ok(match volumes.first().and_then(object::of::<PersistentVolume>) {
        Some(volume) => csi::source(volume).map(|source| source.driver.clone()),
        None => claim
            .metadata
            .as_ref()
            .and_then(|meta| meta.annotations.get(PROVISIONER_ANNOTATION).cloned()),
    })
}

/// A driver reports the usage only to a node that has mounted the volume for a pod.
async fn print_usage(
    claim: &PersistentVolumeClaim,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let meta = claim.metadata.clone().unwrap_or_default();
    let pods = match pods_using_claim(cluster, &meta.namespace, &meta.name).await {
        Err(CtlError::Rejected(lines)) => {
            return print_field(out, "Used by", &format!("unavailable: {}", lines.join("; ")));
        }
        pods => pods?,
    };
    let Some(name) = pods.first().cloned() else {
        return print_field(out, "Used by", "no pod");
    };
    print_field(out, "Used by", &pods.join(", "))?;
    let pod = PodRef {
        namespace: meta.namespace,
        name,
        container: String::new(),
    };
    // A lost node must not delay the diagnosis that follows.
    let request = cluster.call(pod, async |mut api, pod| api.usage_history(pod).await);
    let usage = match tokio::time::timeout(USAGE_TIMEOUT, request).await {
        Ok(Ok(history)) => match history.volumes.iter().find(|it| it.claim == meta.name) {
            Some(volume) => format_transfer(volume.used_bytes, Some(volume.capacity_bytes)),
            None => "not reported by the driver".to_owned(),
        },
        Ok(Err(status)) => format!("unavailable: {}", status.message()),
        Err(_) => "unavailable: the pod's node has not responded".to_owned(),
    };
    print_field(out, "Usage", &usage)
}

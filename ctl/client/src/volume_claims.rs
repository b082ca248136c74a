//! Describes PersistentVolumeClaims: the pods that use a claim, and the data that a deletion destroys.

use model::kinds::persistent_volume::node_name;
use model::kinds::persistent_volume_claim::{BOUND, STORAGE};
use model::{Kind, object};
use proto::v1::volume::Source;
use proto::v1::{Object, PersistentVolume, PersistentVolumeClaim, Pod};

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;

/// Claims that a message lists by name.
const LISTED_CLAIMS_MAX: usize = 10;

/// Returns the names of the pods that use a claim. The claim is not deleted while they exist.
pub async fn pods_using_claim(
    cluster: &Cluster,
    namespace: &str,
    claim: &str,
) -> Result<Vec<String>, CtlError> {
    let query = Query {
        kind: Kind::Pod.as_str().to_owned(),
        namespace: namespace.to_owned(),
        ..Query::default()
    };
    let pods = cluster.list(&query).await?.items;
    let pods = pods.into_iter().filter_map(object::into::<Pod>);
    let users = pods.filter(|pod| uses_claim(pod, claim));
    Ok(users.filter_map(|pod| Some(pod.metadata?.name)).collect())
}

fn uses_claim(pod: &Pod, claim: &str) -> bool {
    let phase = pod.status.as_ref().map_or("", |status| status.phase.as_str());
    let Some(spec) = pod.spec.as_ref().filter(|spec| !spec.node_name.is_empty()) else {
        return false;
    };
    let mut sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    !matches!(phase, "Succeeded" | "Failed")
        && sources.any(|source| matches!(source, Source::PersistentVolumeClaim(it) if it.claim_name == claim))
}

/// Returns a line for each pod with a node-local volume, because its replacement cannot run on another node.
pub async fn local_volume_warnings(cluster: &Cluster, pods: &[Object]) -> Result<Vec<String>, CtlError> {
    let query = Query {
        kind: Kind::PersistentVolume.as_str().to_owned(),
        ..Query::default()
    };
    let volumes = match cluster.list(&query).await {
        Ok(list) => list.items,
        // A user who may drain a node may lack permission to list volumes, and an older cluster has none.
        Err(CtlError::Rejected(_)) => Vec::new(),
        Err(failed) => return Err(failed),
    };
    let volumes = volumes.iter().filter_map(object::of::<PersistentVolume>);
    let homes =
        volumes.filter_map(|volume| Some((node_name(volume)?, volume.spec.as_ref()?.claim_ref.as_ref()?)));
    let homes: Vec<_> = homes.collect();
    let lines = pods.iter().filter_map(|object| {
        let (meta, pod) = (object::meta(object), object::of::<Pod>(object)?);
        let mut own = homes.iter().filter(|(_, claim)| claim.namespace == meta.namespace);
        let (node, claim) = own.find(|(_, claim)| uses_claim(pod, &claim.name))?;
        Some(format!(
            "pod/{} (namespace {}) cannot move: the data of pvc/{} is on {node}, so its replacement stays pending until `ctl uncordon {node}` or `ctl drain {node} --move-volumes`",
            meta.name, meta.namespace, claim.name
        ))
    });
    Ok(lines.collect())
}

/// Describes the data that deleting an object destroys: that of a claim, or of all claims of a namespace.
pub async fn data_loss_warning(cluster: &Cluster, object: &Object) -> Result<Option<String>, CtlError> {
    let claims: Vec<PersistentVolumeClaim> = match object::try_kind(object) {
        Some(Kind::PersistentVolumeClaim) => object::into(object.clone()).into_iter().collect(),
        Some(Kind::Namespace) => {
            let query = Query {
                kind: Kind::PersistentVolumeClaim.as_str().to_owned(),
                namespace: object::meta(object).name.clone(),
                ..Query::default()
            };
            match cluster.list(&query).await {
                Ok(list) => list.items.into_iter().filter_map(object::into).collect(),
                // A user who may delete a namespace may lack permission to list its claims, and an older cluster has none.
                Err(CtlError::Rejected(_)) => Vec::new(),
                Err(failed) => return Err(failed),
            }
        }
        _ => return Ok(None),
    };
    let sizes = claims.iter().filter_map(|claim| {
        let status = claim.status.as_ref().filter(|status| status.phase == BOUND)?;
        let size = status.capacity.get(STORAGE).map_or("", |size| &size.text);
        Some(format!("pvc/{} ({size})", claim.metadata.as_ref()?.name))
    });
    let sizes: Vec<String> = sizes.collect();
    let more = match sizes.len().saturating_sub(LISTED_CLAIMS_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let listed = sizes
        .get(..LISTED_CLAIMS_MAX.min(sizes.len()))
        .unwrap_or_default()
        .join(", ");
    Ok((!listed.is_empty())
        .then(|| format!("volume data is deleted too, unless its reclaim policy is Retain: {listed}{more}")))
}

//! Lists the snapshots of a BackupRepository. It reads only the repository, so it also works in a new cluster.

use model::name::{validate_dns1123_label, validate_dns1123_subdomain};
use rpc::backup_limits::JobLimit;
use rpc::v1::backup_job::Action;
use rpc::v1::{ListSnapshotsRequest, ListSnapshotsResponse, ListedSnapshot, ResticSnapshot, SnapshotListing};
use state::State;
use state::record::millis;
use tonic::Status;

use super::job::Worker;
use super::placement;
use super::repository::Repository;
use super::tenants::FormerNamespace;
use crate::cluster::Cluster;

/// The concurrent listings of one controller. Each derives a key with scrypt for every claim, and any viewer can request one.
static LISTINGS: JobLimit = JobLimit::idle();

/// Lists snapshots through a node. The caller must have authorized the request.
pub async fn list_snapshots(
    cluster: &dyn Cluster,
    request: &ListSnapshotsRequest,
) -> Result<ListSnapshotsResponse, Status> {
    let (path, depth) = listed_path(request).map_err(Status::invalid_argument)?;
    let worker = find_worker(&cluster.state(), request, path).map_err(Status::failed_precondition)?;
    let former = FormerNamespace::find(&cluster.state(), &request.namespace, &request.repository);
    let permit = LISTINGS.acquire(worker.server()).await;
    let _permit = permit.map_err(|cause| Status::internal(cause.to_string()))?;
    let listed = worker
        .call(cluster, Action::List(SnapshotListing { depth }), None)
        .await;
    // Other codes would make the client suspect the controller or its own credentials.
    let mut listed = listed.map_err(|status| Status::failed_precondition(status.message()))?;
    let mut warnings = Vec::from_iter(Some(listed.summary).filter(|summary| !summary.is_empty()));
    if let Some(former) = former
        && former.hide(&mut listed.snapshots)
    {
        warnings.push(former.refusal);
    }
    let mut snapshots = Vec::from_iter(listed.snapshots.into_iter().filter_map(convert));
    snapshots.sort_by_cached_key(|it| (it.namespace.clone(), it.claim.clone(), millis(it.time.as_ref())));
    let warning = warnings.join("; ");
    Ok(ListSnapshotsResponse { snapshots, warning })
}

/// Returns the path to list, and the number of levels between it and the restic repositories.
fn listed_path(request: &ListSnapshotsRequest) -> Result<(String, u32), String> {
    let ListSnapshotsRequest { namespace, claim, .. } = request;
    if namespace.is_empty() && claim.is_empty() {
        return Ok((String::new(), 2));
    }
    validate_dns1123_label(namespace).map_err(|why| format!("invalid namespace: {why}"))?;
    if claim.is_empty() {
        return Ok((namespace.clone(), 1));
    }
    validate_dns1123_subdomain(claim).map_err(|why| format!("invalid claim name: {why}"))?;
    Ok((format!("{namespace}/{claim}"), 0))
}

fn find_worker(state: &State, request: &ListSnapshotsRequest, path: String) -> Result<Worker, String> {
    let repository = Repository::resolve(state, &request.namespace, &request.repository)?;
    let access = repository.access(state, path)?;
    let node = placement::reader(state, &request.namespace, &request.claim, &access)?;
    access.grant(state, node)
}

fn convert(snapshot: ResticSnapshot) -> Option<ListedSnapshot> {
    let (namespace, claim) = snapshot.path.split_once('/')?;
    Some(ListedSnapshot {
        namespace: namespace.to_owned(),
        claim: claim.to_owned(),
        id: snapshot.id,
        time: snapshot.time,
        tag: snapshot.tags.join(","),
        bytes: snapshot.bytes,
        lineage: snapshot.origin.unwrap_or_default().lineage,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_path_cannot_leave_the_namespace() {
        let path = |namespace: &str, claim: &str| {
            listed_path(&ListSnapshotsRequest {
                namespace: namespace.to_owned(),
                claim: claim.to_owned(),
                ..ListSnapshotsRequest::default()
            })
        };
        assert_eq!(path("shop", "db"), Ok(("shop/db".to_owned(), 0)));
        assert_eq!(path("shop", ""), Ok(("shop".to_owned(), 1)));
        for (namespace, claim) in [("shop", "../bank/db"), ("shop", ".."), ("..", ""), ("", "db")] {
            assert!(path(namespace, claim).is_err(), "{namespace} {claim}");
        }
    }
}

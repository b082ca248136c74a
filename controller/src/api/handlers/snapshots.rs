//! The `ListSnapshots` call: the snapshots of a BackupRepository, which a node reads.

use model::Kind;
use rpc::v1::{ListSnapshotsRequest, ListSnapshotsResponse};
use tonic::{Request, Status};

use crate::admission::access;
use crate::api::Service;
use crate::api::audited_call::{CallInfo, Requester};
use crate::volume_operations::Member;

impl Service {
    pub(crate) async fn handle_list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<ListSnapshotsResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let needs = access::for_collection("list", Kind::VolumeBackup.as_str(), &request.namespace, "")?;
        let authorized = self
            .authorize(CallInfo::reads("ListSnapshots"), requester, |_| Ok(needs))
            .await?;
        let member = Member::new(self.node.clone(), self.calls.clone(), self.events.clone());
        let listing = async {
            self.state().await?; // a repository that was just created must be visible
            volume_operations::list_snapshots(&member, &request).await
        };
        let response = listing.await;
        authorized.finish(response).await
    }
}

//! The `ListSnapshots` call: the snapshots of a BackupRepository, which a node reads.

use nodes::volume_operations::Member;
use rpc::v1::{ListSnapshotsRequest, ListSnapshotsResponse};
use tonic::Status;

use crate::Service;

impl Service {
    pub(super) async fn do_list_snapshots(
        &self,
        request: &ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse, Status> {
        self.state().await?; // a repository that was just created must be visible
        let member = Member::new(self.node.clone(), self.calls.clone(), self.events.clone());
        volume_operations::list_snapshots(&member, request).await
    }
}

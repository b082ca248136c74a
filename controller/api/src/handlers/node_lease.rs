//! The `SetNodeLease` call.

use admission::refusal::{from_state_machine, rejection_status};
use host::new_uuid;
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use rpc::v1::SetNodeLeaseResponse;
use tonic::Status;

use crate::{Author, Service};

impl Service {
    pub(super) async fn do_set_node_lease(
        &self,
        lease_ms: u32,
        by: &Author,
    ) -> Result<SetNodeLeaseResponse, Status> {
        let level = self.state().await?.level();
        if !Feature::LeaseChanges.is_in(level) {
            return Err(Status::failed_precondition(format!(
                "changing the node lease needs schema level {}, and the cluster is at level {level}; upgrade all controllers and \
                 finalize the upgrade first",
                Feature::LeaseChanges.level()
            )));
        }
        let outcome = self.propose(by, new_uuid(), Body::SetLease(lease_ms)).await?;
        outcome.map_err(|refusal| rejection_status(vec![from_state_machine(0, &refusal)]))?;
        tracing::info!(lease_ms, "set the node lease");
        Ok(SetNodeLeaseResponse {})
    }
}

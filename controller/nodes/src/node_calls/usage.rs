//! Resource usage of pods and nodes. Agents report it to the member that holds their session, which keeps the latest sample in memory. A
//! query asks all members. Usage is never written to the log, and members exchange it only on demand.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::join_all;
use identity::MemberId;
use rpc::v1::relay_client::RelayClient;
use rpc::v1::{UsageRequest, UsageResponse};

use super::NodeCalls;

/// The maximum number of pods per request between members, which keeps the response well below the message size limit.
const PODS_MAX: usize = 4096;
/// The maximum response size, enough for `PODS_MAX` pods with fifty containers each.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// The nodes of a member that does not respond within this time are omitted.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

impl NodeCalls {
    /// Returns the usage of these pods across the cluster, omitting pods without a sample.
    pub async fn usage_of_pods(&self, uids: &[String]) -> UsageResponse {
        let mut all = UsageResponse::default();
        for pods in uids.chunks(PODS_MAX) {
            let request = UsageRequest {
                pods: pods.to_vec(),
                nodes: false,
            };
            all.pods.extend(self.usage(request).await.pods);
        }
        all
    }

    /// Returns the usage of every node.
    pub async fn usage_of_nodes(&self) -> UsageResponse {
        let request = UsageRequest {
            pods: Vec::new(),
            nodes: true,
        };
        self.usage(request).await
    }

    /// Returns the samples of agents whose session is on this member.
    pub(crate) fn local_usage(&self, request: &UsageRequest) -> UsageResponse {
        let pods: HashSet<&str> = request.pods.iter().take(PODS_MAX).map(String::as_str).collect();
        self.sessions.usage(&pods, request.nodes)
    }

    async fn usage(&self, request: UsageRequest) -> UsageResponse {
        let mut all = self.local_usage(&request);
        let members = self.node.members().into_iter().map(|member| member.id);
        let others = members.filter(|id| *id != self.node.id());
        let queries = others.map(|id| self.query_member_usage(id, request.clone()));
        for answer in join_all(queries).await.into_iter().flatten() {
            all.pods.extend(answer.pods);
            all.nodes.extend(answer.nodes);
        }
        all
    }

    async fn query_member_usage(&self, id: MemberId, request: UsageRequest) -> Option<UsageResponse> {
        let channel = self.node.peer_channel(id)?.ok()?;
        let mut client = RelayClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        match tokio::time::timeout(QUERY_TIMEOUT, client.usage(request)).await {
            Ok(Ok(answer)) => Some(answer.into_inner()),
            // An older member does not implement this RPC, and its agents do not measure usage either.
            Ok(Err(status)) => {
                tracing::debug!(id, %status, "failed to query resource usage from another controller");
                None
            }
            Err(_) => {
                tracing::debug!(id, "the resource usage query to another controller timed out");
                None
            }
        }
    }
}

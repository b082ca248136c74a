//! Sums the nodes' request counts for each canary, and stores them in the workload's status.
//!
//! The nodes' counts are cumulative, so the loop has no state that a new leader would need.

use std::time::Duration;

use futures_util::{StreamExt, future, stream};
use proto::v1::{CanaryTraffic, RolloutStatus};
use proto::{Feature, Timestamp};
use reconcile::rollout::{Verdict, judge_canary, revision_pods};
use rpc::v1::carry_up::Frame;
use rpc::v1::{CanaryEndpoints, CanaryTrafficRequest, open};
use state::State;
use state::key::ObjectKey;
use state::record::millis;
use state::schema_level::agent_supports;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{EvidenceCollector, Workloads, stored_status};

/// The shortest time between two queries of a node. Agents fetch the proxy's counts once per second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The interval grows with the cluster, so that the leader opens at most 50 calls per second.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(20);
/// Counts that do not change the verdict on a canary are only informative, and are stored at most this often.
const WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The time limit for one node, which reads only its memory.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of nodes that are queried concurrently.
const CONCURRENT_NODES_MAX: usize = 32;
/// The number of pods per group whose requests count, and the number of canaries. Together they keep a query below 1 MiB.
const PODS_MAX: usize = 128;
const CANARIES_MAX: usize = 500;

/// One attempt to roll out a revision.
struct Canary {
    key: ObjectKey,
    start_time: Option<Timestamp>,
    endpoints: CanaryEndpoints,
}

/// The nodes whose counts a sum includes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    AllNodes,
    SomeNodes,
}

impl EvidenceCollector {
    pub(super) async fn count_canary_requests(&self, mut workloads: watch::Receiver<Workloads>) {
        let mut next_write = Instant::now();
        while let Ok(keys) = workloads
            .wait_for(|keys| !keys.is_empty())
            .await
            .map(|keys| keys.clone())
        {
            let state = self.term.node.local_state();
            let canaries = keys.into_iter().filter_map(|key| Canary::find(&state, key));
            let canaries: Vec<Canary> = canaries.take(CANARIES_MAX).collect();
            let nodes = if canaries.is_empty() {
                Vec::new()
            } else {
                counting_nodes(&state)
            };
            let stores_stalls = state.supports(Feature::RolloutsInStatus);
            drop(state); // a slow node must not keep an old state in memory
            let interval = INTERVAL_PER_NODE * u32::try_from(nodes.len()).unwrap_or(u32::MAX);
            let (mut sums, coverage) = self.sum_traffic(nodes, &canaries).await;
            let mut tests = Vec::new();
            for (canary, sum) in canaries.iter().zip(&mut sums) {
                tests.push(self.count_closed_port(&canary.key, sum));
            }
            future::join_all(tests).await;
            let is_write_due = next_write <= Instant::now();
            for (canary, mut traffic) in canaries.iter().zip(sums) {
                if !stores_stalls {
                    (
                        traffic.canary_stalled,
                        traffic.stable_stalled,
                        traffic.canary_slow,
                    ) = (0, 0, 0);
                }
                self.update_status(&canary.key, &|status| {
                    canary.store(status, traffic, coverage, is_write_due)
                })
                .await;
            }
            if is_write_due {
                next_write = Instant::now() + WRITE_INTERVAL;
            }
            sleep(interval.max(INTERVAL_MIN)).await;
        }
    }

    /// Counts a closed port of a canary without requests as one failed request.
    async fn count_closed_port(&self, key: &ObjectKey, traffic: &mut CanaryTraffic) {
        if traffic.canary_requests == 0 && timeout(NODE_TIMEOUT, self.has_closed_port(key)).await == Ok(true)
        {
            (traffic.canary_requests, traffic.canary_errors) = (1, 1);
        }
    }

    /// Returns the traffic of each canary. A node that does not respond is missing from both groups, so their rates stay comparable.
    async fn sum_traffic(&self, nodes: Vec<String>, canaries: &[Canary]) -> (Vec<CanaryTraffic>, Coverage) {
        let request = &CanaryTrafficRequest {
            canaries: canaries.iter().map(|canary| canary.endpoints.clone()).collect(),
        };
        let queries = stream::iter(nodes).map(|node| async move {
            let response = timeout(NODE_TIMEOUT, self.query_traffic(&node, request)).await;
            (
                node,
                response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))),
            )
        });
        let mut responses = queries.buffer_unordered(CONCURRENT_NODES_MAX);
        let mut sums = vec![CanaryTraffic::default(); canaries.len()];
        let mut coverage = Coverage::AllNodes;
        while let Some((node, response)) = responses.next().await {
            match response {
                Ok(parts) => sums.iter_mut().zip(parts).for_each(|(sum, part)| add(sum, part)),
                Err(status) => {
                    coverage = Coverage::SomeNodes;
                    tracing::debug!(node, %status, "cannot read a node's request counts for canaries")
                }
            }
        }
        (sums, coverage)
    }

    async fn query_traffic(
        &self,
        node: &str,
        request: &CanaryTrafficRequest,
    ) -> Result<Vec<CanaryTraffic>, Status> {
        let mut call = self
            .call_node(node, open::Call::CanaryTraffic(request.clone()), "")
            .await?;
        drop(call.down);
        match call.up.recv().await.transpose()?.and_then(|it| it.frame) {
            Some(Frame::CanaryTraffic(response)) => Ok(response.canaries),
            _ => Err(Status::internal("the node sent no request counts")),
        }
    }
}

impl Canary {
    /// Returns `None` while no canary pod has an address.
    fn find(state: &State, key: ObjectKey) -> Option<Canary> {
        let status = stored_status(state, &key)?;
        let addresses = |revision: &str| -> Vec<u32> {
            // A pod in the host's network shares its address with other workloads.
            let pods = revision_pods(state, &key, revision);
            let own = pods.filter(|(_, pod)| pod.template.spec().is_some_and(|spec| !spec.host_network));
            let addresses =
                own.filter_map(|(_, pod)| pod.status.decoded().pod_ip.parse::<std::net::Ipv4Addr>().ok());
            addresses.map(u32::from).take(PODS_MAX).collect()
        };
        let endpoints = CanaryEndpoints {
            id: format!(
                "{}/{}",
                state.records().get(&key)?.uid(),
                millis(status.start_time.as_ref())
            ),
            canary: addresses(&status.revision),
            stable: addresses(&status.stable_revision),
        };
        (!endpoints.canary.is_empty()).then_some(Canary {
            key,
            start_time: status.start_time,
            endpoints,
        })
    }

    /// Sets the counts, and returns whether the status should be written.
    fn store(
        &self,
        status: &mut RolloutStatus,
        traffic: CanaryTraffic,
        coverage: Coverage,
        is_write_due: bool,
    ) -> bool {
        let canary = status
            .canary
            .as_mut()
            .filter(|_| status.start_time == self.start_time);
        let Some(canary) = canary else { return false };
        let stored = canary.traffic.replace(traffic).unwrap_or_default();
        match (judge_canary(&stored), judge_canary(&traffic)) {
            // No node counts the failure of a port test, so successful requests replace it.
            (Verdict::Suspect, Verdict::Acceptable)
                if stored.canary_requests == 1 && traffic.canary_requests > 1 =>
            {
                true
            }
            // Fewer errors mean that a node's counts are missing, which must not clear a canary.
            (
                Verdict::Suspect | Verdict::Worse,
                Verdict::Acceptable | Verdict::Silent | Verdict::Stalled | Verdict::Hanging,
            ) => traffic.canary_errors >= stored.canary_errors,
            // The unanswered requests may be on a node that has not responded.
            (Verdict::Stalled | Verdict::Hanging, Verdict::Acceptable | Verdict::Silent) => {
                coverage == Coverage::AllNodes
            }
            (before, now) => before != now || (is_write_due && stored != traffic),
        }
    }
}

/// Returns the nodes whose agents can count requests.
fn counting_nodes(state: &State) -> Vec<String> {
    let nodes = state
        .nodes()
        .filter(|node| agent_supports(node, Feature::ManagedRollouts));
    let names = nodes.filter_map(|node| Some(&node.metadata.as_ref()?.name));
    names.filter(|name| state.is_node_alive(name)).cloned().collect()
}

fn add(sum: &mut CanaryTraffic, part: CanaryTraffic) {
    for (total, count) in [
        (&mut sum.canary_requests, part.canary_requests),
        (&mut sum.canary_errors, part.canary_errors),
        (&mut sum.stable_requests, part.stable_requests),
        (&mut sum.stable_errors, part.stable_errors),
        (&mut sum.canary_stalled, part.canary_stalled),
        (&mut sum.stable_stalled, part.stable_stalled),
        (&mut sum.canary_slow, part.canary_slow),
    ] {
        *total = total.saturating_add(count.max(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_counts_of_a_node_do_not_clear_unanswered_requests() {
        let canary = Canary {
            key: ObjectKey::new(model::Kind::Deployment, "shop", "web"),
            start_time: None,
            endpoints: CanaryEndpoints::default(),
        };
        for (coverage, is_written) in [(Coverage::SomeNodes, false), (Coverage::AllNodes, true)] {
            let mut status = RolloutStatus::default();
            status
                .canary
                .get_or_insert_default()
                .traffic
                .get_or_insert_default()
                .canary_stalled = 3;
            assert_eq!(
                canary.store(&mut status, CanaryTraffic::default(), coverage, true),
                is_written
            );
        }
    }
}

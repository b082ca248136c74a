//! The `RouteMetrics` call: the request metrics of Ingresses and Gateway routes, summed over all nodes.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use proto::Feature;
use rpc::traffic::{INTERVAL_SECONDS, SeriesSum};
use rpc::v1::carry_up::Frame as Up;
use rpc::v1::{RouteMetricsRequest, RouteMetricsResponse, open};
use state::rbac::RbacUser;
use tokio::time::timeout;
use tonic::Status;

use super::images::{CONCURRENT_NODES_MAX, is_ready, node_name};
use crate::Service;

/// The time limit for one node, which reads only its memory. A node that has just failed must not delay the call for long.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

impl Service {
    pub(super) async fn do_route_metrics(
        &self,
        who: &RbacUser,
        request: &RouteMetricsRequest,
    ) -> Result<RouteMetricsResponse, Status> {
        let state = self.state().await?;
        if !state.supports(Feature::RouteMetrics) {
            return Err(Status::failed_precondition(
                "request metrics need a newer version on every controller: finish the upgrade first",
            ));
        }
        let ready = state.nodes().filter(|node| is_ready(node));
        let nodes: Vec<String> = ready.filter_map(node_name).collect();
        drop(state); // a slow node must not keep an old state in memory
        let queries = stream::iter(nodes).map(|node| async move {
            let call = open::Call::RouteMetrics(request.clone());
            let response = timeout(NODE_TIMEOUT, self.query_node(who, &node, call, "")).await;
            (node, response)
        });
        let mut responses = queries.buffer_unordered(CONCURRENT_NODES_MAX);
        let (mut sum, mut missing_nodes) = (SeriesSum::new(request), Vec::new());
        while let Some((node, response)) = responses.next().await {
            match response {
                Ok(Ok(Up::RouteMetrics(part))) => part.series.iter().for_each(|series| sum.add(series)),
                _ => missing_nodes.push(node),
            }
        }
        missing_nodes.sort();
        Ok(RouteMetricsResponse {
            interval_seconds: INTERVAL_SECONDS,
            series: sum.finish(),
            missing_nodes,
        })
    }
}

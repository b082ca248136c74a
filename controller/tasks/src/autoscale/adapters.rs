//! Fetches custom and external metrics from the aggregated APIs of adapters such as KEDA and prometheus-adapter.

use std::sync::Arc;

use extensions::aggregator::{self, Aggregator};
use proto::v1::ApiService;
use reconcile::autoscaler::{MetricQuery, MetricResponses, MetricValues, MetricsApi};
use state::State;

use super::poller::Poller;

/// The client of one metrics API.
pub(super) struct AdapterClient {
    api: MetricsApi,
    poller: Poller<MetricQuery, Result<MetricValues, String>>,
}

impl AdapterClient {
    pub(super) fn new(api: MetricsApi) -> Self {
        Self {
            api,
            poller: Poller::new(),
        }
    }

    /// Sends the queries that belong to this API, and returns the latest result for each of them.
    pub(super) async fn fetch(
        &mut self,
        aggregator: &Aggregator,
        state: &State,
        all: &[MetricQuery],
    ) -> MetricResponses {
        let (group, server) = (self.api.group(), find_server(state, self.api));
        let queries = Vec::from_iter(all.iter().filter(|query| query.api == self.api).cloned());
        let start = |query: &MetricQuery| send(aggregator.clone(), server.clone(), query.clone());
        let mut responses = self.poller.poll(&queries, start).await;
        for query in queries {
            responses
                .entry(query)
                .or_insert_with(|| Err(format!("{group} has not responded yet")));
        }
        responses
    }
}

fn find_server(state: &State, api: MetricsApi) -> Result<Arc<ApiService>, String> {
    let (group, versions) = (api.group(), api.versions().iter());
    let registered = versions.filter_map(|version| aggregator::find_remote(state, group, version));
    let Some(server) = registered.min_by_key(|server| aggregator::unavailability(server).is_some()) else {
        return Err(format!("no APIService serves {group}"));
    };
    match aggregator::unavailability(server) {
        Some(cause) => Err(format!("{group} is unavailable: {cause}")),
        None => Ok(Arc::new(server.clone())),
    }
}

async fn send(
    aggregator: Aggregator,
    server: Result<Arc<ApiService>, String>,
    query: MetricQuery,
) -> Result<MetricValues, String> {
    let server = server?;
    // Boxed, so that a queued request takes little memory.
    let response = Box::pin(aggregator.get_metric(&server, &query.path)).await;
    let response = response.map_err(|cause| format!("{}: {cause}", query.api.group()))?;
    Ok(query.parse_response(response.status().as_u16(), response.body())?)
}

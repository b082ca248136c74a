//! Fetches custom and external metrics from the aggregated APIs of adapters such as KEDA and prometheus-adapter.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::Method;
use reconcile::autoscaler::{MetricQuery, MetricResponses, MetricValues, MetricsApi};
use state::State;

use crate::aggregator::{self, Aggregator};

/// Concurrent requests to one adapter. It leaves half of the tunnel's limit per server to discovery and availability checks.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The time for all requests of one evaluation. A slow adapter delays the other autoscalers by no more than this.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The client of one metrics API.
pub(super) struct AdapterClient {
    api: MetricsApi,
    /// The position of the first query that got no response in time. The next evaluation starts there, so that no autoscaler starves.
    first: usize,
}

impl AdapterClient {
    pub(super) fn new(api: MetricsApi) -> Self {
        Self { api, first: 0 }
    }

    /// Sends the queries that belong to this API, and returns a result for each of them.
    pub(super) async fn fetch(
        &mut self,
        aggregator: &Aggregator,
        state: &State,
        all: &[MetricQuery],
    ) -> MetricResponses {
        let mut queries: Vec<MetricQuery> = all
            .iter()
            .filter(|query| query.api == self.api)
            .cloned()
            .collect();
        let first = self.first.checked_rem(queries.len()).unwrap_or(0);
        queries.rotate_left(first);
        let requests = stream::iter(queries.clone()).map(|query| async move {
            let result = send(aggregator, state, &query).await;
            (query, result)
        });
        let mut responses: MetricResponses = requests
            .buffer_unordered(CONCURRENT_REQUESTS_MAX)
            .take_until(tokio::time::sleep(FETCH_TIMEOUT))
            .collect()
            .await;
        self.first = first + responses.len();
        let (group, seconds, count) = (self.api.group(), FETCH_TIMEOUT.as_secs(), queries.len());
        for query in queries {
            let late = || {
                Err(format!(
                    "{group} did not serve the {count} metrics of all autoscalers within {seconds} s"
                ))
            };
            responses.entry(query).or_insert_with(late);
        }
        responses
    }
}

async fn send(aggregator: &Aggregator, state: &State, query: &MetricQuery) -> Result<MetricValues, String> {
    let (group, versions) = (query.api.group(), query.api.versions().iter());
    let registered = versions.filter_map(|version| aggregator::find_remote(state, group, version));
    let Some(api) = registered.min_by_key(|api| aggregator::unavailability(api).is_some()) else {
        return Err(format!("no APIService serves {group}"));
    };
    if let Some(cause) = aggregator::unavailability(api) {
        return Err(format!("{group} is unavailable: {cause}"));
    }
    let response = aggregator.request(api, Method::GET, &query.path).await;
    let response = response.map_err(|cause| format!("{group}: {cause}"))?;
    query.parse_response(response.status().as_u16(), response.body())
}

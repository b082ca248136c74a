//! The node's request metrics, which the proxy reports and the metrics endpoints and the console read.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use agent_ingress::canaries::Canaries;
use agent_metrics::traffic::Traffic;
use rpc::v1::{
    CanaryTrafficRequest, CanaryTrafficResponse, EndpointRequests, RouteMetricsRequest, RouteMetricsResponse,
    RouteSeries,
};

use crate::events::now;

/// A handle of the metrics. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedTraffic {
    routes: Arc<Mutex<Traffic>>,
    canaries: Arc<Mutex<Canaries>>,
}

impl SharedTraffic {
    /// Returns this node's part of the response to a `RouteMetrics` call.
    pub(crate) fn query(&self, request: &RouteMetricsRequest) -> RouteMetricsResponse {
        self.lock().query(request, unix_seconds())
    }

    /// Returns this node's request counts for canaries.
    pub(crate) fn query_canaries(&self, request: &CanaryTrafficRequest) -> CanaryTrafficResponse {
        self.lock_canaries().query(request, unix_seconds())
    }

    /// Returns the metrics in Prometheus' text format.
    pub(crate) fn render(&self) -> String {
        agent_metrics::render::ingress::render(&self.lock())
    }

    pub(super) fn record(&self, series: Vec<RouteSeries>, endpoints: &[EndpointRequests]) {
        self.lock().record(series, unix_seconds());
        self.lock_canaries().record(endpoints, unix_seconds());
    }

    pub(super) fn count_dropped_lines(&self, lines: u64) {
        let mut traffic = self.lock();
        traffic.dropped_lines = traffic.dropped_lines.saturating_add(lines);
    }

    /// Returns the metrics without the expired samples.
    fn lock(&self) -> MutexGuard<'_, Traffic> {
        let mut traffic = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        traffic.expire(unix_seconds());
        traffic
    }

    fn lock_canaries(&self) -> MutexGuard<'_, Canaries> {
        self.canaries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unix_seconds() -> u64 {
    u64::try_from(now().seconds).unwrap_or(0)
}

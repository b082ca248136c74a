//! The agent's readiness and metrics.

use std::fmt::Write;
use std::sync::Arc;

use daemon::metrics::{NotReady, Source};
use tokio::sync::watch;

use crate::health::Health;
use crate::ingress::SharedTraffic;
use crate::network::Network;
use crate::node_status;
use crate::pod_manager::PodManager;

/// The sources of the metrics.
#[derive(Clone)]
pub(crate) struct MetricsSource {
    pub(crate) network: watch::Receiver<Option<Arc<Network>>>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) health: Arc<Health>,
    pub(crate) traffic: SharedTraffic,
}

impl Source for MetricsSource {
    fn ready(&self) -> Result<String, NotReady> {
        match self.health.is_connected() {
            true => Ok("in session with a controller".to_owned()),
            false => Err(NotReady("no session with a controller".to_owned())),
        }
    }

    fn metrics(&self) -> Result<String, std::fmt::Error> {
        metrics(self)
    }
}

/// Returns the metrics in Prometheus' text format.
fn metrics(source: &MetricsSource) -> Result<String, std::fmt::Error> {
    let pods = source.pods.counts();
    let network = source.network.borrow().is_some();
    let (connections, connections_max) = node_status::conntrack_usage();
    let rows = [
        (
            "pods",
            "gauge",
            "Pods that are assigned to this node",
            pods.desired as u64,
        ),
        (
            "pods_going",
            "gauge",
            "Pods that are being removed",
            pods.terminating as u64,
        ),
        (
            "session_connected",
            "gauge",
            "1 while in session with a controller",
            u64::from(source.health.is_connected()),
        ),
        (
            "sessions_total",
            "counter",
            "Sessions opened with controllers",
            source.health.sessions(),
        ),
        (
            "lease_granted_timestamp_seconds",
            "gauge",
            "When the leader last renewed this node's lease",
            source.health.last_granted(),
        ),
        (
            "calls_total",
            "counter",
            "Client calls executed, such as logs and exec",
            source.health.calls(),
        ),
        (
            "network_up",
            "gauge",
            "1 once the pod network is set up",
            u64::from(network),
        ),
        (
            "connections",
            "gauge",
            "Entries in the conntrack table",
            connections,
        ),
        (
            "connections_max",
            "gauge",
            "Size of the conntrack table; further connections are dropped",
            connections_max,
        ),
    ];
    let mut text = String::new();
    for (name, kind, help, value) in rows {
        write!(
            text,
            "# HELP bulkhead_agent_{name} {help}\n# TYPE bulkhead_agent_{name} {kind}\nbulkhead_agent_{name} {value}\n"
        )?;
    }
    Ok(text + &source.traffic.render())
}

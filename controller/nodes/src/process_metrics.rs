//! Counters and histograms that the process updates as it works. `metrics` samples the gauges at scrape time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use host::clock;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use raft::{LATENCY_BUCKETS, Node, StateChange};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

/// Histogram buckets from 10 ms to 5 minutes, for operations that include image pulls.
const POD_START_BUCKETS: [f64; 16] = [
    0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 2.56, 5.12, 10.24, 20.48, 40.96, 81.92, 163.84, 327.68,
];

/// Labels for an API call.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    call: &'static str,
}

/// Labels for an API call and its status code.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ResponseLabels {
    call: &'static str,
    code: CodeLabel,
}

/// A gRPC status code, encoded by name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct CodeLabel(tonic::Code);

impl EncodeLabelValue for CodeLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> std::fmt::Result {
        EncodeLabelValue::encode(&format!("{:?}", self.0), encoder)
    }
}

/// Labels for a stage of pod startup.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PodStartLabels {
    until: &'static str,
}

type HistogramFamily<Labels> = Family<Labels, Histogram, fn() -> Histogram>;

/// The process's metrics. Clones share state.
#[derive(Clone, Debug)]
pub struct ProcessMetrics {
    /// API responses, by call and status code.
    pub responses: Family<ResponseLabels, Counter>,
    /// The time until the response, by call.
    pub request_durations: HistogramFamily<RequestLabels>,
    /// The time from a pod's creation to each stage of its startup.
    pub pod_starts: HistogramFamily<PodStartLabels>,
    /// Iterations of the leader's reconcile loop.
    pub loop_iterations: Counter,
    /// The values from the last iteration of the leader's loop, or 0 on a follower.
    lost_nodes: Arc<AtomicI64>,
    unschedulable_pods: Arc<AtomicI64>,
}

impl Default for ProcessMetrics {
    fn default() -> Self {
        Self {
            responses: Family::default(),
            request_durations: Family::new_with_constructor(|| Histogram::new(LATENCY_BUCKETS)),
            pod_starts: Family::new_with_constructor(|| Histogram::new(POD_START_BUCKETS)),
            loop_iterations: Counter::default(),
            lost_nodes: Arc::default(),
            unschedulable_pods: Arc::default(),
        }
    }
}

impl ProcessMetrics {
    /// Records a response or the start of a streaming response. `call` must be a method name from the schema, to bound the label
    /// cardinality.
    pub fn record_response(&self, call: &'static str, code: tonic::Code, took: Duration) {
        let code = CodeLabel(code);
        self.responses.get_or_create(&ResponseLabels { call, code }).inc();
        let call = RequestLabels { call };
        self.request_durations
            .get_or_create(&call)
            .observe(took.as_secs_f64());
    }

    /// Records one iteration of the leader's loop.
    pub fn record_iteration(&self, lost: usize, unplaced: usize) {
        self.loop_iterations.inc();
        self.lost_nodes.store(lost as i64, Ordering::Relaxed);
        self.unschedulable_pods.store(unplaced as i64, Ordering::Relaxed);
    }

    /// Resets the leader's gauges when another member leads.
    pub fn reset_leader_gauges(&self) {
        self.lost_nodes.store(0, Ordering::Relaxed);
        self.unschedulable_pods.store(0, Ordering::Relaxed);
    }

    /// Returns the number of unresponsive nodes.
    pub fn lost_nodes(&self) -> i64 {
        self.lost_nodes.load(Ordering::Relaxed)
    }

    /// Returns the number of unschedulable pods.
    pub fn unschedulable_pods(&self) -> i64 {
        self.unschedulable_pods.load(Ordering::Relaxed)
    }

    /// On the leader, measures each pod's time from creation to its first running container. Runs until consensus stops.
    pub(crate) async fn observe_pod_starts(self, node: Node) {
        let mut changes: broadcast::Receiver<StateChange> = node.changes();
        loop {
            let set = match changes.recv().await {
                Ok(StateChange::Transactions(set)) => set,
                // Changes were missed, so some pod starts are not measured.
                Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            if !node.leadership().borrow().is_me {
                continue;
            }
            let now = clock::now_ms();
            for pod in set.iter().flatten().filter_map(state::Change::pod_start_times) {
                let scheduled = pod.scheduled_ms.saturating_sub(pod.created_ms).max(0);
                let running = now.saturating_sub(pod.created_ms).max(0);
                for (until, ms) in [("scheduled", scheduled), ("running", running)] {
                    let stage = PodStartLabels { until };
                    self.pod_starts.get_or_create(&stage).observe(ms as f64 / 1000.0);
                }
                tracing::info!(
                    pod = format_args!("{}/{}", pod.namespace, pod.name),
                    uid = pod.uid,
                    node = pod.node,
                    scheduled_ms = scheduled,
                    running_ms = running,
                    "a pod runs"
                );
            }
        }
    }
}

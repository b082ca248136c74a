//! Counters and histograms that the process updates as it works. `metrics` samples the gauges at scrape time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::clock;
use crate::raft::{Changed, Node};

/// Histogram buckets from 0.1 ms to 6 s.
pub(crate) const SECONDS: [f64; 17] = [
    0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048, 0.4096,
    0.8192, 1.6384, 3.2768, 6.5536,
];
/// Histogram buckets from 10 ms to 5 minutes, for operations that include image pulls.
const LONG_SECONDS: [f64; 16] = [
    0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 2.56, 5.12, 10.24, 20.48, 40.96, 81.92, 163.84, 327.68,
];

/// Labels for an API call.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Call {
    call: &'static str,
}

/// Labels for an API call and its status code.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Answer {
    call: &'static str,
    code: Outcome,
}

/// A gRPC status code, encoded by name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Outcome(tonic::Code);

impl EncodeLabelValue for Outcome {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> std::fmt::Result {
        EncodeLabelValue::encode(&format!("{:?}", self.0), encoder)
    }
}

/// Labels for a stage of pod startup.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Stage {
    until: &'static str,
}

type Timed<Labels> = Family<Labels, Histogram, fn() -> Histogram>;

/// The process's metrics. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct Figures {
    pub(crate) answers: Family<Answer, Counter>,
    pub(crate) answering: Timed<Call>,
    pub(crate) pod_starts: Timed<Stage>,
    /// Iterations of the leader's reconcile loop.
    pub(crate) passes: Counter,
    /// The values from the last iteration of the leader's loop, or 0 on a follower.
    lost: Arc<AtomicI64>,
    unplaced: Arc<AtomicI64>,
}

impl Default for Figures {
    fn default() -> Self {
        Self {
            answers: Family::default(),
            answering: Family::new_with_constructor(|| Histogram::new(SECONDS)),
            pod_starts: Family::new_with_constructor(|| Histogram::new(LONG_SECONDS)),
            passes: Counter::default(),
            lost: Arc::default(),
            unplaced: Arc::default(),
        }
    }
}

impl Figures {
    /// Records a response or the start of a streaming response. `call` must be a method name from the schema, to bound the label
    /// cardinality.
    pub(crate) fn answered(&self, call: &'static str, code: tonic::Code, took: Duration) {
        let code = Outcome(code);
        self.answers.get_or_create(&Answer { call, code }).inc();
        let call = Call { call };
        self.answering.get_or_create(&call).observe(took.as_secs_f64());
    }

    /// Records one iteration of the leader's loop.
    pub(crate) fn pass(&self, lost: usize, unplaced: usize) {
        self.passes.inc();
        self.lost.store(lost as i64, Ordering::Relaxed);
        self.unplaced.store(unplaced as i64, Ordering::Relaxed);
    }

    /// Resets the leader's gauges when another member leads.
    pub(crate) fn follow(&self) {
        self.lost.store(0, Ordering::Relaxed);
        self.unplaced.store(0, Ordering::Relaxed);
    }

    /// Returns the number of unresponsive nodes.
    pub(crate) fn lost(&self) -> i64 {
        self.lost.load(Ordering::Relaxed)
    }

    /// Returns the number of unschedulable pods.
    pub(crate) fn unplaced(&self) -> i64 {
        self.unplaced.load(Ordering::Relaxed)
    }

    /// On the leader, measures each pod's time from creation to its first running container. Runs until consensus stops.
    pub(crate) async fn follow_pods(self, node: Node) {
        let mut changes: broadcast::Receiver<Changed> = node.changes();
        loop {
            let set = match changes.recv().await {
                Ok(Changed::By(set)) => set,
                // The metrics miss some pods in this case.
                Ok(Changed::All) | Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            if !node.leadership().borrow().is_me {
                continue;
            }
            let now = clock::now_ms();
            for pod in set.iter().flatten().filter_map(state::Change::began) {
                let scheduled = pod.scheduled_ms.saturating_sub(pod.created_ms).max(0);
                let running = now.saturating_sub(pod.created_ms).max(0);
                for (until, ms) in [("scheduled", scheduled), ("running", running)] {
                    let stage = Stage { until };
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

//! Simulated monitors of at-most-once pods. A monitor outlives its agent, uses its machine's clock, and terminates its containers when the
//! lease expires. Containers always use their whole grace period. The invariant: two pods of one Deployment never run at the same time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use model::annotations::at_most_once;
use proto::v1::Pod;
use tokio::time::Instant;

use super::history::History;

/// Grace period of these pods, in seconds.
pub(super) const GRACE_S: i32 = 2;
/// The longest delay between a kill and the exit.
const KILL_MAX: Duration = Duration::from_secs(1);

/// Returns the Deployment of an at-most-once pod, or `None` for other pods.
pub(super) fn deployment_of(pod: &Pod) -> Option<String> {
    let meta = pod.metadata.as_ref()?;
    at_most_once::is_requested(&meta.annotations).then(|| meta.labels.get("app").cloned().unwrap_or_default())
}

/// A machine's clock with its drift.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// Real milliseconds per second of this clock.
    pub(super) per_mille: u32,
}

impl Clock {
    pub(super) fn to_real_time(self, time: Duration) -> Duration {
        time * self.per_mille / 1000
    }
}

/// The monitor of one pod. All times are real time.
#[derive(Clone, Debug)]
struct Monitor {
    deployment: String,
    clock: Clock,
    /// When the lease expires.
    until: Option<Instant>,
    /// A container was started.
    started: bool,
    /// The latest exit time of a container that is being stopped.
    ends: Option<Instant>,
}

impl Monitor {
    /// Returns when the container exits without another renewal: it is killed after its grace period.
    fn end_time(&self) -> Option<Instant> {
        let grace = Duration::from_secs(GRACE_S as u64);
        let fenced = self
            .until
            .map(|until| until + self.clock.to_real_time(grace) + KILL_MAX);
        self.ends.into_iter().chain(fenced).min()
    }

    fn is_running(&self, now: Instant) -> bool {
        self.started && self.end_time().is_some_and(|end| now < end)
    }

    /// Extends the lease. A container that is already terminating still exits.
    fn renew(&mut self, until: Instant, now: Instant) {
        if self.is_running(now) && self.until.is_some_and(|before| before <= now) {
            self.ends = self.end_time();
        }
        self.until = self.until.max(Some(until));
    }

    fn stop_by(&mut self, at: Instant) {
        self.ends = Some(self.end_time().map_or(at, |end| end.min(at)));
    }
}

/// All monitors of the simulation, by node and pod uid. Clones share state.
#[derive(Clone, Default)]
pub(super) struct Monitors(Arc<Mutex<BTreeMap<(String, String), Monitor>>>);

impl Monitors {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), Monitor>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a granted lease for the heartbeat that was sent at `sent`.
    pub(super) fn renew(
        &self,
        node: &str,
        uid: &str,
        deployment: &str,
        clock: Clock,
        sent: Instant,
        lease: Duration,
    ) {
        let mut all = self.lock();
        let new = || Monitor {
            deployment: deployment.to_owned(),
            clock,
            until: None,
            started: false,
            ends: None,
        };
        let monitor = all.entry((node.to_owned(), uid.to_owned())).or_insert_with(new);
        monitor.renew(sent + clock.to_real_time(lease), Instant::now());
    }

    /// Starts a pod's container if its lease is valid. Records a violation if another pod of its Deployment is running.
    pub(super) fn start(&self, node: &str, uid: &str, history: &History) -> bool {
        let now = Instant::now();
        let mut all = self.lock();
        let key = (node.to_owned(), uid.to_owned());
        let Some(monitor) = all.get(&key) else {
            return false;
        };
        if monitor.is_running(now) || monitor.until.is_none_or(|until| until <= now) {
            return false;
        }
        let deployment = monitor.deployment.clone();
        for ((other, pod), monitor) in all.iter() {
            if monitor.deployment == deployment && monitor.is_running(now) {
                history.record_violation(format!(
                    "{node} starts pod {uid} of {deployment}, which must not run twice, while {pod} runs on {other}"
                ));
            }
        }
        if let Some(monitor) = all.get_mut(&key) {
            monitor.started = true;
            monitor.ends = None;
        }
        true
    }

    /// Returns the latest exit time of a pod's container, or `None` if it is not running.
    pub(super) fn running_until(&self, node: &str, uid: &str) -> Option<Instant> {
        let all = self.lock();
        let monitor = all.get(&(node.to_owned(), uid.to_owned()))?;
        monitor.end_time().filter(|_| monitor.is_running(Instant::now()))
    }

    /// Whether any container runs on this node.
    pub(super) fn is_any_running(&self, node: &str) -> bool {
        let (all, now) = (self.lock(), Instant::now());
        all.iter()
            .any(|((of, _), monitor)| of == node && monitor.is_running(now))
    }

    /// Stops a pod's container no later than `by`.
    pub(super) fn stop(&self, node: &str, uid: &str, by: Instant) {
        if let Some(monitor) = self.lock().get_mut(&(node.to_owned(), uid.to_owned())) {
            monitor.stop_by(by);
        }
    }

    /// Discards a rebooted node's containers and leases.
    pub(super) fn reboot(&self, node: &str) {
        self.lock().retain(|(of, _), _| of != node);
    }
}

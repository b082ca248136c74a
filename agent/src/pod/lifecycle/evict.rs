//! Fails a pod without removing it: when its Job gives it up, when it exceeds one of its limits, or under node pressure
//! (`crate::pressure`).
//!
//! One limit is `activeDeadlineSeconds`. The others limit disk usage, which is measured (`ephemeral_storage`).

use std::sync::Arc;

use model::kinds::job::GIVEN_UP;
use proto::v1::Pod;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::execute::{FAILED_KILL, blocking};
use crate::pod::actor::{Actor, now};
use crate::pod::ephemeral_storage::{StorageLimit, find_exceeded_limit, limits};
use crate::pod::oci::container;
use crate::pod::plan::{self, DesiredState, ObservedState, Sandbox};
use crate::pod::state::record::{self, Eviction};
use crate::pod::state::status::EVICTED;

/// The interval between two measurements of a pod's volumes. It equals the kubelet's.
const MEASURE_EVERY_MS: i64 = 10_000;
/// The maximum number of pods that are measured concurrently, so that many large volumes do not saturate the disk.
const CONCURRENT_MEASUREMENTS_MAX: usize = 2;
/// The kubelet's reason and message for a pod that exceeded `activeDeadlineSeconds`.
const DEADLINE: (&str, &str) = (
    "DeadlineExceeded",
    "Pod was active on the node longer than the specified deadline",
);

static MEASUREMENT_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_MEASUREMENTS_MAX);

/// Measurements of a pod.
#[derive(Debug, Default)]
pub(crate) struct UsageMeasurement {
    /// The time of the next measurement.
    at: i64,
    /// The result of the measurement in progress: an eviction message if a limit is exceeded, or an error.
    result: Option<oneshot::Receiver<Result<Option<String>, String>>>,
    _task: Option<AbortOnDropHandle<()>>,
}

/// Returns the reason and message if the pod's Job has given it up.
fn job_termination_reason(pod: &Pod) -> Option<(String, String)> {
    let conditions = &pod.status.as_ref()?.conditions;
    let condition = conditions
        .iter()
        .find(|it| it.r#type == GIVEN_UP && it.status == "True")?;
    Some((condition.reason.clone(), condition.message.clone()))
}

impl Actor {
    /// Fails the pod if its Job gives it up or its deadline passes. Measures its volumes when due, and evicts it if they exceed a
    /// limit. Returns the time of the next check.
    pub(crate) async fn enforce_limits(
        &mut self,
        wanted: &DesiredState,
        observed: &ObservedState,
        until: i64,
        now_ms: i64,
    ) -> i64 {
        let is_over = plan::final_result(wanted.restart, observed).is_some();
        let requested_eviction = self.view.lock().eviction.clone();
        let is_evicted_by_pressure = self
            .record
            .evicted
            .as_ref()
            .is_some_and(|evicted| evicted.by_pressure);
        if let Some(message) = requested_eviction
            .clone()
            .filter(|_| !is_over && !is_evicted_by_pressure)
        {
            self.evict_for_pressure(message).await;
            return now_ms;
        }
        if (is_over || self.record.evicted.is_some()) && observed.sandbox == Sandbox::Absent {
            self.release_finished(is_evicted_by_pressure || requested_eviction.is_some(), now_ms)
                .await;
            let again = self.backoff.waits_until(now());
            return again.map_or(until, |again| until.min(again));
        }
        // A terminating or finished pod is not evicted.
        if wanted.earliest_stop().is_some() || is_over {
            self.measuring = UsageMeasurement::default();
            return until;
        }
        if let Some((reason, message)) = self.pod.as_ref().and_then(|pod| job_termination_reason(pod)) {
            self.evict(&reason, message).await;
            return now_ms;
        }
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let seconds = spec.and_then(|spec| spec.active_deadline_seconds);
        let deadline = seconds.map(|seconds| self.record.seen_ms.saturating_add(i64::from(seconds) * 1_000));
        if deadline.is_some_and(|deadline| deadline <= now_ms) {
            let (reason, message) = DEADLINE;
            self.evict(reason, message.to_owned()).await;
            return now_ms;
        }
        let until = deadline.map_or(until, |deadline| until.min(deadline));
        if let Some(answer) = &mut self.measuring.result {
            let found = match answer.try_recv() {
                Ok(found) => found,
                Err(TryRecvError::Empty) => return until, // it wakes the actor
                Err(TryRecvError::Closed) => {
                    Err("failed to measure volumes: a worker of the agent died".into())
                }
            };
            self.measuring = UsageMeasurement {
                at: now_ms.saturating_add(MEASURE_EVERY_MS),
                ..UsageMeasurement::default()
            };
            match found {
                Ok(None) => {}
                Ok(Some(message)) => {
                    self.evict(EVICTED, message).await;
                    return now_ms;
                }
                Err(message) => {
                    tracing::warn!(uid = self.uid, message, "failed to measure a pod's volumes");
                    self.record_event("Warning", "FailedMeasureVolume", message);
                }
            }
        }
        let limits = self.storage_limits();
        if limits.is_empty() {
            return until;
        }
        if self.measuring.at > now_ms && self.measuring.at <= now_ms.saturating_add(MEASURE_EVERY_MS) {
            return until.min(self.measuring.at);
        }
        let (sender, answer) = oneshot::channel();
        let wake = Arc::clone(&self.view.wake);
        let task = tokio::spawn(async move {
            let found = match MEASUREMENT_PERMITS.acquire().await {
                Ok(_permit) => match blocking(move || find_exceeded_limit(&limits)).await {
                    Ok(found) => found,
                    Err(trouble) => Err(trouble.message),
                },
                Err(error) => Err(error.to_string()),
            };
            // The receiver is dropped when the pod terminates, and the result is then not needed.
            drop(sender.send(found));
            wake.notify_one();
        });
        self.measuring.result = Some(answer);
        self.measuring._task = Some(AbortOnDropHandle::new(task));
        until
    }

    fn storage_limits(&self) -> Vec<StorageLimit> {
        let Some((pod, spec)) = self.pod.as_ref().and_then(|pod| Some((pod, pod.spec.as_ref()?))) else {
            return Vec::new();
        };
        let written = |name: &str| {
            let logs = container::log_dir(&self.node.settings, pod, &self.uid, name);
            let run = self
                .record
                .containers
                .get(name)
                .and_then(|one| one.current.as_ref());
            let layer = run.map(|run| self.paths.run(&record::run_id(name, run.number)).join("upper"));
            layer.into_iter().chain([logs]).collect()
        };
        limits(spec, &self.paths, written)
    }

    /// Evicts the pod even if the record cannot be saved, because the cause may be the full disk that the eviction is meant to
    /// relieve.
    async fn evict_for_pressure(&mut self, message: String) {
        let before = self.record.evicted.take();
        let evicted = before.unwrap_or_else(|| Eviction {
            since_ms: now(),
            reason: EVICTED.to_owned(),
            message: message.clone(),
            by_pressure: true,
        });
        self.record.evicted = Some(Eviction {
            by_pressure: true,
            ..evicted
        });
        self.record_event("Warning", EVICTED, message);
        if let Err(trouble) = self.save_record().await {
            self.on_step_failure(None, trouble);
        }
    }

    /// Releases the CPU and memory of a finished pod, and its files if the node needs the space.
    async fn release_finished(&mut self, is_evicted: bool, now_ms: i64) {
        self.measuring = UsageMeasurement::default();
        self.release_allocation();
        let is_needed = is_evicted || self.view.lock().is_cleanup_requested;
        // A ledger failure on a full disk does not delay the removal. Only a failed removal waits for its back-off.
        let has_failed = self
            .last_error
            .as_ref()
            .is_some_and(|trouble| trouble.reason == FAILED_KILL);
        let waits = has_failed && self.backoff.waits_until(now_ms).is_some();
        if self.has_files
            && is_needed
            && !waits
            && let Err(trouble) = self.remove_files().await
        {
            self.on_step_failure(None, trouble);
        }
        self.view.cleared.send_replace(!self.has_files);
    }

    /// Saves the eviction before it is executed or reported. If saving fails, the next check finds the same cause.
    async fn evict(&mut self, reason: &str, message: String) {
        self.record.evicted = Some(Eviction {
            since_ms: now(),
            reason: reason.to_owned(),
            message: message.clone(),
            by_pressure: false,
        });
        match self.save_record().await {
            Ok(()) => self.record_event("Warning", reason, message),
            Err(trouble) => {
                self.record.evicted = None;
                self.on_step_failure(None, trouble);
            }
        }
    }
}

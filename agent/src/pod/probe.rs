//! The startup, liveness and readiness probes of a run. `Prober` executes them, and `ResultCounter` counts their results.

mod attempt;
mod grpc;
mod http;
mod url;

use std::sync::Arc;
use std::time::Duration;

use base::Backoff;
use proto::v1::{Container, Pod, Probe};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use attempt::ProbeOutcome;
pub(super) use attempt::{Target, call_http_hook, run_command};

use super::measurements::ProbeCounts;
use crate::events::Events;

/// The first retry delay of a probe that fails right after the start, because a program opens its port a few milliseconds late. The
/// delay doubles up to the probe's period. These failures are not counted (Kubernetes, "Configure Liveness, Readiness and Startup
/// Probes": a readiness probe may run outside its period to make a pod ready faster).
const EARLY_BACKOFF: Backoff = Backoff::from_millis(10, i64::MAX);

/// The results of a run's probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProbeResults {
    /// The startup probe has succeeded, or there is none.
    pub(super) started: bool,
    pub(super) ready: bool,
    /// The failed probe, if the container must be stopped.
    pub(super) failure: Option<ProbeFailure>,
}

/// A probe that reached its failure threshold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeFailure {
    /// Liveness or Startup.
    pub(super) kind: &'static str,
    /// The probe's own termination grace period.
    pub(super) grace_ms: Option<i64>,
}

/// Counts consecutive results.
#[derive(Clone, Copy, Debug, Default)]
struct ResultCounter {
    successes: i32,
    failures: i32,
}

impl ResultCounter {
    /// Counts a result. Returns the probe's verdict if a threshold is reached.
    fn count(&mut self, probe: &Probe, success: bool) -> Option<bool> {
        if success {
            *self = ResultCounter {
                successes: self.successes.saturating_add(1),
                failures: 0,
            };
            (self.successes >= probe.success_threshold.max(1)).then_some(true)
        } else {
            *self = ResultCounter {
                successes: 0,
                failures: self.failures.saturating_add(1),
            };
            (self.failures >= probe.failure_threshold.max(1)).then_some(false)
        }
    }
}

/// The results before any probe has run. `before` is the started and ready state that an earlier agent recorded.
pub(super) fn initial_results(container: &Container, before: Option<(bool, bool)>) -> ProbeResults {
    let (started, ready) = before.unwrap_or((container.startup_probe.is_none(), false));
    ProbeResults {
        started,
        // A container without a readiness probe is ready at once. This also covers a run that was started just before an agent died
        // and has no recorded state.
        ready: started && (ready || container.readiness_probe.is_none()),
        failure: None,
    }
}

/// Whether the container has any probe.
pub(super) fn has_probes(container: &Container) -> bool {
    container.startup_probe.is_some()
        || container.liveness_probe.is_some()
        || container.readiness_probe.is_some()
}

/// Whether a failure is early and therefore not counted. Slow attempts also use up the first period, so that a hanging container
/// cannot outlive its startup probe's limit.
fn is_early_failure(retry_delay: Duration, since_first: Duration, period: Duration) -> bool {
    retry_delay < period && since_first < period
}

/// Executes the probes of one run until it is dropped.
pub(super) struct Prober {
    pub(super) events: Events,
    pub(super) pod: Arc<Pod>,
    pub(super) container: Container,
    pub(super) target: Target,
    pub(super) results: watch::Sender<ProbeResults>,
    /// Cancelled when the run's termination begins. Only the readiness probe continues (the kubelet's StopLivenessAndStartup).
    pub(super) stopping: CancellationToken,
    pub(super) counts: ProbeCounts,
    pub(super) pause: Arc<super::pause::PauseState>,
    pub(super) wake: Arc<Notify>,
    /// How long ago the run began.
    pub(super) age: Duration,
}

impl Prober {
    pub(super) async fn run(self) {
        let began = Instant::now().checked_sub(self.age).unwrap_or_else(Instant::now);
        if let Some(probe) = &self.container.startup_probe
            && !self.results.borrow().started
        {
            let probing = self.run_probe("Startup", probe, began, |results, success| {
                results.started = success;
                results.ready = success && self.container.readiness_probe.is_none();
            });
            self.stopping.run_until_cancelled(probing).await;
            if !self.results.borrow().started {
                return; // the probe failed or was cancelled, so the container will be stopped
            }
        }
        let liveness = async {
            if let Some(probe) = &self.container.liveness_probe {
                let probing = self.run_probe("Liveness", probe, began, |_, _| {});
                self.stopping.run_until_cancelled(probing).await;
            }
        };
        let readiness = async {
            if let Some(probe) = &self.container.readiness_probe {
                self.run_probe("Readiness", probe, began, |results, success| {
                    results.ready = success
                })
                .await;
            }
        };
        tokio::join!(liveness, readiness);
    }

    /// Records an event with Kubernetes' wording (pkg/kubelet/prober/prober.go).
    fn record_event(&self, kind: &str, answer: &ProbeOutcome) {
        let (reason, message) = match answer {
            ProbeOutcome::Success => return,
            ProbeOutcome::Warning(message) => ("ProbeWarning", format!("{kind} probe warning: {message}")),
            ProbeOutcome::Failed(message) => ("Unhealthy", format!("{kind} probe failed: {message}")),
            ProbeOutcome::Unknown(message) => ("Unhealthy", format!("{kind} probe errored: {message}")),
        };
        self.events.record(&self.pod, "Warning", reason, message);
    }

    /// Executes one probe periodically. Returns when a startup probe has a verdict or the container must be stopped.
    async fn run_probe(
        &self,
        kind: &'static str,
        probe: &Probe,
        began: Instant,
        note: impl Fn(&mut ProbeResults, bool),
    ) {
        let seconds = |number: i32| Duration::from_secs(u64::try_from(number).unwrap_or(0));
        let period = seconds(probe.period_seconds.max(1));
        let timeout = seconds(probe.timeout_seconds.max(1));
        tokio::time::sleep_until(began + seconds(probe.initial_delay_seconds)).await;
        let mut tally = ResultCounter::default();
        let retries_early = kind != "Liveness" && self.age < period;
        let mut early_retries = retries_early.then_some(0);
        let first = Instant::now();
        loop {
            let attempt_start = Instant::now();
            let attempt = || attempt::probe_once(probe, &self.container, &self.target, timeout);
            let answer = self.pause.outside_freeze(attempt).await;
            let success = matches!(answer, ProbeOutcome::Success | ProbeOutcome::Warning(_));
            let retry_delay = early_retries.map_or(period, |retries| EARLY_BACKOFF.delay(retries));
            if !success && is_early_failure(retry_delay, first.elapsed(), period) {
                tokio::time::sleep_until(attempt_start + retry_delay).await;
                early_retries = early_retries.map(|retries| retries + 1);
                continue;
            }
            early_retries = None;
            self.record_event(kind, &answer);
            let result = match answer {
                ProbeOutcome::Success | ProbeOutcome::Warning(_) => "successful",
                ProbeOutcome::Failed(_) => "failed",
                ProbeOutcome::Unknown(_) => "unknown",
            };
            self.counts.add(&self.container.name, kind, result);
            let counted = !matches!(answer, ProbeOutcome::Unknown(_));
            if let Some(verdict) = counted.then(|| tally.count(probe, success)).flatten() {
                let ends = !verdict && kind != "Readiness";
                let changed = self.results.send_if_modified(|results| {
                    let before = results.clone();
                    note(results, verdict);
                    if ends {
                        results.failure = Some(ProbeFailure {
                            kind,
                            grace_ms: probe
                                .termination_grace_period_seconds
                                .map(|seconds| i64::from(seconds) * 1_000),
                        });
                    }
                    *results != before
                });
                if changed {
                    self.wake.notify_one();
                }
                if ends || kind == "Startup" {
                    return;
                }
            }
            tokio::time::sleep_until(attempt_start + period).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(success_threshold: i32, failure_threshold: i32) -> Probe {
        Probe {
            success_threshold,
            failure_threshold,
            ..Probe::default()
        }
    }

    #[test]
    fn only_consecutive_results_count() {
        let probe = probe(2, 3);
        let mut tally = ResultCounter::default();
        let said: Vec<Option<bool>> = [false, false, true, false, false, false, true, true]
            .map(|success| tally.count(&probe, success))
            .into();
        assert_eq!(
            said,
            [None, None, None, None, None, Some(false), None, Some(true)]
        );
    }

    #[test]
    fn failures_count_after_the_first_period_however_long_each_attempt_took() {
        let seconds = Duration::from_secs;
        assert!(is_early_failure(EARLY_BACKOFF.delay(0), seconds(1), seconds(10)));
        assert!(!is_early_failure(
            EARLY_BACKOFF.delay(0),
            seconds(10),
            seconds(10)
        ));
        assert!(!is_early_failure(seconds(10), seconds(1), seconds(10)));
    }

    #[test]
    fn thresholds_are_at_least_one() {
        let probe = probe(0, 0);
        assert_eq!(ResultCounter::default().count(&probe, true), Some(true));
        assert_eq!(ResultCounter::default().count(&probe, false), Some(false));
    }

    #[test]
    fn run_without_probes_is_ready_and_adopted_run_keeps_its_state() {
        let plain = Container::default();
        for before in [None, Some((true, false)), Some((true, true))] {
            let results = initial_results(&plain, before);
            assert!(results.started && results.ready, "{before:?}");
        }
        let probed = Container {
            readiness_probe: Some(Probe::default()),
            ..Container::default()
        };
        assert!(!initial_results(&probed, None).ready && initial_results(&probed, None).started);
        assert!(initial_results(&probed, Some((true, true))).ready);
        let slow = Container {
            startup_probe: Some(Probe::default()),
            ..Container::default()
        };
        assert_eq!(initial_results(&slow, None), ProbeResults::default());
    }
}

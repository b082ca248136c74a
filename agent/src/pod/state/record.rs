//! The durable state of a pod's actor: the runs, terminations and back-offs of its containers. It is stored in the ledger as JSON.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use rpc::v1::ContainerEnd;
use runtime::monitor::protocol::OomKill;
use serde::{Deserialize, Serialize};

use super::view::ContainerHandle;
use crate::pod::allocation::Sizes;
use crate::pod::diagnosis::RunDiagnosis;
use crate::pod::lifecycle::backoff::Backoff;
use crate::pod::lifecycle::fence;
use crate::pod::lifecycle::hook::HookProgress;
use crate::pod::plan::Signal;

/// The number of terminations kept per container. The status shows the last two.
const TERMINATIONS_MAX: usize = 2;
/// The smallest difference between the wall clock and the monotonic clock that counts as a clock change. Smaller differences occur because
/// the clocks are never read at the same instant.
const CLOCK_JUMP_MS_MIN: i64 = 1_000;

/// The record of one pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodRecord {
    /// When the pod was first seen here.
    pub(crate) seen_ms: i64,
    /// When its termination was first requested on this node. The grace period starts then.
    pub(crate) stop_ms: Option<i64>,
    /// Set if the pod was evicted. It stays failed until it is deleted.
    pub(crate) evicted: Option<Eviction>,
    /// Its network is or was attached, so its address is reported.
    pub(crate) addressed: bool,
    /// The address that it released when it finished.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_address: Option<Ipv4Addr>,
    /// The records of the pod's containers, by name.
    pub(crate) containers: BTreeMap<String, ContainerRecord>,
    /// The status of each condition and its transition time, by type.
    pub(crate) conditions: BTreeMap<String, ConditionRecord>,
    /// The CPU and memory that this node has allocated to the containers. They may differ from the desired amounts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) allotted: Option<Sizes>,
    /// The same for the init containers other than sidecars. They are not in `allotted`, because the records of older agents lack them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) allotted_init: Option<Sizes>,
    /// The same for the pod-level resources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) allotted_pod_level: Option<crate::pod::allocation::Size>,
    /// A resize has been requested at least once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) resized: bool,
    /// The pod's container IDs have 64 hexadecimal digits. Agents below schema level 18 reported another form.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) hashed_ids: bool,
    /// The volume for which the pod was allowed to fall back to the host's user namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unmappable_volume: Option<String>,
    /// The pod's copies of layers have only metadata. A monitor that an earlier release started cannot mount those.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shares_layer_contents: bool,
    /// Describes the exit that matched a `RestartAllContainers` rule, until all containers have been killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restart_all_cause: Option<String>,
    /// The wall-clock and monotonic times of the last pass.
    #[serde(skip)]
    pub(crate) looked: Option<(i64, Instant)>,
}

/// The time and cause of an eviction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Eviction {
    pub(crate) since_ms: i64,
    /// The reason in the pod's status. An empty string means `Evicted`.
    pub(crate) reason: String,
    pub(crate) message: String,
    /// The cause was node pressure, not one of the pod's own limits.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) by_pressure: bool,
}

/// A condition's status and its transition time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConditionRecord {
    pub(crate) status: String,
    pub(crate) since_ms: i64,
}

/// The record of one container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerRecord {
    /// Number of the next run; runs are counted from 0.
    pub(crate) next: u32,
    /// The run that was started and whose termination is not recorded yet.
    pub(crate) current: Option<Run>,
    /// Its terminations, the newest last.
    pub(crate) ends: Vec<Termination>,
    /// The last termination happened in the current sandbox. Init containers run once per sandbox.
    pub(crate) in_sandbox: bool,
    /// For a sidecar: it has started at least once in the current sandbox.
    pub(crate) has_started: bool,
    /// The container must run again, regardless of its last termination and its restart policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_reset: bool,
    /// The delay before the next start.
    pub(crate) backoff: Backoff,
    /// In seccomp audit mode: the counts of the unlisted system calls of all terminated runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) audited: Option<BTreeMap<String, u64>>,
    /// The identity of the latest run that started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<ProcessUser>,
}

/// The user and groups of a container's main process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessUser {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
}

impl ProcessUser {
    /// An image can put its user into any number of groups, but the status is replicated and must stay small.
    const GROUPS_MAX: usize = 64;

    /// Returns `None` for a process with too many groups.
    pub(crate) fn from_spec(spec: &runtime::spec::ContainerSpec) -> Option<Self> {
        let user = spec.config.process().as_ref()?.user();
        let groups = user.additional_gids().clone().unwrap_or_default();
        (groups.len() <= Self::GROUPS_MAX).then(|| Self {
            uid: user.uid(),
            gid: user.gid(),
            groups,
        })
    }
}

/// One run of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Run {
    pub(crate) number: u32,
    pub(crate) started_ms: i64,
    /// `NAME@sha256:...`
    pub(crate) image_id: String,
    /// The image reference from the pod's spec. A different reference causes a new run.
    pub(crate) image: String,
    /// The signal that requests its termination.
    pub(crate) stop_signal: i32,
    /// Its startup probe has succeeded, or there is none.
    pub(crate) started: bool,
    pub(crate) ready: bool,
    pub(crate) post_start: HookProgress,
    pub(crate) pre_stop: HookProgress,
    /// Set once its termination was requested.
    pub(crate) stop: Option<Stopping>,
}

/// The progress of a container's termination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Stopping {
    pub(crate) since_ms: i64,
    pub(crate) grace_ms: i64,
    #[serde(default)]
    pub(crate) signal: Signal,
    /// When SIGKILL was last sent.
    pub(crate) killed_ms: Option<i64>,
    /// The container is stopped for a spec change, so it restarts without back-off.
    pub(crate) replaced: bool,
}

/// How a run ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Termination {
    pub(crate) number: u32,
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    /// One of Completed, Error, OOMKilled, StartError, ContainerStatusUnknown, RestartingAllContainers and Fenced.
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) started_ms: i64,
    pub(crate) finished_ms: i64,
    pub(crate) oom: Option<OomKill>,
    pub(crate) memory_peak: Option<u64>,
    pub(crate) stderr_tail: String,
    pub(crate) image_id: String,
    /// The ways in which the isolation restricted the run, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) diagnosis: Option<Box<RunDiagnosis>>,
}

impl PodRecord {
    /// The container's entry.
    pub(crate) fn container(&mut self, name: &str) -> &mut ContainerRecord {
        self.containers.entry(name.to_owned()).or_default()
    }

    /// The recorded terminations of these containers, the oldest run of each first.
    pub(crate) fn terminations_of(&self, containers: &[ContainerHandle]) -> Vec<ContainerEnd> {
        let ends = containers.iter().flat_map(|container| {
            let record = self.containers.get(&container.name);
            record
                .into_iter()
                .flat_map(|record| &record.ends)
                .map(|end| ContainerEnd {
                    container: container.name.clone(),
                    attempt: i32::try_from(end.number).unwrap_or(i32::MAX),
                    stderr_tail: end.stderr_tail.clone(),
                })
        });
        ends.collect()
    }

    /// Keeps grace periods and back-offs correct across a change of the wall clock, which is common soon after boot. Returns the size
    /// of the change, for other stored times.
    pub(crate) fn adjust_for_clock_change(&mut self, now_ms: i64) -> i64 {
        let before = self.looked.replace((now_ms, Instant::now()));
        let skipped_ms = before.map(|(before_ms, at)| {
            let passed_ms = i64::try_from(at.elapsed().as_millis()).unwrap_or(i64::MAX);
            now_ms.saturating_sub(before_ms).saturating_sub(passed_ms)
        });
        let skipped_ms = skipped_ms.filter(|skipped| skipped.abs() >= CLOCK_JUMP_MS_MIN);
        let skipped_ms = skipped_ms.unwrap_or_default();
        self.shift(skipped_ms, now_ms);
        skipped_ms
    }

    /// Shifts the times from which grace periods and back-offs count, so that a clock change neither shortens nor extends them.
    fn shift(&mut self, skipped_ms: i64, now_ms: i64) {
        let mut times: Vec<&mut i64> = self.stop_ms.iter_mut().collect();
        times.extend(self.evicted.iter_mut().map(|evicted| &mut evicted.since_ms));
        for container in self.containers.values_mut() {
            container.backoff.shift(skipped_ms);
        }
        for run in self
            .containers
            .values_mut()
            .filter_map(|container| container.current.as_mut())
        {
            for hook in [&mut run.post_start, &mut run.pre_stop] {
                if let HookProgress::Runs { since_ms } = hook {
                    times.push(since_ms);
                }
            }
            let Some(stop) = &mut run.stop else { continue };
            times.push(&mut stop.since_ms);
            times.extend(&mut stop.killed_ms);
            if let Signal::Late(at) = &mut stop.signal {
                times.push(at);
            }
        }
        for time in times {
            *time = time.saturating_add(skipped_ms).min(now_ms);
        }
    }

    /// Resets the back-off of containers that a reboot stopped.
    pub(crate) fn reset_backoff_of_running(&mut self) {
        let ran = self.containers.values_mut().filter(|one| one.current.is_some());
        ran.for_each(|container| container.backoff.reset());
    }

    /// When the termination of the whole pod began, by deletion or by eviction.
    pub(crate) fn terminating_since(&self) -> Option<i64> {
        let evicted = self.evicted.as_ref().map(|evicted| evicted.since_ms);
        self.stop_ms.into_iter().chain(evicted).min()
    }
}

impl ContainerRecord {
    /// Records the termination of the current run.
    pub(crate) fn record_termination(&mut self, end: Termination, now_ms: i64) {
        let stop = self.current.take().and_then(|run| run.stop);
        self.next = self.next.max(end.number.saturating_add(1));
        self.in_sandbox = true;
        self.is_reset = false;
        // The container did not fail by itself.
        if stop.is_some_and(|stop| stop.replaced) || end.reason == fence::FENCED {
            self.backoff.reset();
        } else {
            self.backoff
                .record_exit(end.finished_ms.saturating_sub(end.started_ms), now_ms);
        }
        self.ends.retain(|known| known.number != end.number);
        self.ends.push(end);
        let surplus = self.ends.len().saturating_sub(TERMINATIONS_MAX);
        self.ends.drain(..surplus);
    }

    /// The restart count.
    pub(crate) fn restarts(&self) -> u32 {
        self.next.saturating_sub(1)
    }

    pub(crate) fn last_termination(&self) -> Option<&Termination> {
        self.ends.last()
    }
}

/// Returns `NAME-N`. It is unique within the pod, because the last dash always separates the name from the number.
pub(crate) fn run_id(name: &str, number: u32) -> String {
    format!("{name}-{number}")
}

/// Splits a run id into the container's name and the run's number.
pub(crate) fn parse_run_id(id: &str) -> Option<(&str, u32)> {
    let (name, number) = id.rsplit_once('-')?;
    Some((name, number.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(number: u32, ran_ms: i64) -> Termination {
        Termination {
            number,
            started_ms: 0,
            finished_ms: ran_ms,
            ..Termination::default()
        }
    }

    #[test]
    fn last_two_terminations_are_kept_and_restarts_counted() {
        let mut record = ContainerRecord::default();
        for number in 0..4 {
            record.record_termination(end(number, 5), 100);
        }
        let kept: Vec<u32> = record.ends.iter().map(|end| end.number).collect();
        assert_eq!(kept, [2, 3]);
        assert_eq!((record.next, record.restarts()), (4, 3));
        assert_eq!(record.backoff.delay_ms, 8_000);
    }

    #[test]
    fn recording_a_termination_is_idempotent() {
        let mut record = ContainerRecord::default();
        record.record_termination(end(0, 5), 100);
        record.record_termination(end(0, 5), 100);
        assert_eq!((record.ends.len(), record.next), (1, 1));
    }

    #[test]
    fn replaced_run_causes_no_back_off() {
        let mut record = ContainerRecord {
            current: Some(Run {
                stop: Some(Stopping {
                    replaced: true,
                    ..Stopping::default()
                }),
                ..Run::default()
            }),
            ..ContainerRecord::default()
        };
        record.record_termination(end(0, 5), 100);
        assert_eq!(record.backoff, Backoff::default());
    }

    #[test]
    fn fenced_run_causes_no_back_off() {
        let mut record = ContainerRecord::default();
        record.record_termination(end(0, 5), 100);
        record.record_termination(
            Termination {
                reason: fence::FENCED.to_owned(),
                ..end(1, 5)
            },
            200,
        );
        assert_eq!(record.backoff, Backoff::default());
    }

    #[test]
    fn records_survive_json_and_unknown_or_missing_fields() {
        let mut record = PodRecord::default();
        record.container("web").record_termination(end(0, 5), 100);
        record.evicted = Some(Eviction {
            since_ms: 7,
            reason: "Evicted".into(),
            message: "too much".into(),
            by_pressure: true,
        });
        let text = serde_json::to_vec(&record).unwrap();
        assert_eq!(serde_json::from_slice::<PodRecord>(&text).unwrap(), record);
        let older: PodRecord = serde_json::from_str(r#"{"seenMs": 5, "later": true}"#).unwrap();
        assert_eq!((older.seen_ms, older.evicted), (5, None));
        let stopping = r#"{"sinceMs": 5, "graceMs": 6, "killedMs": null, "replaced": false}"#;
        let stopping: Stopping = serde_json::from_str(stopping).unwrap();
        assert_eq!(stopping.signal, Signal::AtOnce, "agents before had no other");
    }

    #[test]
    fn termination_starts_at_the_earliest_request() {
        let mut record = PodRecord::default();
        assert_eq!(record.terminating_since(), None);
        record.stop_ms = Some(9);
        assert_eq!(record.terminating_since(), Some(9));
        record.evicted = Some(Eviction {
            since_ms: 7,
            ..Eviction::default()
        });
        assert_eq!(record.terminating_since(), Some(7));
    }

    #[test]
    fn clock_change_does_not_alter_the_grace_period() {
        let mut record = PodRecord {
            stop_ms: Some(90),
            ..PodRecord::default()
        };
        record.container("web").current = Some(Run {
            pre_stop: HookProgress::Runs { since_ms: 91 },
            stop: Some(Stopping {
                since_ms: 90,
                signal: Signal::Late(92),
                killed_ms: Some(95),
                ..Stopping::default()
            }),
            ..Run::default()
        });
        let before = record.clone();
        record.shift(0, 100);
        assert_eq!(record, before);
        record.shift(5_000, 5_100);
        assert_eq!(record.stop_ms, Some(5_090));
        record.shift(-5_000, 100);
        assert_eq!(record, before, "as if it had never been set");
        record.shift(0, 10);
        let stop = record.container("web").current.clone().and_then(|run| run.stop);
        let stop = stop.unwrap();
        assert_eq!(
            (record.stop_ms, stop.since_ms, stop.killed_ms),
            (Some(10), 10, Some(10))
        );
    }

    #[test]
    fn run_ids_round_trip() {
        assert_eq!(parse_run_id(&run_id("a-1", 0)), Some(("a-1", 0)));
        assert_eq!(parse_run_id(&run_id("a", 1)), Some(("a", 1)));
        assert_eq!(parse_run_id("nonsense"), None);
    }
}

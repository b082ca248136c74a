//! The end of a pod that stays, as one that has failed: its Job has given it up, it breaks a limit of its own, or its node is
//! short of something (`crate::pressure`).
//!
//! One limit is `activeDeadlineSeconds`. The others are about the node's disk, and measured: `sizeLimit` of volumes (the kernel holds
//! those in memory to it) and `ephemeral-storage` of containers (Kubernetes, "Local ephemeral storage"; `localStorageEviction` of the
//! kubelet).

use std::path::PathBuf;
use std::sync::Arc;

use model::kinds::job::GIVEN_UP;
use model::sidecar;
use proto::v1::volume::Source;
use proto::v1::{Container, EmptyDirVolumeSource, Pod, PodSpec, Quantity};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::actor::{Actor, now};
use super::container;
use super::execute::{KILL, blocking};
use super::files::Paths;
use super::plan::{self, Observed, Sandbox, Wanted};
use super::record::{self, Eviction};
use super::status::EVICTED;
use super::volume::usage::{self, Usage};

/// Between two measurements of a pod's volumes; the kubelet's own interval.
const MEASURE_EVERY_MS: i64 = 10_000;
/// Pods that are measured at the same time; the others wait, so that many large volumes do not keep the disk busy.
const MEASURED_AT_ONCE: usize = 2;
/// Reason and message of a pod that has lasted as long as it may; the kubelet's own.
const DEADLINE: (&str, &str) = (
    "DeadlineExceeded",
    "Pod was active on the node longer than the specified deadline",
);

static MEASURED: Semaphore = Semaphore::const_new(MEASURED_AT_ONCE);

/// Directories on disk that may hold so much together.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Limit {
    paths: Vec<PathBuf>,
    bytes: u64,
    /// Why its pod is evicted when they hold more; the kubelet's own words.
    message: String,
    /// What they are, for people.
    what: String,
}

impl Limit {
    /// None where there is no limit: one of nothing is none, as with the kubelet.
    fn new(paths: Vec<PathBuf>, quantity: Option<&Quantity>, what: String, message: String) -> Option<Limit> {
        // What cannot be read was refused when the pod was written.
        let bytes = u64::try_from(model::quantity::of(quantity?).ok()?.bytes()).ok()?;
        (bytes > 0).then_some(Limit {
            paths,
            bytes,
            message,
            what,
        })
    }
}

/// Measurements of a pod.
#[derive(Debug, Default)]
pub(super) struct Measuring {
    /// The next one begins.
    at: i64,
    /// One is on its way: says why the pod is to be evicted if it is, or why it cannot tell.
    answer: Option<oneshot::Receiver<Result<Option<String>, String>>>,
    _task: Option<AbortOnDropHandle<()>>,
}

/// Volumes on disk, with their limits.
fn volumes<'a>(spec: &'a PodSpec, paths: &'a Paths) -> impl Iterator<Item = (PathBuf, Option<Limit>)> + 'a {
    spec.volumes.iter().filter_map(move |volume| {
        let none = EmptyDirVolumeSource::default();
        let source = match &volume.source {
            Some(Source::EmptyDir(source)) => source,
            None => &none,
            Some(
                Source::HostPath(_)
                | Source::Nfs(_)
                | Source::ConfigMap(_)
                | Source::Secret(_)
                | Source::DownwardApi(_)
                | Source::Projected(_)
                | Source::PersistentVolumeClaim(_)
                | Source::Ephemeral(_),
            ) => return None,
        };
        if !source.medium.is_empty() {
            return None;
        }
        let path = paths.volume(&volume.name);
        let limit = source.size_limit.as_ref();
        let what = format!("EmptyDir volume \"{}\"", volume.name);
        let text = limit.map_or("", |limit| &limit.text);
        let message = format!("Usage of {what} exceeds the limit \"{text}\".");
        Some((path.clone(), Limit::new(vec![path], limit, what, message)))
    })
}

/// What a container writes and logs: its own limit, and what counts for that of its pod.
fn storage_limit(container: &Container) -> Option<&Quantity> {
    container.resources.as_ref()?.limits.get("ephemeral-storage")
}

/// All limits of a pod. `written`: where a container writes and logs, by its name.
fn limits(spec: &PodSpec, paths: &Paths, written: impl Fn(&str) -> Vec<PathBuf>) -> Vec<Limit> {
    let (all, mut limits): (Vec<PathBuf>, Vec<Option<Limit>>) = volumes(spec, paths).unzip();
    let containers = spec.init_containers.iter().chain(&spec.containers);
    for container in containers.clone() {
        let (name, limit) = (&container.name, storage_limit(container));
        let text = limit.map_or("", |limit| &limit.text);
        let message = format!("Container {name} exceeded its local ephemeral storage limit \"{text}\".");
        limits.push(Limit::new(
            written(name),
            limit,
            format!("Container {name}"),
            message,
        ));
    }
    // As much as its containers may have together, whichever of them has it.
    let sums = sidecar::together(spec).into_iter().map(|together| {
        let limits = together.into_iter().filter_map(storage_limit);
        let bytes = limits.filter_map(|limit| Some(model::quantity::of(limit).ok()?.bytes()));
        bytes.fold(0, i64::saturating_add)
    });
    let sum = sums.max().filter(|sum| *sum > 0);
    let sum = sum.map(|bytes| Quantity {
        text: model::quantity::Amount::from_units(bytes).to_binary().text,
    });
    let text = sum.as_ref().map_or("", |sum| &sum.text);
    let message = format!("Pod ephemeral local storage usage exceeds the total limit of containers {text}.");
    let all = all
        .into_iter()
        .chain(containers.flat_map(|container| written(&container.name)));
    limits.push(Limit::new(all.collect(), sum.as_ref(), "Pod".to_owned(), message));
    limits.into_iter().flatten().collect()
}

/// Why a pod is evicted that has these.
fn verdict(limit: &Limit, usage: Usage) -> Option<String> {
    match usage {
        Usage::Within => None,
        Usage::Above => Some(limit.message.clone()),
        // Deviation: the kubelet counts for as long as it takes. A limit that cannot be checked would be none.
        Usage::Uncounted => Some(format!(
            "{} has more files than can be counted against its limit of {} bytes.",
            limit.what, limit.bytes
        )),
    }
}

/// The first limit that is broken.
fn measure(limits: &[Limit]) -> Result<Option<String>, String> {
    for limit in limits {
        let usage = usage::measure(&limit.paths, limit.bytes)
            .map_err(|error| format!("failed to measure {}: {error}", limit.what))?;
        if let Some(message) = verdict(limit, usage) {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// Reason and message where the pod's Job has given it up.
fn given_up(pod: &Pod) -> Option<(String, String)> {
    let conditions = &pod.status.as_ref()?.conditions;
    let said = conditions
        .iter()
        .find(|it| it.r#type == GIVEN_UP && it.status == "True")?;
    Some((said.reason.clone(), said.message.clone()))
}

impl Actor {
    /// Ends the pod when its Job gives it up, or when its time is over. Measures its volumes when it is time, and evicts it for what was
    /// found. Until when to wait.
    pub(super) async fn watch_limits(
        &mut self,
        wanted: &Wanted,
        observed: &Observed,
        until: i64,
        now_ms: i64,
    ) -> i64 {
        let is_over = plan::outcome(wanted.restart, observed).is_some();
        let asked = self.view.lock().eviction.clone();
        let is_yielding = self
            .record
            .evicted
            .as_ref()
            .is_some_and(|evicted| evicted.by_pressure);
        if let Some(message) = asked.clone().filter(|_| !is_over && !is_yielding) {
            self.yield_to_pressure(message).await;
            return now_ms;
        }
        if (is_over || self.record.evicted.is_some()) && observed.sandbox == Sandbox::Absent {
            self.let_go(is_yielding || asked.is_some(), now_ms).await;
            let again = self.backoff.waits_until(now());
            return again.map_or(until, |again| until.min(again));
        }
        // Who goes or has finished is not evicted any more.
        if wanted.ending().is_some() || is_over {
            self.measuring = Measuring::default();
            return until;
        }
        if let Some((reason, message)) = self.pod.as_ref().and_then(|pod| given_up(pod)) {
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
        if let Some(answer) = &mut self.measuring.answer {
            let found = match answer.try_recv() {
                Ok(found) => found,
                Err(TryRecvError::Empty) => return until, // it wakes the actor
                Err(TryRecvError::Closed) => {
                    Err("failed to measure volumes: a worker of the agent died".into())
                }
            };
            self.measuring = Measuring {
                at: now_ms.saturating_add(MEASURE_EVERY_MS),
                ..Measuring::default()
            };
            match found {
                Ok(None) => {}
                Ok(Some(message)) => {
                    self.evict(EVICTED, message).await;
                    return now_ms;
                }
                Err(message) => {
                    tracing::warn!(uid = self.uid, message, "a pod's volumes were not measured");
                    self.event("Warning", "FailedMeasureVolume", message);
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
            let found = match MEASURED.acquire().await {
                Ok(_permit) => match blocking(move || measure(&limits)).await {
                    Ok(found) => found,
                    Err(trouble) => Err(trouble.message),
                },
                Err(error) => Err(error.to_string()),
            };
            // The receiver is gone when the pod goes: nobody asks any more.
            drop(sender.send(found));
            wake.notify_one();
        });
        self.measuring.answer = Some(answer);
        self.measuring._task = Some(AbortOnDropHandle::new(task));
        until
    }

    fn storage_limits(&self) -> Vec<Limit> {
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

    /// Holds also where it cannot be kept: that may be for the full disk which its end is to relieve.
    async fn yield_to_pressure(&mut self, message: String) {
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
        self.event("Warning", EVICTED, message);
        if let Err(trouble) = self.save().await {
            self.failed(None, trouble);
        }
    }

    /// A pod that has ended for good gives back its cpu and memory, and its files where the node needs their room.
    async fn let_go(&mut self, is_evicted: bool, now_ms: i64) {
        self.measuring = Measuring::default();
        self.forget_size();
        let is_needed = is_evicted || self.view.lock().is_to_be_cleared;
        // A ledger that fails for a full disk does not put this off; what has failed itself waits for its turn.
        let has_failed = self
            .trouble
            .as_ref()
            .is_some_and(|trouble| trouble.reason == KILL);
        let waits = has_failed && self.backoff.waits_until(now_ms).is_some();
        if self.files
            && is_needed
            && !waits
            && let Err(trouble) = self.remove_files().await
        {
            self.failed(None, trouble);
        }
        self.view.cleared.send_replace(!self.files);
    }

    /// Known for good before anything is done or told; when it cannot be kept, the next look finds the same.
    async fn evict(&mut self, reason: &str, message: String) {
        self.record.evicted = Some(Eviction {
            since_ms: now(),
            reason: reason.to_owned(),
            message: message.clone(),
            by_pressure: false,
        });
        match self.save().await {
            Ok(()) => self.event("Warning", reason, message),
            Err(trouble) => {
                self.record.evicted = None;
                self.failed(None, trouble);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{ResourceRequirements, Volume};

    fn paths(temp: &std::path::Path) -> Paths {
        Paths {
            monitor: temp.join("run"),
            data: temp.to_owned(),
            claims: temp.join("volumes"),
        }
    }

    fn volume(name: &str, medium: &str, limit: Option<&str>) -> Volume {
        Volume {
            name: name.into(),
            source: Some(Source::EmptyDir(EmptyDirVolumeSource {
                medium: medium.into(),
                size_limit: limit.map(|text| Quantity { text: text.into() }),
            })),
        }
    }

    fn nothing(_: &str) -> Vec<PathBuf> {
        Vec::new()
    }

    #[test]
    fn volumes_on_disk_with_a_limit_are_measured() {
        let spec = PodSpec {
            volumes: vec![
                volume("free", "", None),
                volume("none", "", Some("0")),
                volume("memory", "Memory", Some("1Mi")),
                volume("data", "", Some("5Mi")),
            ],
            ..PodSpec::default()
        };
        let found = limits(&spec, &paths("/data".as_ref()), nothing);
        let names: Vec<&str> = found.iter().map(|limit| limit.what.as_str()).collect();
        assert_eq!(
            (names, found[0].bytes),
            (vec!["EmptyDir volume \"data\""], 5 << 20)
        );
    }

    #[test]
    fn the_volume_above_its_limit_is_named_with_it() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        let spec = PodSpec {
            volumes: vec![
                volume("small", "", Some("1Mi")),
                volume("data", "", Some("100Ki")),
            ],
            ..PodSpec::default()
        };
        let limits = limits(&spec, &paths, nothing);
        for limit in &limits {
            std::fs::create_dir_all(&limit.paths[0]).unwrap();
            std::fs::write(limit.paths[0].join("file"), vec![1; 50 << 10]).unwrap();
        }
        assert_eq!(measure(&limits), Ok(None));
        std::fs::write(paths.volume("data").join("more"), vec![1; 90 << 10]).unwrap();
        let message = "Usage of EmptyDir volume \"data\" exceeds the limit \"100Ki\".";
        assert_eq!(measure(&limits), Ok(Some(message.to_owned())));
    }

    #[test]
    fn containers_are_held_to_what_they_may_write_each_and_together() {
        let temp = tempfile::tempdir().unwrap();
        let paths = paths(temp.path());
        let container = |name: &str, limit: &str| Container {
            name: name.into(),
            resources: Some(ResourceRequirements {
                limits: [("ephemeral-storage".to_owned(), Quantity { text: limit.into() })].into(),
                ..ResourceRequirements::default()
            }),
            ..Container::default()
        };
        let spec = PodSpec {
            containers: vec![container("a", "200Ki"), container("b", "100Ki")],
            volumes: vec![volume("scratch", "", None)],
            ..PodSpec::default()
        };
        let written = |name: &str| vec![temp.path().join(name)];
        let write = |place: PathBuf, size: usize| {
            std::fs::create_dir_all(&place).unwrap();
            std::fs::write(place.join("file"), vec![1; size]).unwrap();
        };
        let found = || measure(&limits(&spec, &paths, written)).unwrap();
        write(temp.path().join("a"), 150 << 10);
        assert_eq!(found(), None);
        write(temp.path().join("b"), 150 << 10);
        let own = "Container b exceeded its local ephemeral storage limit \"100Ki\".";
        assert_eq!(found().as_deref(), Some(own));
        write(temp.path().join("b"), 1);
        write(paths.volume("scratch"), 200 << 10);
        let all = "Pod ephemeral local storage usage exceeds the total limit of containers 300Ki.";
        assert_eq!(found().as_deref(), Some(all));
    }

    #[test]
    fn a_limit_that_cannot_be_checked_is_broken() {
        let limit = Limit {
            paths: Vec::new(),
            bytes: 1,
            message: String::new(),
            what: "data".into(),
        };
        assert_eq!(verdict(&limit, Usage::Within), None);
        assert!(verdict(&limit, Usage::Uncounted).is_some());
    }
}

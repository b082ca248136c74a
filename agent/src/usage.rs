//! Samples the usage of the node and its pods periodically. Each sample yields the report for `ctl top` and autoscalers, and one entry in
//! the history for the console. Sampling continues without a session.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use agent_metrics::history::{History, INTERVAL_SECONDS};
use agent_metrics::interfaces::{self, Interface};
use base::error_chain;
use rpc::v1::{ContainerSample, ContainerUsage, NetworkSample, PodUsage, Usage};
use runtime::cgroup::{Cgroup, Counters, Files, Layout};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::host::files::list_subdirectories;
use crate::network::pod_interface;
use crate::node_status;
use crate::pod::NodeContext;
use crate::pod::state::record::parse_run_id;
use crate::settings::Settings;

/// The second sample is taken sooner, so that a new agent can report early.
const FIRST_INTERVAL: Duration = Duration::from_secs(5);

/// The results of sampling.
#[derive(Debug, Default)]
pub(crate) struct UsageRecorder {
    /// The usage between the last two samples.
    pub(crate) latest: watch::Sender<Option<Usage>>,
    history: Mutex<History>,
}

impl UsageRecorder {
    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes samples until the future is dropped.
    pub(crate) async fn run(&self, node: &Arc<NodeContext>) {
        let mut previous: Option<Sample> = None;
        let mut interval = FIRST_INTERVAL;
        loop {
            let (began, node) = (Instant::now(), node.clone());
            match tokio::task::spawn_blocking(move || Sample::take(&node)).await {
                Ok(sample) => {
                    if let Some(before) = &previous {
                        let time = jiff::Timestamp::now().as_second().unsigned_abs();
                        sample.record_since(before, time, &mut self.history());
                        self.latest.send_replace(Some(sample.usage_since(before)));
                    }
                    previous = Some(sample);
                }
                Err(error) => {
                    tracing::error!(%error, "failed to measure the resource usage of pods");
                }
            }
            tokio::time::sleep_until(began + interval).await;
            interval = Duration::from_secs(INTERVAL_SECONDS.into());
        }
    }
}

/// Parses the files of the cgroup at `path`. An unreadable file is logged and reads as empty.
pub(crate) fn read_cgroup<T>(layout: &Layout, path: &Path, parse: fn(&Files<'_>) -> Option<T>) -> Option<T> {
    let on_error = &|error| tracing::warn!("{}", error_chain(&error));
    parse(&Files {
        layout,
        path,
        on_error,
    })
}

/// Returns the counters of the interfaces in the agent's network namespace.
pub(crate) fn read_interfaces() -> BTreeMap<String, Interface> {
    interfaces::parse(&read_kernel_file(Path::new("/proc/thread-self/net/dev")))
}

/// Returns an empty string for a file that this kernel lacks.
pub(crate) fn read_kernel_file(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "failed to read {}", path.display());
        }
        String::new()
    })
}

/// The kernel's counters at one time.
struct Sample {
    at: Instant,
    node_cpu_us: u64,
    node_memory: u64,
    /// By uid.
    pods: BTreeMap<String, PodSample>,
}

#[derive(Default)]
struct PodSample {
    /// The runs that have processes, by their id.
    runs: Vec<(String, Counters)>,
    network: Option<Interface>,
}

impl Sample {
    fn take(node: &NodeContext) -> Sample {
        let parent = Cgroup::open(&node.layout, &node.settings.cgroup_parent).ok();
        let parent = parent.and_then(|parent| parent.controller("memory"));
        let interfaces = read_interfaces();
        let read_pod = |parent: &Path, name: &str| {
            let uid = Settings::uid_of_cgroup(name)?;
            let runs = list_subdirectories(&parent.join(name))
                .into_iter()
                .filter_map(|run| {
                    parse_run_id(&run)?;
                    let path = node.settings.pod_cgroup(uid).join(&run);
                    let counters = read_cgroup(&node.layout, &path, |files| files.counters())?;
                    (counters.threads > 0).then_some((run, counters))
                });
            let mut runs = Vec::from_iter(runs);
            runs.shrink_to_fit();
            let network = interfaces.get(&pod_interface(uid)).map(|veth| veth.peer());
            Some((uid.to_owned(), PodSample { runs, network }))
        };
        let pods = parent.map(|parent| {
            let names = list_subdirectories(&parent);
            names.iter().filter_map(|name| read_pod(&parent, name)).collect()
        });
        Sample {
            pods: pods.unwrap_or_default(),
            node_cpu_us: node_status::cpu_us(),
            node_memory: node_status::memory_used(),
            at: Instant::now(),
        }
    }

    /// Returns the growth of a counter per second since `before`.
    fn rate(&self, before: &Sample, was: u64, is: u64) -> u64 {
        let micros = self.at.duration_since(before.at).as_micros().max(1);
        let rate = u128::from(is.saturating_sub(was)) * 1_000_000 / micros;
        u64::try_from(rate).unwrap_or(u64::MAX)
    }

    /// Returns the name and the usage of each running container of a pod, or `None` for a run that is not in `before`.
    fn containers_since<'a>(
        &'a self,
        before: &'a Sample,
        uid: &str,
    ) -> impl Iterator<Item = Option<(&'a str, ContainerSample)>> + use<'a> {
        let runs = |sample: &'a Sample| sample.pods.get(uid).map_or(&[][..], |pod| &pod.runs);
        let old_runs = runs(before);
        runs(self).iter().map(move |(run, is)| {
            let (_, was) = old_runs.iter().find(|(old, _)| old == run)?;
            let throttled = is.throttled_periods.saturating_sub(was.throttled_periods);
            let percent = (throttled * 100).checked_div(is.periods.saturating_sub(was.periods));
            let sample = ContainerSample {
                time: 0,
                cpu: self.rate(before, was.cpu_ns / 1_000, is.cpu_ns / 1_000),
                throttled_percent: percent.unwrap_or(0).min(100) as u32,
                memory: is.working_set,
            };
            Some((parse_run_id(run)?.0, sample))
        })
    }

    /// Returns the usage since `before`. A pod is included only if all of its running containers are in both samples.
    fn usage_since(&self, before: &Sample) -> Usage {
        let pods = self.pods.keys().filter_map(|uid| {
            let containers = self.containers_since(before, uid).map(|container| {
                let (name, ContainerSample { cpu, memory, .. }) = container?;
                let name = name.to_owned();
                Some(ContainerUsage { name, cpu, memory })
            });
            let containers: Option<Vec<_>> = containers.collect();
            let mut containers = containers.filter(|containers| !containers.is_empty())?;
            containers.sort_by(|a, b| a.name.cmp(&b.name));
            Some(PodUsage {
                uid: uid.clone(),
                containers,
            })
        });
        Usage {
            pods: pods.collect(),
            node: Some(ContainerUsage {
                name: String::new(),
                cpu: self.rate(before, before.node_cpu_us, self.node_cpu_us),
                memory: self.node_memory,
            }),
        }
    }

    /// Adds the usage since `before` to the history. `time` is in seconds since 1970.
    fn record_since(&self, before: &Sample, time: u64, history: &mut History) {
        for (uid, pod) in &self.pods {
            for (name, sample) in self.containers_since(before, uid).flatten() {
                history.record_container(uid, name, &ContainerSample { time, ..sample });
            }
            if let (Some(was), Some(is)) = (before.pods.get(uid).and_then(|pod| pod.network), pod.network) {
                let sample = NetworkSample {
                    time,
                    received: self.rate(before, was.received.bytes, is.received.bytes),
                    transmitted: self.rate(before, was.transmitted.bytes, is.transmitted.bytes),
                };
                history.record_network(uid, &sample);
            }
        }
        history.expire(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each run has its pod's uid, its id and its CPU time in milliseconds. A quarter of its periods are throttled.
    fn sample(at: Instant, node_cpu_us: u64, runs: &[(&str, &str, u64)]) -> Sample {
        let mut pods: BTreeMap<String, PodSample> = BTreeMap::new();
        for (uid, run, cpu_ms) in runs {
            let counters = Counters {
                cpu_ns: cpu_ms * 1_000_000,
                periods: cpu_ms * 4,
                throttled_periods: *cpu_ms,
                working_set: 8_192,
                ..Counters::default()
            };
            let pod = pods.entry((*uid).to_owned()).or_default();
            pod.runs.push(((*run).to_owned(), counters));
        }
        Sample {
            at,
            node_cpu_us,
            node_memory: 9,
            pods,
        }
    }

    fn two_samples() -> (Sample, Sample) {
        let began = Instant::now();
        let before = [("a", "my-app-0", 500), ("b", "x-0", 1), ("b", "y-0", 1)];
        let now = [
            ("a", "my-app-0", 3_000),
            ("b", "x-0", 5),
            ("b", "y-1", 1),
            ("c", "z-0", 1),
        ];
        (
            sample(began, 1_000_000, &before),
            sample(began + Duration::from_secs(10), 6_000_000, &now),
        )
    }

    #[test]
    fn cpu_usage_is_the_counter_growth_per_second() {
        let (before, now) = two_samples();
        let usage = now.usage_since(&before);
        let one = |name: &str, cpu, memory| ContainerUsage {
            name: name.to_owned(),
            cpu,
            memory,
        };
        assert_eq!(usage.node, Some(one("", 500_000, 9)));
        let known: Vec<&str> = usage.pods.iter().map(|pod| pod.uid.as_str()).collect();
        assert_eq!(known, ["a"], "b has a restarted container, and c is new");
        assert_eq!(usage.pods[0].containers, [one("my-app", 250_000, 8_192)]);
    }

    #[test]
    fn restart_of_one_container_leaves_no_gap_in_the_history_of_another() {
        let (before, now) = two_samples();
        let mut history = History::default();
        now.record_since(&before, 77, &mut history);
        let containers = history.get("b").containers;
        let expected = ContainerSample {
            time: 77,
            cpu: 400,
            throttled_percent: 25,
            memory: 8_192,
        };
        assert_eq!(containers.len(), 1);
        assert_eq!(
            (&*containers[0].name, &*containers[0].samples),
            ("x", &[expected][..])
        );
    }
}

//! Measures the CPU and memory usage of the node and its pods from two samples of the kernel's counters.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use rpc::v1::{ContainerUsage, PodUsage, Usage};
use runtime::cgroup::Cgroup;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::node_status;
use crate::pod::NodeContext;
use crate::settings::Settings;
use crate::util::fs_util::list_subdirectories;

/// Time between two samples, as in the kubelet.
const INTERVAL: Duration = Duration::from_secs(15);
/// The second sample is taken sooner, so that a new agent can report early.
const FIRST_INTERVAL: Duration = Duration::from_secs(5);

/// Measures usage periodically. It takes samples only while `next` is being awaited.
pub(super) struct UsageMeter {
    node: Arc<NodeContext>,
    /// The time of the next sample.
    due: Instant,
    sampling: Option<JoinHandle<Sample>>,
    previous: Option<Sample>,
    /// The usage between the last two samples.
    last: Option<Usage>,
}

impl UsageMeter {
    pub(super) fn new(node: Arc<NodeContext>) -> Self {
        Self {
            node,
            due: Instant::now(),
            sampling: None,
            previous: None,
            last: None,
        }
    }

    /// Returns the last measurement, for a new session.
    pub(super) fn last(&self) -> Option<Usage> {
        self.last.clone()
    }

    /// Waits for the next measurement. Cancel-safe.
    pub(super) async fn next(&mut self) -> Usage {
        loop {
            let looking = match &mut self.sampling {
                Some(looking) => looking,
                none => {
                    tokio::time::sleep_until(self.due).await;
                    self.due = Instant::now() + INTERVAL;
                    let node = self.node.clone();
                    // Reading thousands of cgroup files must not delay heartbeats.
                    none.insert(tokio::task::spawn_blocking(move || Sample::take(&node)))
                }
            };
            let looked = looking.await;
            self.sampling = None;
            let now = match looked {
                Ok(now) => now,
                Err(error) => {
                    tracing::error!(%error, "failed to measure the resource usage of pods");
                    continue;
                }
            };
            let Some(before) = self.previous.replace(now) else {
                self.due = Instant::now() + FIRST_INTERVAL;
                continue;
            };
            if let Some(now) = &self.previous {
                let usage = now.since(&before);
                self.last = Some(usage.clone());
                return usage;
            }
        }
    }
}

/// One sample.
struct Sample {
    at: Instant,
    /// The node's cumulative CPU time in microseconds, and its memory usage.
    node: (u64, u64),
    /// The same for each container run, by the pod's uid.
    pods: BTreeMap<String, HashMap<String, (u64, u64)>>,
}

impl Sample {
    fn take(node: &NodeContext) -> Sample {
        let group = Cgroup::open(&node.layout, &node.settings.cgroup_parent).ok();
        let below = group.and_then(|group| group.controller("memory"));
        let groups = below.as_deref().map(list_subdirectories).unwrap_or_default();
        let uids = groups.iter().filter_map(|name| Settings::uid_of_cgroup(name));
        let pods = uids.map(|uid| {
            let path = node.settings.pod_cgroup(uid);
            let runs = below
                .as_deref()
                .zip(path.file_name())
                .map(|(below, pod)| list_subdirectories(&below.join(pod)))
                .unwrap_or_default();
            let used = runs.into_iter().filter_map(|run| {
                container_name(&run)?;
                // A run that has just exited may have no cgroup or no processes.
                let stats = Cgroup::open(&node.layout, &path.join(&run)).ok()?.stats().ok()?;
                let used = (stats.cpu_usage_us, stats.memory_working_set);
                (stats.pids > 0).then_some((run, used))
            });
            (uid.to_owned(), used.collect())
        });
        Sample {
            pods: pods.collect(),
            node: (node_status::cpu_us(), node_status::memory_used()),
            at: Instant::now(),
        }
    }

    /// Returns the usage since `before`. A pod is included only if all of its running containers are in both samples.
    fn since(&self, before: &Sample) -> Usage {
        let micros = self.at.duration_since(before.at).as_micros().max(1);
        let rate = |was: u64, is: u64| {
            let rate = u128::from(is.saturating_sub(was)) * 1_000_000 / micros;
            u64::try_from(rate).unwrap_or(u64::MAX)
        };
        let pods = self.pods.iter().filter_map(|(uid, runs)| {
            let old = before.pods.get(uid)?;
            let containers: Option<Vec<ContainerUsage>> = runs
                .iter()
                .map(|(run, (cpu, memory))| {
                    Some(ContainerUsage {
                        name: container_name(run)?.to_owned(),
                        cpu: rate(old.get(run)?.0, *cpu),
                        memory: *memory,
                    })
                })
                .collect();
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
                cpu: rate(before.node.0, self.node.0),
                memory: self.node.1,
            }),
        }
    }
}

/// Returns the container's name from the name of a run, NAME-NUMBER.
fn container_name(run: &str) -> Option<&str> {
    let (name, number) = run.rsplit_once('-')?;
    number.bytes().all(|byte| byte.is_ascii_digit()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: Instant, node: u64, runs: &[(&str, &str, u64)]) -> Sample {
        let mut pods: BTreeMap<String, HashMap<String, (u64, u64)>> = BTreeMap::new();
        for (uid, run, cpu) in runs {
            let runs = pods.entry((*uid).to_owned()).or_default();
            runs.insert((*run).to_owned(), (*cpu, 7));
        }
        Sample {
            at,
            node: (node, 9),
            pods,
        }
    }

    #[tokio::test]
    async fn cpu_usage_is_the_counter_growth_per_second() {
        let began = Instant::now();
        let before = sample(
            began,
            1_000_000,
            &[("a", "my-app-0", 500_000), ("b", "x-0", 1), ("b", "y-0", 1)],
        );
        let later = began + Duration::from_secs(10);
        let now = sample(
            later,
            6_000_000,
            &[
                ("a", "my-app-0", 3_000_000),
                ("b", "x-0", 5),
                ("b", "y-1", 1),
                ("c", "z-0", 1),
            ],
        );
        let usage = now.since(&before);
        let one = |name: &str, cpu, memory| ContainerUsage {
            name: name.to_owned(),
            cpu,
            memory,
        };
        assert_eq!(usage.node, Some(one("", 500_000, 9)));
        let known: Vec<&str> = usage.pods.iter().map(|pod| pod.uid.as_str()).collect();
        assert_eq!(known, ["a"], "b has a restarted container, and c is new");
        assert_eq!(usage.pods[0].containers, [one("my-app", 250_000, 7)]);
    }
}

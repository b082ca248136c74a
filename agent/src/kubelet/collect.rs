//! Measures the node and its pods for one request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_metrics::cgroup::{CgroupStats, Counters};
use agent_metrics::interfaces::Interface;
use agent_metrics::protocol::Response;
use agent_metrics::render::Endpoint;
use agent_metrics::stats::{self, ContainerStats, Machine, NodeStats, PodStats, VolumeKind, VolumeStats};
use base::error_chain;
use daemon::metrics::Source;
use http::StatusCode;
use proto::v1::{Pod, PodStatus};
use rpc::v1::{ContainerUsage, Usage, UsageHistoryResponse, VolumeUsage};
use tokio::sync::Mutex;

use super::disks::{self, DiskUsageCache};
use crate::desired;
use crate::health::Health;
use crate::metrics::MetricsSource;
use crate::network::pod_interface;
use crate::node::Node;
use crate::node_status::{self, meminfo};
use crate::pod::measurements::{self, MeasuredVolume};
use crate::pod_manager::PodManager;
use crate::usage::{read_cgroup, read_interfaces, read_kernel_file};

/// The name prefixes of the interfaces that are not reported for the node: those that cAdvisor ignores (container/libcontainer/handler.go),
/// and the veth pairs of pods.
const IGNORED_INTERFACES: [&str; 4] = ["lo", "veth", "docker", "bh-"];

/// Produces the responses of the kubelet's endpoints. Clones share their state.
#[derive(Clone)]
pub(crate) struct Collector {
    node: Arc<Node>,
    /// The pods, and the agent's own metrics.
    source: MetricsSource,
    disks: DiskUsageCache,
    /// Allows one measurement at a time, which limits the CPU and the threads that clients can occupy.
    turn: Arc<Mutex<()>>,
}

/// A pod before it is measured.
struct Subject {
    stats: PodStats,
    /// The writable layer and the log directory of each of `stats.containers`.
    container_directories: Vec<[PathBuf; 2]>,
    volumes: Vec<MeasuredVolume>,
}

impl Collector {
    pub(crate) fn new(node: Arc<Node>, pods: Arc<PodManager>, health: Arc<Health>) -> Self {
        let (network, traffic) = (node.context.network_changes(), node.traffic.clone());
        Self {
            node,
            source: MetricsSource {
                network,
                pods,
                health,
                traffic,
            },
            disks: DiskUsageCache::default(),
            turn: Arc::default(),
        }
    }

    /// Measures the node and renders an endpoint. The caller has authorized the request.
    pub(crate) async fn respond(&self, endpoint: Endpoint) -> Response {
        let pods = self.source.pods.desired();
        let subjects = Vec::from_iter(pods.iter().filter_map(|pod| self.subject(pod)));
        if endpoint.reports_disks() {
            self.disks
                .refresh(subjects.iter().flat_map(Subject::directories).collect())
                .await;
        }
        let (turn, collector) = (self.turn.clone().lock_owned().await, self.clone());
        let rendering = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            collector.render(endpoint, subjects)
        });
        match rendering.await {
            Ok(Ok(body)) => Response {
                status: StatusCode::OK.as_u16().into(),
                content_type: endpoint.content_type().to_owned(),
                body,
            },
            Ok(Err(cause)) => Response::error(StatusCode::INTERNAL_SERVER_ERROR, &error_chain(&*cause)),
            Err(cause) => Response::error(StatusCode::INTERNAL_SERVER_ERROR, &cause.to_string()),
        }
    }

    /// Returns the request metrics of the ingress proxy.
    pub(crate) fn traffic(&self) -> &crate::ingress::SharedTraffic {
        &self.node.traffic
    }

    /// Returns the usage history of a pod, and the current usage of its volumes.
    pub(crate) async fn usage_history(&self, uid: &str) -> UsageHistoryResponse {
        let subject = self.source.pods.pod(uid).and_then(|pod| self.subject(&pod));
        let (volumes, mut measured) = subject
            .map(|subject| (subject.volumes, subject.stats.volumes))
            .unwrap_or_default();
        if !volumes.is_empty() {
            self.disks
                .refresh(volumes.iter().map(|volume| volume.directory.clone()).collect())
                .await;
        }
        measured.extend(self.volume_stats(volumes));
        let volumes = measured.into_iter().map(|volume| VolumeUsage {
            name: volume.name,
            claim: match volume.kind {
                VolumeKind::Claim(claim) => claim,
                VolumeKind::Disk | VolumeKind::Memory => String::new(),
            },
            used_bytes: volume.usage.used,
            capacity_bytes: volume.usage.capacity,
        });
        UsageHistoryResponse {
            volumes: volumes.collect(),
            ..self.node.usage.history().get(uid)
        }
    }

    /// Returns `None` for a pod none of whose containers has started yet: its volumes may not be mounted.
    fn subject(&self, pod: &Pod) -> Option<Subject> {
        let (uid, meta, settings) = (
            desired::uid(pod),
            pod.metadata.as_ref()?,
            &self.node.context.settings,
        );
        let handle = self.source.pods.handle(uid)?;
        let status = handle.report().borrow().status.clone()?;
        container_statuses(&status).find(|container| !container.container_id.is_empty())?;
        let running = container_statuses(&status).filter_map(|container| {
            let started = container.state.as_ref()?.running.as_ref()?.started_at;
            let view = handle.container(&container.name)?;
            let run = view.id?;
            let directories = [measurements::run_directory(settings, uid, &run), view.log_dir];
            let stats = ContainerStats {
                name: container.name.clone(),
                run,
                image: container.image.clone(),
                start_time: started.unwrap_or_default().seconds,
                ..ContainerStats::default()
            };
            Some((stats, directories))
        });
        let (containers, container_directories) = running.unzip();
        Some(Subject {
            stats: PodStats {
                namespace: meta.namespace.clone(),
                name: meta.name.clone(),
                uid: uid.to_owned(),
                start_time: status.start_time.unwrap_or_default().seconds,
                cgroup_path: settings.pod_cgroup(uid).display().to_string(),
                containers,
                probes: handle.probe_counts(),
                volumes: measurements::csi_volume_stats(&self.node.context.csi, pod),
                ..PodStats::default()
            },
            container_directories,
            volumes: measurements::measured_volumes(settings, uid, pod.spec.as_ref()?),
        })
    }

    /// Reads thousands of files, so it must run on a blocking thread.
    fn render(
        &self,
        endpoint: Endpoint,
        subjects: Vec<Subject>,
    ) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
        let context = &self.node.context;
        let rates = self.node.usage.latest.borrow().clone().unwrap_or_default();
        let mut interfaces = read_interfaces();
        let mut pods = Vec::from_iter(subjects.into_iter().map(|subject| self.add_disk_usage(subject)));
        if endpoint.reports_cgroups() {
            pods.iter_mut()
                .for_each(|pod| self.add_counters(pod, &interfaces, &rates));
        }
        interfaces.retain(|name, _| !IGNORED_INTERFACES.iter().any(|prefix| name.starts_with(prefix)));
        let mut body = endpoint.render(&NodeStats {
            name: context.name.clone(),
            time_ms: jiff::Timestamp::now().as_millisecond(),
            machine: machine(),
            usage: machine_usage(),
            nano_cores: rates.node.as_ref().map(nano_cores),
            interfaces,
            file_system: Some(disks::file_system(&context.settings.data_dir)?),
            pods,
        });
        if endpoint == Endpoint::Kubelet {
            body += &daemon::process_metrics::render(model::client_view::KUBERNETES_VERSION)?;
            body += &self.source.metrics()?;
        }
        Ok(body)
    }

    fn add_disk_usage(&self, subject: Subject) -> PodStats {
        let mut pod = subject.stats;
        for (container, [root, logs]) in pod.containers.iter_mut().zip(&subject.container_directories) {
            (container.root, container.logs) = (self.disks.get(root), self.disks.get(logs));
        }
        pod.volumes.extend(self.volume_stats(subject.volumes));
        pod
    }

    fn volume_stats(&self, volumes: Vec<MeasuredVolume>) -> Vec<VolumeStats> {
        let measured = volumes.into_iter().filter_map(|volume| {
            Some(VolumeStats {
                usage: self.disks.get(&volume.directory)?.limited_to(volume.limit),
                name: volume.name,
                kind: volume.kind,
            })
        });
        measured.collect()
    }

    fn add_counters(&self, pod: &mut PodStats, interfaces: &BTreeMap<String, Interface>, rates: &Usage) {
        let read = |path: &Path| read_cgroup(&self.node.context.layout, path, |files| files.stats());
        let path = Path::new(&pod.cgroup_path);
        let rates = rates.pods.iter().find(|rates| rates.uid == pod.uid);
        for container in &mut pod.containers {
            container.cgroup = read(&path.join(&container.run));
            let rate = rates.and_then(|rates| rates.containers.iter().find(|it| it.name == container.name));
            container.nano_cores = rate.map(nano_cores);
        }
        pod.cgroup = read(path);
        pod.network = interfaces.get(&pod_interface(&pod.uid)).map(|veth| veth.peer());
    }
}

impl Subject {
    fn directories(&self) -> impl Iterator<Item = PathBuf> {
        let volumes = self.volumes.iter().map(|volume| &volume.directory);
        self.container_directories
            .iter()
            .flatten()
            .chain(volumes)
            .cloned()
    }
}

fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &proto::v1::ContainerStatus> {
    let all = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses);
    all.chain(&status.ephemeral_container_statuses)
}

fn nano_cores(usage: &ContainerUsage) -> u64 {
    usage.cpu.saturating_mul(1_000)
}

fn read_line(path: &str) -> String {
    read_kernel_file(Path::new(path)).trim().to_owned()
}

fn machine() -> Machine {
    Machine {
        id: read_line("/etc/machine-id"),
        boot_id: read_line("/proc/sys/kernel/random/boot_id"),
        boot_time: daemon::process_metrics::boot_time(&read_line("/proc/stat")).unwrap_or(0),
        cpus: node_status::cpus(),
        memory: meminfo("MemTotal").unwrap_or(0),
        pid_max: read_line("/proc/sys/kernel/pid_max").parse().unwrap_or(0),
        devices: stats::parse_partitions(&read_line("/proc/partitions")),
    }
}

/// Reads /proc instead of the root cgroup, which has no `memory.current` in v2. The values equal those of `ctl top nodes`.
fn machine_usage() -> CgroupStats {
    let [total, free, anonymous, cache] =
        ["MemTotal", "MemFree", "AnonPages", "Cached"].map(|row| meminfo(row).unwrap_or(0));
    let counters = Counters {
        cpu_ns: node_status::cpu_us().saturating_mul(1_000),
        memory: total.saturating_sub(free),
        working_set: node_status::memory_used(),
        threads: node_status::task_count(),
        ..Counters::default()
    };
    CgroupStats::for_machine(counters, anonymous, cache)
}

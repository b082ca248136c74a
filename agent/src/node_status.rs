//! Builds the node's status: capacity, addresses, system information, images, and the conditions that only the node can observe.
//! The leader sets the Ready condition.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::Timestamp;
use proto::v1::{Condition, ContainerImage, NodeAddress, NodeStatus, NodeSystemInfo, Quantity};

use crate::events::now;
use crate::host::huge_pages;
use crate::host::thresholds::Pressure;
use crate::network::encryption;
use crate::settings::Settings;
use agent_image::Store;

/// Most pods of a node; a kubelet's default.
const PODS_MAX: u64 = 110;
/// Memory that is not given to pods: the agent, monitors and the system.
const MEMORY_RESERVED: u64 = 100 << 20;
/// Disk that is not given to pods, in percent.
const DISK_RESERVED_PERCENT: u64 = 10;
/// PIDPressure starts above this percentage of the machine's task limit.
const TASKS_PERCENT: u64 = 90;
/// ConnectionPressure starts above this percentage of the conntrack table's size. A full table drops new connections without
/// an error.
const CONNECTIONS_PERCENT: u64 = 80;
/// Least time between two changes of the image list. Each change writes the whole status, and a rollout makes all nodes pull.
const IMAGE_LIST_INTERVAL: Duration = Duration::from_secs(30);

/// The node's allocatable resources.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceAmounts {
    pub(crate) cpu_millis: i64,
    pub(crate) memory_bytes: i64,
    /// Set only by [`ResourceAmounts::with_disk`].
    pub(crate) disk_bytes: i64,
}

impl ResourceAmounts {
    /// Returns this machine's allocatable CPU and memory.
    pub(crate) fn node_allocatable() -> Self {
        let memory = memory_for_pods(meminfo("MemTotal").unwrap_or_default());
        Self {
            cpu_millis: i64::try_from(cpus().saturating_mul(1000)).unwrap_or(i64::MAX),
            memory_bytes: i64::try_from(memory).unwrap_or(i64::MAX),
            disk_bytes: 0,
        }
    }

    /// Adds the allocatable storage of the file system that holds `directory`.
    pub(crate) fn with_disk(self, directory: &Path) -> Self {
        let disk_bytes = i64::try_from(disk_for_pods(disk_bytes(directory))).unwrap_or(i64::MAX);
        Self { disk_bytes, ..self }
    }
}

fn memory_for_pods(all: u64) -> u64 {
    let pages = huge_pages::preallocated().into_iter().map(|(_, bytes)| bytes);
    pages.fold(all.saturating_sub(MEMORY_RESERVED), u64::saturating_sub)
}

fn disk_for_pods(all: u64) -> u64 {
    all - all / 100 * DISK_RESERVED_PERCENT
}

fn disk_bytes(directory: &Path) -> u64 {
    rustix::fs::statvfs(directory).map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize))
}

pub(crate) fn cpus() -> u64 {
    std::thread::available_parallelism().map_or(1, |count| count.get() as u64)
}

/// One sample of the machine's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MachineSample {
    disk_bytes: u64,
    tasks: u64,
    tasks_max: u64,
    connections: u64,
    connections_max: u64,
}

/// The image list as last reported.
#[derive(Debug, Default)]
struct ReportedImages {
    list: Vec<ContainerImage>,
    changed: Option<Instant>,
}

impl ReportedImages {
    /// Returns the list to report. `there` is called only when the list may change; it returns `None` if it cannot list images now.
    fn refresh(
        &mut self,
        now: Instant,
        there: impl FnOnce() -> Option<Vec<ContainerImage>>,
    ) -> Vec<ContainerImage> {
        if self
            .changed
            .is_none_or(|changed| now >= changed + IMAGE_LIST_INTERVAL)
            && let Some(there) = there().filter(|there| *there != self.list)
        {
            (self.list, self.changed) = (there, Some(now));
        }
        self.list.clone()
    }
}

/// Builds the node's status from the machine's state.
#[derive(Debug)]
pub(crate) struct NodeStatusBuilder {
    settings: Settings,
    info: NodeSystemInfo,
    addresses: Vec<NodeAddress>,
    cpus: u64,
    memory: u64,
    conditions: Vec<Condition>,
    images: ReportedImages,
}

impl NodeStatusBuilder {
    pub(crate) fn new(name: &str, settings: Settings, info: NodeSystemInfo) -> Self {
        let address = |kind: &str, address: String| NodeAddress {
            r#type: kind.to_owned(),
            address,
        };
        Self {
            addresses: vec![
                address("InternalIP", settings.node_address.to_string()),
                address("Hostname", name.to_owned()),
            ],
            settings,
            info,
            cpus: cpus(),
            memory: meminfo("MemTotal").unwrap_or_default(),
            conditions: Vec::new(),
            images: ReportedImages::default(),
        }
    }

    /// Returns the current status.
    pub(crate) async fn build(&mut self, pressure: &Pressure, store: &Store) -> NodeStatus {
        let measured = sample_machine(&self.settings.data_dir);
        self.conditions = build_conditions(&self.conditions, &measured, pressure, now());
        let images = self
            .images
            .refresh(Instant::now(), || store.list_for_node_status());
        let pages = huge_pages::allocatable();
        let quantities = |memory: u64, disk: u64| -> BTreeMap<String, Quantity> {
            let quantity = |text: String| Quantity { text };
            let besides = self.settings.resources.iter();
            let besides = besides.map(|(name, count)| (name.clone(), quantity(count.to_string())));
            let own = [
                ("cpu".to_owned(), quantity(self.cpus.to_string())),
                ("memory".to_owned(), quantity(format!("{}Ki", memory >> 10))),
                (
                    "ephemeral-storage".to_owned(),
                    quantity(format!("{}Ki", disk >> 10)),
                ),
                ("pods".to_owned(), quantity(PODS_MAX.to_string())),
            ];
            let pages = pages
                .iter()
                .map(|(size, bytes)| (size.resource.to_owned(), quantity(format!("{}Ki", bytes >> 10))));
            own.into_iter().chain(pages).chain(besides).collect()
        };
        let disk = measured.disk_bytes;
        NodeStatus {
            capacity: quantities(self.memory, disk),
            allocatable: quantities(memory_for_pods(self.memory), disk_for_pods(disk)),
            conditions: self.conditions.clone(),
            addresses: self.addresses.clone(),
            node_info: Some(self.info.clone()),
            images,
            // The session and the controller set the other fields.
            ..NodeStatus::default()
        }
    }
}

/// Returns the conditions for a sample. An unchanged condition keeps its transition time.
fn build_conditions(
    before: &[Condition],
    measured: &MachineSample,
    pressure: &Pressure,
    now: Timestamp,
) -> Vec<Condition> {
    let tasks_high = measured.tasks > measured.tasks_max / 100 * TASKS_PERCENT;
    let rows = [
        (
            "MemoryPressure",
            pressure.memory.is_some(),
            ("AgentHasInsufficientMemory", "AgentHasSufficientMemory"),
            (
                pressure.memory.as_deref().unwrap_or_default(),
                "memory is available",
            ),
        ),
        (
            "DiskPressure",
            pressure.disk.is_some(),
            ("AgentHasDiskPressure", "AgentHasNoDiskPressure"),
            (
                pressure.disk.as_deref().unwrap_or_default(),
                "the agent's disk has free space",
            ),
        ),
        (
            "PIDPressure",
            tasks_high,
            ("AgentHasInsufficientPID", "AgentHasSufficientPID"),
            (
                "more than 90 percent of the machine's tasks are in use",
                "tasks are available",
            ),
        ),
        (
            "ConnectionPressure",
            measured.connections > measured.connections_max / 100 * CONNECTIONS_PERCENT,
            ("AgentHasInsufficientConnections", "AgentHasSufficientConnections"),
            (
                "the conntrack table is nearly full, and a full table drops new connections: raise net.netfilter.nf_conntrack_max",
                "the conntrack table has free entries",
            ),
        ),
    ];
    rows.iter()
        .map(|(kind, holds, reasons, messages)| {
            let status = if *holds { "True" } else { "False" };
            let old = before
                .iter()
                .find(|old| old.r#type == *kind && old.status == status);
            Condition {
                r#type: (*kind).to_owned(),
                status: status.to_owned(),
                reason: if *holds { reasons.0 } else { reasons.1 }.to_owned(),
                message: if *holds { messages.0 } else { messages.1 }.to_owned(),
                last_transition_time: old.map_or(Some(now), |old| old.last_transition_time),
                ..Condition::default()
            }
        })
        .collect()
}

/// Returns the number of the machine's threads.
pub(crate) fn task_count() -> u64 {
    // proc_loadavg(5), fourth field: RUNNABLE/ALL.
    let tasks = read_or_empty("/proc/loadavg");
    let tasks = tasks
        .split_whitespace()
        .nth(3)
        .and_then(|field| field.split_once('/')?.1.parse().ok());
    tasks.unwrap_or_default()
}

fn sample_machine(data_dir: &Path) -> MachineSample {
    MachineSample {
        disk_bytes: disk_bytes(data_dir),
        tasks: task_count(),
        tasks_max: read_or_empty("/proc/sys/kernel/pid_max")
            .trim()
            .parse()
            .unwrap_or(u64::MAX),
        connections: conntrack_usage().0,
        connections_max: conntrack_usage().1,
    }
}

/// Returns the number of conntrack entries and their limit; 0 and `u64::MAX` without conntrack.
pub(crate) fn conntrack_usage() -> (u64, u64) {
    let figure = |name: &str| {
        read_or_empty(&format!("/proc/sys/net/netfilter/nf_conntrack_{name}"))
            .trim()
            .parse()
            .ok()
    };
    (
        figure("count").unwrap_or_default(),
        figure("max").unwrap_or(u64::MAX),
    )
}

/// Returns the bytes of memory that are in use and not easily reclaimed.
pub(crate) fn memory_used() -> u64 {
    let [all, available] = ["MemTotal", "MemAvailable"].map(|row| meminfo(row).unwrap_or_default());
    all.saturating_sub(available)
}

/// Returns the CPU time used since boot, in microseconds.
pub(crate) fn cpu_us() -> u64 {
    busy_us(&read_or_empty("/proc/stat"))
}

/// proc_stat(5): `cpu USER NICE SYSTEM IDLE IOWAIT IRQ SOFTIRQ STEAL`, in hundredths of a second. The first two include guest time.
fn busy_us(stat: &str) -> u64 {
    let fields = stat.lines().next().unwrap_or_default().split_whitespace();
    let times: Vec<u64> = fields
        .skip(1)
        .take(8)
        .filter_map(|field| field.parse().ok())
        .collect();
    let idle: u64 = times.iter().skip(3).take(2).sum();
    let all: u64 = times.iter().sum();
    all.saturating_sub(idle).saturating_mul(10_000)
}

/// A row of /proc/meminfo, in bytes.
pub(crate) fn meminfo(row: &str) -> Option<u64> {
    meminfo_row(&read_or_empty("/proc/meminfo"), row)
}

fn meminfo_row(text: &str, row: &str) -> Option<u64> {
    let rest = text
        .lines()
        .find_map(|line| line.strip_prefix(row)?.strip_prefix(':'))?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Reads a small system file. The result is empty if the file cannot be read.
fn read_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the system information, which does not change while the machine runs.
pub(crate) fn system_info(layout: &runtime::cgroup::Layout, idmapped_mounts: bool) -> NodeSystemInfo {
    let line = |path: &str| read_or_empty(path).trim().to_owned();
    let cgroup_mode = match layout {
        runtime::cgroup::Layout::V2 { .. } => "v2",
        runtime::cgroup::Layout::V1 { unified: Some(_), .. } => "hybrid",
        runtime::cgroup::Layout::V1 { unified: None, .. } => "v1",
    };
    let selinux = match &*line("/sys/fs/selinux/enforce") {
        "1" => "Enforcing",
        "0" => "Permissive",
        _ => "Disabled",
    };
    NodeSystemInfo {
        schema_level: proto::SCHEMA_LEVEL,
        machine_id: line("/etc/machine-id"),
        boot_id: line("/proc/sys/kernel/random/boot_id"),
        kernel_version: line("/proc/sys/kernel/osrelease"),
        os_image: os_image(&read_or_empty("/etc/os-release")),
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        operating_system: "linux".to_owned(),
        architecture: base::ARCHITECTURE.to_owned(),
        cgroup_mode: cgroup_mode.to_owned(),
        selinux: selinux.to_owned(),
        idmapped_mounts,
        // The controller fills in the certificate's issuer and expiry from the TLS handshake.
        certificate_issuer: String::new(),
        certificate_expires: None,
        wireguard: encryption::has_wireguard(),
        wireguard_keys: Vec::new(), // the session adds them
        pod_traffic: String::new(),
    }
}

/// PRETTY_NAME of os-release(5).
fn os_image(text: &str) -> String {
    let value = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    value.unwrap_or("Linux").trim_matches(['"', '\'']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: MachineSample = MachineSample {
        disk_bytes: 1000,
        tasks: 100,
        tasks_max: 32_768,
        connections: 100,
        connections_max: 65_536,
    };

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    fn status<'a>(conditions: &'a [Condition], kind: &str) -> &'a Condition {
        conditions
            .iter()
            .find(|condition| condition.r#type == kind)
            .unwrap()
    }

    #[test]
    fn busy_time_excludes_idle_and_iowait() {
        let stat = "cpu  10 1 5 1000 50 2 3 4 7 0\ncpu0 10 1 5 1000 50 2 3 4 7 0\n";
        assert_eq!(busy_us(stat), 250_000);
        assert_eq!(busy_us(""), 0);
    }

    #[test]
    fn pressure_sets_conditions_and_keeps_transition_times() {
        let none = Pressure::default();
        let calm = build_conditions(&[], &IDLE, &none, at(1));
        assert!(calm.iter().all(|condition| condition.status == "False"));
        let full = Pressure {
            disk: Some("full".to_owned()),
            memory: None,
        };
        let first = build_conditions(&calm, &IDLE, &full, at(2));
        assert_eq!(status(&first, "DiskPressure").status, "True");
        assert_eq!(status(&first, "MemoryPressure").last_transition_time, Some(at(1)));
        let second = build_conditions(&first, &IDLE, &full, at(3));
        assert_eq!(second, first);
        let forks = MachineSample {
            tasks: 32_000,
            ..IDLE
        };
        assert_eq!(
            status(&build_conditions(&[], &forks, &none, at(1)), "PIDPressure").status,
            "True"
        );
        let busy = MachineSample {
            connections: 60_000,
            ..IDLE
        };
        assert_eq!(
            status(&build_conditions(&[], &busy, &none, at(1)), "ConnectionPressure").status,
            "True"
        );
        let small = Pressure {
            memory: Some("little".to_owned()),
            disk: None,
        };
        assert_eq!(
            status(&build_conditions(&[], &IDLE, &small, at(1)), "MemoryPressure").status,
            "True"
        );
    }

    #[test]
    fn image_list_changes_at_most_every_30_seconds() {
        let (mut images, begin) = (ReportedImages::default(), Instant::now());
        let mut told = |seconds, there: Option<usize>| {
            let there = there.map(|count| vec![ContainerImage::default(); count]);
            images
                .refresh(begin + Duration::from_secs(seconds), || there)
                .len()
        };
        assert_eq!([told(0, Some(0)), told(1, Some(1))], [0, 1]);
        assert_eq!(
            [told(11, Some(2)), told(30, Some(3)), told(31, Some(4))],
            [1, 1, 4]
        );
        assert_eq!([told(70, None), told(71, Some(4)), told(72, Some(0))], [4, 4, 0]);
    }

    #[test]
    fn meminfo_and_os_release_are_parsed() {
        let text = "MemTotal:       16384 kB\nMemAvailable:    1024 kB\n";
        assert_eq!(meminfo_row(text, "MemTotal"), Some(16 << 20));
        assert_eq!(meminfo_row(text, "Mem"), None);
        assert_eq!(os_image("ID=x\nPRETTY_NAME=\"Debian 12\"\n"), "Debian 12");
        assert_eq!(os_image(""), "Linux");
    }
}

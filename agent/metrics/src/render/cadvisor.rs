//! `/metrics/cadvisor`, with the series of cAdvisor (cadvisor, metrics/prometheus.go) and the labels that the kubelet gives them
//! (Kubernetes, pkg/kubelet/server/server.go, `containerPrometheusLabelsFunc`).
//!
//! Queries distinguish three levels by their labels: the machine has no `pod`, a pod has no `image`, and a container has both.

use super::exposition::{Exposition, Labels, seconds};
use crate::cgroup::{CgroupStats, DeviceIo};
use crate::interfaces::Interface;
use crate::stats::{FileSystem, NodeStats, POD_INTERFACE, PodStats};

/// The `image` label of a pod's network series. In Kubernetes they belong to the pause container, and many queries require an image.
const SANDBOX_IMAGE: &str = "pause";

/// The name and help of a metric family, and its value for one object.
type Family<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

/// The families that the machine has too.
#[rustfmt::skip]
const USAGE: &[Family<CgroupStats>] = &[
    ("container_memory_cache", "Bytes of page cache.", |it| Some(it.cache as f64)),
    ("container_memory_rss", "Bytes of anonymous memory.", |it| Some(it.rss as f64)),
    ("container_memory_usage_bytes", "Memory in use, including the page cache.", |it| Some(it.counters.memory as f64)),
    ("container_memory_working_set_bytes", "Memory in use, without inactive file pages.", |it| Some(it.counters.working_set as f64)),
];

#[rustfmt::skip]
const DETAILS: &[Family<CgroupStats>] = &[
    ("container_cpu_user_seconds_total", "CPU time in user mode.", |it| Some(seconds(it.user_ns))),
    ("container_cpu_system_seconds_total", "CPU time in kernel mode.", |it| Some(seconds(it.system_ns))),
    ("container_cpu_cfs_periods_total", "Scheduling periods under a CPU limit.", |it| if_limited(it, it.counters.periods as f64)),
    ("container_cpu_cfs_throttled_periods_total", "Periods that reached the CPU limit.", |it| if_limited(it, it.counters.throttled_periods as f64)),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent waiting at the CPU limit.", |it| if_limited(it, seconds(it.throttled_ns))),
    ("container_memory_failcnt", "Times that the memory limit was reached.", |it| Some(it.memory_limit_hits as f64)),
    ("container_memory_mapped_file", "Bytes of mapped files.", |it| Some(it.mapped_file as f64)),
    ("container_memory_max_usage_bytes", "Peak memory usage.", |it| Some(it.memory_peak? as f64)),
    ("container_memory_swap", "Bytes of swap in use.", |it| Some(it.swap as f64)),
    ("container_oom_events_total", "Processes killed for lack of memory.", |it| Some(it.oom_kills as f64)),
    ("container_processes", "Processes.", |it| Some(it.processes as f64)),
    ("container_threads", "Threads.", |it| Some(it.counters.threads as f64)),
    ("container_threads_max", "The limit on threads, or 0.", |it| Some(it.limits.threads.unwrap_or(0) as f64)),
    ("container_spec_cpu_period", "The scheduling period in microseconds.", |it| Some(it.limits.cpu_period_us? as f64)),
    ("container_spec_cpu_quota", "The CPU limit in microseconds per period.", |it| Some(it.limits.cpu_quota_us? as f64)),
    ("container_spec_cpu_shares", "The CPU weight in shares.", |it| Some(it.limits.cpu_shares? as f64)),
    ("container_spec_memory_limit_bytes", "The memory limit, or 0.", |it| Some(it.limits.memory.unwrap_or(0) as f64)),
];

#[rustfmt::skip]
const IO: &[Family<DeviceIo>] = &[
    ("container_fs_reads_bytes_total", "Bytes read from a block device.", |it| Some(it.read_bytes as f64)),
    ("container_fs_reads_total", "Reads from a block device.", |it| Some(it.reads as f64)),
    ("container_fs_writes_bytes_total", "Bytes written to a block device.", |it| Some(it.written_bytes as f64)),
    ("container_fs_writes_total", "Writes to a block device.", |it| Some(it.writes as f64)),
];

#[rustfmt::skip]
const FILE_SYSTEM: &[Family<FileSystem>] = &[
    ("container_fs_usage_bytes", "Bytes in the writable layer, or in the node's file system.", |it| Some(it.used as f64)),
    ("container_fs_limit_bytes", "The size of the file system.", |it| Some(it.capacity as f64)),
];

#[rustfmt::skip]
const NETWORK: &[Family<Interface>] = &[
    ("container_network_receive_bytes_total", "Bytes received.", |it| Some(it.received.bytes as f64)),
    ("container_network_receive_packets_total", "Packets received.", |it| Some(it.received.packets as f64)),
    ("container_network_receive_packets_dropped_total", "Incoming packets dropped.", |it| Some(it.received.dropped as f64)),
    ("container_network_receive_errors_total", "Errors in receiving.", |it| Some(it.received.errors as f64)),
    ("container_network_transmit_bytes_total", "Bytes transmitted.", |it| Some(it.transmitted.bytes as f64)),
    ("container_network_transmit_packets_total", "Packets transmitted.", |it| Some(it.transmitted.packets as f64)),
    ("container_network_transmit_packets_dropped_total", "Outgoing packets dropped.", |it| Some(it.transmitted.dropped as f64)),
    ("container_network_transmit_errors_total", "Errors in transmitting.", |it| Some(it.transmitted.errors as f64)),
];

/// The machine, a pod or a container.
struct Group<'a> {
    labels: Labels,
    start_time: i64,
    stats: &'a CgroupStats,
    file_system: Option<&'a FileSystem>,
}

pub(super) fn render(node: &NodeStats) -> String {
    let machine = Group {
        labels: labels(None, "/", "", "", ""),
        start_time: node.machine.boot_time,
        stats: &node.usage,
        file_system: node.file_system.as_ref(),
    };
    let groups = Vec::from_iter([machine].into_iter().chain(node.pods.iter().flat_map(pod_groups)));
    let (machine, cgroups) = (&groups[0], &groups[1..]);
    let with_device = |group: &Group<'_>, number: &String| {
        let path = node.machine.devices.get(number);
        group.labels.with("device", path.unwrap_or(number))
    };

    let mut out = Exposition::default();
    write_machine(&mut out, node);
    write_times(&mut out, &groups, node.time_ms);
    let all = Vec::from_iter(groups.iter().map(|group| (group.labels.clone(), group.stats)));
    write(&mut out, USAGE, &all);
    write(&mut out, DETAILS, &all[1..]);
    write_page_faults(&mut out, cgroups);
    let io = cgroups.iter().flat_map(|group| {
        let devices = group.stats.io.iter();
        devices.map(|(number, io)| (with_device(group, number), io))
    });
    write(&mut out, IO, &Vec::from_iter(io));
    let file_systems = groups.iter().filter_map(|group| {
        let usage = group.file_system?;
        Some((with_device(group, &usage.device), usage))
    });
    write(&mut out, FILE_SYSTEM, &Vec::from_iter(file_systems));
    write(&mut out, NETWORK, &interfaces(node, &machine.labels));
    out.finish()
}

fn labels(pod: Option<&PodStats>, id: &str, container: &str, image: &str, name: &str) -> Labels {
    Labels::new(&[
        ("container", container),
        ("id", id),
        ("image", image),
        ("name", name),
        ("namespace", pod.map_or("", |pod| &pod.namespace)),
        ("pod", pod.map_or("", |pod| &pod.name)),
    ])
}

fn pod_groups(pod: &PodStats) -> impl Iterator<Item = Group<'_>> {
    let own = pod.cgroup.as_ref().map(|stats| Group {
        labels: labels(Some(pod), &pod.cgroup_path, "", "", ""),
        start_time: pod.start_time,
        stats,
        file_system: None,
    });
    let containers = pod.containers.iter().filter_map(move |container| {
        let id = format!("{}/{}", pod.cgroup_path, container.run);
        // As in Kubernetes, the name is the status' `containerID` without its scheme.
        let name = format!("{}/{}", pod.uid, container.run);
        Some(Group {
            labels: labels(Some(pod), &id, &container.name, &container.image, &name),
            start_time: container.start_time,
            stats: container.cgroup.as_ref()?,
            file_system: container.root.as_ref(),
        })
    });
    own.into_iter().chain(containers)
}

fn interfaces<'a>(node: &'a NodeStats, machine: &Labels) -> Vec<(Labels, &'a Interface)> {
    let own = node.interfaces.iter();
    let own = own.map(|(name, interface)| (machine.with("interface", name), interface));
    let pods = node.pods.iter().filter_map(|pod| {
        let sandbox = labels(Some(pod), &pod.cgroup_path, "", SANDBOX_IMAGE, &pod.uid);
        Some((sandbox.with("interface", POD_INTERFACE), pod.network.as_ref()?))
    });
    own.chain(pods).collect()
}

fn write<T>(out: &mut Exposition, families: &[Family<T>], objects: &[(Labels, &T)]) {
    for (name, help, value) in families {
        out.family(name, help);
        for (labels, object) in objects {
            if let Some(value) = value(object) {
                out.sample(labels, value);
            }
        }
    }
}

fn write_machine(out: &mut Exposition, node: &NodeStats) {
    let machine = &node.machine;
    let ids = Labels::new(&[("boot_id", &machine.boot_id), ("machine_id", &machine.id)]);
    out.family("machine_cpu_cores", "Logical CPUs.")
        .sample(&ids, machine.cpus as f64);
    out.family("machine_memory_bytes", "Installed memory.")
        .sample(&ids, machine.memory as f64);
}

fn write_times(out: &mut Exposition, groups: &[Group<'_>], now_ms: i64) {
    out.family("container_cpu_usage_seconds_total", "CPU time used.");
    for group in groups {
        out.sample(
            &group.labels.with("cpu", "total"),
            seconds(group.stats.counters.cpu_ns),
        );
    }
    out.family(
        "container_start_time_seconds",
        "The start time, in seconds since 1970.",
    );
    for group in groups {
        out.sample(&group.labels, group.start_time as f64);
    }
    out.family(
        "container_last_seen",
        "The time of this measurement, in seconds since 1970.",
    );
    for group in groups {
        out.sample(&group.labels, (now_ms / 1_000) as f64);
    }
}

fn write_page_faults(out: &mut Exposition, groups: &[Group<'_>]) {
    out.family("container_memory_failures_total", "Page faults.");
    for Group { labels, stats, .. } in groups {
        for (kind, count) in [
            ("pgfault", stats.page_faults),
            ("pgmajfault", stats.major_page_faults),
        ] {
            out.sample(
                &labels.with("failure_type", kind).with("scope", "container"),
                count as f64,
            );
        }
    }
}

/// As in cAdvisor, only a cgroup with a CPU limit has the CFS series.
fn if_limited(stats: &CgroupStats, value: f64) -> Option<f64> {
    stats.limits.cpu_quota_us.map(|_| value)
}

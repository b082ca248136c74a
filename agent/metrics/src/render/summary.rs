//! `/stats/summary` (Kubernetes, staging/src/k8s.io/kubelet/pkg/apis/stats/v1alpha1/types.go).

use serde_json::{Value, json};

use crate::cgroup::CgroupStats;
use crate::interfaces::Interface;
use crate::stats::{ContainerStats, FileSystem, NodeStats, POD_INTERFACE, PodStats, VolumeKind};

/// The content of a summary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    All,
    CpuAndMemory,
}

/// The values that all parts of one summary share.
struct Writer {
    time: String,
    detail: Detail,
}

pub(super) fn render(node: &NodeStats, detail: Detail) -> String {
    let writer = Writer {
        time: timestamp(node.time_ms / 1_000),
        detail,
    };
    let pods = Vec::from_iter(node.pods.iter().filter_map(|pod| writer.pod(pod)));
    let mut summary = json!({ "node": writer.node(node), "pods": pods });
    remove_nulls(&mut summary);
    summary.to_string()
}

impl Writer {
    fn node(&self, node: &NodeStats) -> Value {
        let usage = &node.usage;
        let mut value = json!({
            "nodeName": node.name,
            "startTime": timestamp(node.machine.boot_time),
            "cpu": self.cpu(usage, node.nano_cores),
            "memory": self.memory(usage, Some(node.machine.memory)),
        });
        if self.detail == Detail::All {
            let interfaces = node.interfaces.iter();
            value["network"] = self.network(interfaces.map(|(name, it)| (name.as_str(), it)).collect());
            value["fs"] = node.file_system.as_ref().map(file_system).into();
            value["rlimit"] = json!({ "time": self.time, "maxpid": node.machine.pid_max, "curproc": usage.counters.threads });
        }
        value
    }

    fn pod(&self, pod: &PodStats) -> Option<Value> {
        let stats = pod.cgroup.as_ref()?;
        let nano_cores = pod.containers.iter().map(|container| container.nano_cores).sum();
        let mut value = json!({
            "podRef": { "name": pod.name, "namespace": pod.namespace, "uid": pod.uid },
            "startTime": timestamp(pod.start_time),
            "containers": Vec::from_iter(pod.containers.iter().filter_map(|container| self.container(container))),
            "cpu": self.cpu(stats, nano_cores),
            "memory": self.cgroup_memory(stats),
        });
        if self.detail == Detail::All {
            let network = pod.network.as_ref();
            value["network"] = network.map(|it| self.network(vec![(POD_INTERFACE, it)])).into();
            value["volume"] = volumes(pod).into();
            value["ephemeral-storage"] = ephemeral_storage(pod).as_ref().map(file_system).into();
            let cgroups = pod
                .containers
                .iter()
                .filter_map(|container| container.cgroup.as_ref());
            value["process_stats"] = json!({ "process_count": cgroups.map(|it| it.processes).sum::<u64>() });
        }
        Some(value)
    }

    fn container(&self, container: &ContainerStats) -> Option<Value> {
        let stats = container.cgroup.as_ref()?;
        let mut value = json!({
            "name": container.name,
            "startTime": timestamp(container.start_time),
            "cpu": self.cpu(stats, container.nano_cores),
            "memory": self.cgroup_memory(stats),
        });
        if self.detail == Detail::All {
            value["rootfs"] = container.root.as_ref().map(file_system).into();
            value["logs"] = container.logs.as_ref().map(file_system).into();
        }
        Some(value)
    }

    fn cpu(&self, stats: &CgroupStats, nano_cores: Option<u64>) -> Value {
        json!({ "time": self.time, "usageNanoCores": nano_cores, "usageCoreNanoSeconds": stats.counters.cpu_ns })
    }

    fn memory(&self, stats: &CgroupStats, limit: Option<u64>) -> Value {
        let working_set = stats.counters.working_set;
        json!({
            "time": self.time,
            "availableBytes": limit.map(|limit| limit.saturating_sub(working_set)),
            "usageBytes": stats.counters.memory,
            "workingSetBytes": working_set,
            "rssBytes": stats.rss,
        })
    }

    fn cgroup_memory(&self, stats: &CgroupStats) -> Value {
        let mut value = self.memory(stats, stats.limits.memory);
        value["pageFaults"] = stats.page_faults.into();
        value["majorPageFaults"] = stats.major_page_faults.into();
        value
    }

    /// As in the kubelet, the counters of `eth0` are repeated at the top level.
    fn network(&self, interfaces: Vec<(&str, &Interface)>) -> Value {
        let describe = |(name, it): &(&str, &Interface)| {
            json!({
                "name": name,
                "rxBytes": it.received.bytes,
                "rxErrors": it.received.errors,
                "txBytes": it.transmitted.bytes,
                "txErrors": it.transmitted.errors,
            })
        };
        let default = interfaces.iter().find(|(name, _)| *name == POD_INTERFACE);
        let mut value = default.map_or_else(|| json!({ "name": "" }), describe);
        value["time"] = self.time.as_str().into();
        value["interfaces"] = interfaces.iter().map(describe).collect();
        value
    }
}

fn volumes(pod: &PodStats) -> Option<Value> {
    let all = pod.volumes.iter().map(|volume| {
        let mut value = file_system(&volume.usage);
        value["name"] = volume.name.as_str().into();
        if let VolumeKind::Claim(claim) = &volume.kind {
            value["pvcRef"] = json!({ "name": claim, "namespace": pod.namespace });
        }
        value
    });
    (!pod.volumes.is_empty()).then(|| all.collect())
}

/// Adds up the writable layers, logs and emptyDir volumes on disk (Kubernetes, pkg/kubelet/stats/helper.go, `calcEphemeralStorage`).
fn ephemeral_storage(pod: &PodStats) -> Option<FileSystem> {
    let containers = pod
        .containers
        .iter()
        .flat_map(|it| it.root.iter().chain(&it.logs));
    let volumes = pod
        .volumes
        .iter()
        .filter(|volume| volume.kind == VolumeKind::Disk);
    let parts = containers.chain(volumes.map(|volume| &volume.usage));
    parts.cloned().reduce(|sum, part| FileSystem {
        used: sum.used + part.used,
        inodes_used: sum.inodes_used + part.inodes_used,
        ..sum
    })
}

fn file_system(usage: &FileSystem) -> Value {
    json!({
        "time": timestamp(usage.time),
        "availableBytes": usage.available,
        "capacityBytes": usage.capacity,
        "usedBytes": usage.used,
        "inodesFree": usage.inodes_free,
        "inodes": usage.inodes,
        "inodesUsed": usage.inodes_used,
    })
}

fn timestamp(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds)
        .unwrap_or_default()
        .to_string()
}

/// Omits unknown values, as Go's `omitempty` does.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

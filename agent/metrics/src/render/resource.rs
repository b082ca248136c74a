//! `/metrics/resource`, the input of metrics-server (Kubernetes, pkg/kubelet/metrics/collectors/resource_metrics.go).

use super::exposition::{Exposition, Labels, seconds};
use crate::cgroup::Counters;
use crate::stats::NodeStats;

pub(super) fn render(node: &NodeStats) -> String {
    let (mut pods, mut containers) = (Vec::new(), Vec::new());
    // metrics-server computes rates from the timestamps.
    let mut out = Exposition::with_timestamp(node.time_ms);
    out.family(
        "container_start_time_seconds",
        "The start time, in seconds since 1970.",
    );
    for pod in &node.pods {
        let labels = Labels::new(&[("namespace", &pod.namespace), ("pod", &pod.name)]);
        for container in &pod.containers {
            if let Some(stats) = &container.cgroup {
                let labels = labels.with("container", &container.name);
                out.sample(&labels, container.start_time as f64);
                containers.push((labels, stats.counters));
            }
        }
        pods.extend(pod.cgroup.as_ref().map(|stats| (labels, stats.counters)));
    }
    let names = [
        "container_cpu_usage_seconds_total",
        "container_memory_working_set_bytes",
    ];
    write_usage(&mut out, names, &containers);
    write_usage(
        &mut out,
        ["pod_cpu_usage_seconds_total", "pod_memory_working_set_bytes"],
        &pods,
    );
    let names = ["node_cpu_usage_seconds_total", "node_memory_working_set_bytes"];
    write_usage(&mut out, names, &[(Labels::default(), node.usage.counters)]);
    out.finish()
}

fn write_usage(out: &mut Exposition, [cpu, memory]: [&'static str; 2], objects: &[(Labels, Counters)]) {
    out.family(cpu, "CPU time used.");
    for (labels, counters) in objects {
        out.sample(labels, seconds(counters.cpu_ns));
    }
    out.family(memory, "The working set.");
    for (labels, counters) in objects {
        out.sample(labels, counters.working_set as f64);
    }
}

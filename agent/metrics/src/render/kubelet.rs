//! `/metrics` (Kubernetes, pkg/kubelet/metrics) and `/metrics/probes` (pkg/kubelet/prober/prober_manager.go).

use std::collections::BTreeMap;

use super::exposition::{Exposition, Labels};
use crate::stats::{FileSystem, NodeStats, VolumeKind};

/// The name and help of a metric family, and its value for one volume.
type Family = (&'static str, &'static str, fn(&FileSystem) -> u64);

#[rustfmt::skip]
const VOLUME: &[Family] = &[
    ("kubelet_volume_stats_available_bytes", "Bytes that can still be written to the volume.", |it| it.available),
    ("kubelet_volume_stats_capacity_bytes", "The size of the volume.", |it| it.capacity),
    ("kubelet_volume_stats_used_bytes", "Bytes in the volume.", |it| it.used),
    ("kubelet_volume_stats_inodes", "Inodes of the volume's file system.", |it| it.inodes),
    ("kubelet_volume_stats_inodes_free", "Free inodes of the volume's file system.", |it| it.inodes_free),
    ("kubelet_volume_stats_inodes_used", "Inodes in the volume.", |it| it.inodes_used),
];

pub(super) fn render(node: &NodeStats) -> String {
    let mut out = Exposition::default();
    out.family("kubelet_node_name", "Always 1; the label is the node's name.")
        .sample(&Labels::new(&[("node", &node.name)]), 1.0);
    out.family("kubelet_running_pods", "Pods that have started and not finished.")
        .sample(&Labels::default(), node.pods.len() as f64);
    let containers: usize = node.pods.iter().map(|pod| pod.containers.len()).sum();
    out.family("kubelet_running_containers", "Running containers.")
        .sample(&Labels::new(&[("container_state", "running")]), containers as f64);
    write_claims(&mut out, node);
    out.family(
        "kubelet_container_log_filesystem_used_bytes",
        "Bytes in a container's log files.",
    );
    for pod in &node.pods {
        let labels = Labels::new(&[
            ("namespace", &pod.namespace),
            ("pod", &pod.name),
            ("uid", &pod.uid),
        ]);
        for container in &pod.containers {
            if let Some(logs) = &container.logs {
                out.sample(&labels.with("container", &container.name), logs.used as f64);
            }
        }
    }
    out.finish()
}

fn write_claims(out: &mut Exposition, node: &NodeStats) {
    // Several pods may mount one claim, and a series must be unique.
    let mut claims = BTreeMap::new();
    for pod in &node.pods {
        for volume in &pod.volumes {
            if let VolumeKind::Claim(claim) = &volume.kind {
                claims.insert((&pod.namespace, claim), &volume.usage);
            }
        }
    }
    for (name, help, value) in VOLUME {
        out.family(name, help);
        for ((namespace, claim), usage) in &claims {
            let labels = Labels::new(&[("namespace", namespace), ("persistentvolumeclaim", claim)]);
            out.sample(&labels, value(usage) as f64);
        }
    }
}

pub(super) fn render_probes(node: &NodeStats) -> String {
    let mut out = Exposition::default();
    out.family("prober_probe_total", "Probes of a container, by type and result.");
    for pod in &node.pods {
        for probe in &pod.probes {
            let labels = Labels::new(&[
                ("container", &probe.container),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
                ("pod_uid", &pod.uid),
                ("probe_type", probe.probe),
                ("result", probe.result),
            ]);
            out.sample(&labels, probe.count as f64);
        }
    }
    out.finish()
}

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::*;
use crate::cgroup::tests::example;
use crate::interfaces::Interface;
use crate::stats::{ContainerStats, FileSystem, PodStats, VolumeKind, VolumeStats, parse_partitions};

fn disk(used: u64) -> FileSystem {
    FileSystem {
        device: "254:0".to_owned(),
        capacity: 1_000,
        available: 900,
        used,
        ..FileSystem::default()
    }
}

fn pod(name: &str) -> PodStats {
    let volume = |name: &str, kind, usage| VolumeStats {
        name: name.to_owned(),
        kind,
        usage,
    };
    PodStats {
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        uid: format!("uid-{name}"),
        cgroup_path: format!("/bulkhead/pod-{name}"),
        cgroup: Some(example()),
        network: Some(Interface::default()),
        containers: vec![ContainerStats {
            name: "app".to_owned(),
            run: "app-2".to_owned(),
            image: "odd\"\\\n:1".to_owned(),
            start_time: 86_400,
            cgroup: Some(example()),
            nano_cores: None,
            root: Some(disk(1)),
            logs: Some(disk(2)),
        }],
        volumes: vec![
            volume("scratch", VolumeKind::Disk, disk(4)),
            volume("shm", VolumeKind::Memory, disk(8)),
            volume(
                "data",
                VolumeKind::Claim("shared".to_owned()),
                disk(16).limited_to(100),
            ),
        ],
        ..PodStats::default()
    }
}

fn node() -> NodeStats {
    let mut node = NodeStats {
        name: "n1".to_owned(),
        time_ms: 1_700_000_000_123,
        pods: vec![pod("a"), pod("b")],
        ..NodeStats::default()
    };
    node.machine.devices = parse_partitions("major minor  #blocks  name\n\n 254        0   1024 vda\n");
    node
}

fn assert_has_line(endpoint: Endpoint, line: &str) {
    let text = endpoint.render(&node());
    assert!(
        text.lines().any(|found| found == line),
        "{line} is missing from:\n{text}"
    );
}

#[test]
fn only_metrics_paths_are_served() {
    assert_eq!(
        Endpoint::parse("/metrics/cadvisor/?x=1"),
        Some(Endpoint::Cadvisor)
    );
    assert_eq!(
        Endpoint::parse("/stats/summary").map(Endpoint::subresource),
        Some("stats")
    );
    for path in [
        "/",
        "/pods",
        "/logs/",
        "/exec/a/b/c",
        "/metrics/../pods",
        "/metrics/cadvisor/x",
    ] {
        assert_eq!(Endpoint::parse(path), None, "{path}");
    }
}

#[test]
fn series_are_unique_even_if_pods_share_a_claim() {
    for endpoint in [Endpoint::Kubelet, Endpoint::Cadvisor, Endpoint::Resource] {
        let text = endpoint.render(&node());
        let mut seen = BTreeSet::new();
        for line in text.lines() {
            let series = line.rsplit_once("} ").map_or(line, |(series, _)| series);
            assert!(seen.insert(series), "{series} is repeated");
        }
    }
    let available =
        r#"kubelet_volume_stats_available_bytes{namespace="shop",persistentvolumeclaim="shared"} 84"#;
    assert_has_line(Endpoint::Kubelet, available);
}

#[test]
fn labels_distinguish_containers_from_pods_and_are_escaped() {
    let container = r#"container="app",id="/bulkhead/pod-a/app-2",image="odd\"\\\n:1",name="uid-a/app-2",namespace="shop",pod="a""#;
    let pod = r#"container="",id="/bulkhead/pod-a",image="",name="",namespace="shop",pod="a""#;
    for line in [
        format!("container_cpu_usage_seconds_total{{{container},cpu=\"total\"}} 1.5"),
        format!("container_fs_writes_bytes_total{{{container},device=\"/dev/vda\"}} 8192"),
        format!("container_memory_working_set_bytes{{{pod}}} 6000"),
    ] {
        assert_has_line(Endpoint::Cadvisor, &line);
    }
}

#[test]
fn resource_metrics_have_timestamps() {
    assert_has_line(Endpoint::Resource, "node_cpu_usage_seconds_total 0 1700000000123");
}

#[test]
fn summary_omits_unknown_values_and_counts_only_ephemeral_storage_as_such() {
    let summary: Value = serde_json::from_str(&Endpoint::Summary.render(&node())).unwrap();
    let pod = &summary["pods"][0];
    assert_eq!(pod["ephemeral-storage"]["usedBytes"], 1 + 2 + 4);
    assert_eq!(
        pod["volume"][2]["pvcRef"],
        json!({ "name": "shared", "namespace": "shop" })
    );
    let container = &pod["containers"][0];
    assert_eq!(container["startTime"], "1970-01-02T00:00:00Z");
    assert_eq!(
        container["cpu"],
        json!({ "time": "2023-11-14T22:13:20Z", "usageCoreNanoSeconds": 1_500_000_000 })
    );
    assert_eq!(container["memory"]["availableBytes"], 65_536 - 6_000);

    let short = Endpoint::parse("/stats/summary?only_cpu_and_memory=true")
        .unwrap()
        .render(&node());
    assert!(short.contains("workingSetBytes") && !short.contains("usedBytes"));
}

//! A development cluster starts, keeps its identity when it is started again, and is removed completely.

use std::collections::BTreeSet;

use tests::leaks::HostResources;
use tests::{Cluster, can_run, patient_seconds, timeout_flag};

#[test]
fn dev_down_removes_all_host_resources() {
    if !can_run("dev_down_removes_all_host_resources", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply_example("web.yaml");
    cluster.ctl_ok(&["rollout", "status", "deployment/web", &timeout_flag(60)]);
    let name = cluster.name.clone();
    let during = cluster.host_resources();
    for kind in ["process", "mount", "cgroup", "interface", "directory"] {
        let seen = during.0.iter().any(|trace| trace.starts_with(kind));
        assert!(
            seen,
            "the search finds no {kind} of a running cluster, so it proves nothing"
        );
    }
    cluster.ctl_ok(&["dev", "down", "--name", &name]);
    let left: BTreeSet<String> = HostResources::scan(&name)
        .0
        .difference(&cluster.initial_host_resources().0)
        .cloned()
        .collect();
    assert!(left.is_empty(), "left behind: {left:#?}");
}

#[test]
fn dev_up_is_idempotent() {
    if !can_run("dev_up_is_idempotent", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let ids = |cluster: &Cluster| -> Vec<i32> {
        let processes = cluster.processes();
        processes.into_iter().map(|process| process.pid).collect()
    };
    let before = ids(&cluster);
    cluster.bring_up();
    assert_eq!(ids(&cluster), before);
    assert_second_cluster_is_independent(&cluster);
    assert_eq!(ids(&cluster), before);
}

fn assert_second_cluster_is_independent(cluster: &Cluster) {
    let name = format!("{}b", cluster.name);
    let binaries = tests::machine::binaries().display().to_string();
    let up = [
        "dev",
        "up",
        "--name",
        &name,
        "--bin-dir",
        &binaries,
        "--timeout",
        &patient_seconds(120),
    ];
    let refused = cluster.ctl(&up);
    assert!(refused.stderr.contains("--subnet"), "{}", refused.stderr);
    cluster.ctl_ok(&[&up[..], &["--subnet", "10.90.0.0"]].concat());
    let range = |context: &str| {
        let node = cluster.ctl_ok(&["--context", context, "get", "node/node-1", "-o", "json"]);
        let node: serde_json::Value = serde_json::from_str(&node).expect("JSON");
        node["spec"]["podCIDR"].as_str().expect("a range").to_owned()
    };
    assert_ne!(range(&cluster.name), range(&name));
    cluster.ctl_ok(&["dev", "down", "--name", &name]);
    let left = HostResources::scan(&name).0;
    let own = |trace: &String| trace.contains(&name);
    assert!(!left.iter().any(own), "left behind: {left:#?}");
    // The cluster's context is the current one again.
    cluster.ctl_ok(&["get", "nodes"]);
}

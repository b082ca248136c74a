//! Three controllers and three nodes: pods run on all nodes, and each pod reaches every other.

use std::collections::BTreeSet;
use std::time::Duration;

use tests::cluster::string_at;
use tests::{Cluster, can_run};

#[test]
fn pods_reach_each_other_across_nodes() {
    if !can_run("pods_reach_each_other_across_nodes", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(3, 3);
    cluster.apply_example("web.yaml");
    let mut pods = cluster.wait_all_ready("app=web", 6, Duration::from_secs(60));
    pods.push(cluster.wait_ready("single"));
    let nodes: BTreeSet<String> = pods.iter().map(|pod| string_at(pod, "/spec/nodeName")).collect();
    assert_eq!(nodes.len(), 3, "pods are on {nodes:?}");
    let addresses: Vec<String> = pods.iter().map(|pod| string_at(pod, "/status/podIP")).collect();
    let different: BTreeSet<&String> = addresses.iter().collect();
    assert_eq!(different.len(), pods.len(), "addresses {addresses:?}");
    for pod in &pods {
        let name = string_at(pod, "/metadata/name");
        // One script fetches all addresses, so that seven pods need only seven calls.
        let script = addresses
            .iter()
            .map(|address| format!("timeout 5 wget -q -O - http://{address}/"))
            .collect::<Vec<_>>()
            .join(" && ");
        let pages = cluster.ctl_ok(&["exec", &name, "--", "sh", "-c", &script]);
        let pages: Vec<&str> = pages.lines().collect();
        let expected: Vec<String> = pods
            .iter()
            .map(|pod| format!("Hello from {}", string_at(pod, "/metadata/name")))
            .collect();
        assert_eq!(pages, expected, "as {name} sees them");
    }
    let table = cluster.ctl_ok(&["get", "pods", "-o", "wide"]);
    let heading: Vec<&str> = table
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    for column in ["NAME", "READY", "STATUS", "RESTARTS", "AGE", "IP", "NODE"] {
        assert!(heading.contains(&column), "no column {column} in {heading:?}");
    }
    for pod in &pods {
        let name = string_at(pod, "/metadata/name");
        let row = table
            .lines()
            .find(|line| line.starts_with(&name))
            .unwrap_or_default();
        for value in [string_at(pod, "/spec/nodeName"), string_at(pod, "/status/podIP")] {
            assert!(row.contains(&value), "no {value} in {row}");
        }
    }
}

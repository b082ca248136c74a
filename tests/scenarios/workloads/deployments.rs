//! Scaling and draining a Deployment on two nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use tests::cluster::{is_ready, string_at};
use tests::{Cluster, can_run, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

pub(crate) fn manifest(greeting: &str) -> String {
    let path = tests::machine::root().join("deploy/examples/hello.yaml");
    let text = std::fs::read_to_string(path).expect("the example");
    text.replace("Hello from", greeting)
}

#[test]
fn scale_goes_up_and_down() {
    if !can_run("scale_goes_up_and_down", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(&manifest("Hello from"));
    cluster.wait_all_ready("app=hello", 2, MINUTE);
    cluster.ctl_ok(&["scale", "deployment/hello", "--replicas", "6"]);
    let pods = cluster.wait_all_ready("app=hello", 6, MINUTE);
    let nodes: BTreeSet<String> = pods.iter().map(|pod| string_at(pod, "/spec/nodeName")).collect();
    assert_eq!(nodes.len(), 2);
    cluster.ctl_ok(&["scale", "deployment/hello", "--replicas", "0"]);
    wait_for("no pods", MINUTE, || {
        cluster.list("pods", "app=hello").is_empty().then_some(())
    });
    cluster.ctl_ok(&["scale", "deployment/hello", "--replicas", "1"]);
    cluster.wait_all_ready("app=hello", 1, MINUTE);
}

#[test]
fn drain_respects_pod_disruption_budgets() {
    if !can_run("drain_respects_pod_disruption_budgets", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(&manifest("Hello from"));
    cluster.ctl_ok(&["scale", "deployment/hello", "--replicas", "4"]);
    cluster.wait_all_ready("app=hello", 4, MINUTE);
    let budget = ["create", "pdb", "hello", "--selector", "app=hello"];
    cluster.ctl_ok(&[&budget[..], &["--min-available", "4"]].concat());
    let refused = cluster.ctl(&["drain", "node-1"]);
    assert_eq!(refused.code, 1, "{}{}", refused.stdout, refused.stderr);
    assert!(
        refused.stderr.contains("poddisruptionbudget/hello") && refused.stderr.contains("minAvailable: 4"),
        "{}",
        refused.stderr
    );
    assert_eq!(
        cluster.list("pods", "app=hello").len(),
        4,
        "no pod may be evicted"
    );
    cluster.ctl_ok(&["delete", "pdb/hello"]);
    cluster.ctl_ok(&[&budget[..], &["--max-unavailable", "1"]].concat());
    let drained = cluster.ctl(&["drain", "node-1"]);
    assert_eq!(drained.code, 0, "{}{}", drained.stdout, drained.stderr);
    assert!(
        drained.stderr.contains("maxUnavailable: 1"),
        "the second pod waited for another to be ready: {}",
        drained.stderr
    );
    wait_for("all pods on the other node", MINUTE, || {
        let pods = cluster.list("pods", "app=hello");
        let moved = pods.len() == 4
            && pods
                .iter()
                .all(|pod| is_ready(pod) && string_at(pod, "/spec/nodeName") == "node-2");
        moved.then_some(())
    });
    cluster.ctl_ok(&["uncordon", "node-1"]);
}

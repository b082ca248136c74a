//! Rolling updates, rollbacks and scaling of a Deployment.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{is_ready, string_at};
use tests::{Cluster, can_run, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

fn manifest(greeting: &str) -> String {
    let path = tests::machine::root().join("deploy/examples/hello.yaml");
    let text = std::fs::read_to_string(path).expect("the example");
    text.replace("Hello from", greeting)
}

fn template_hashes(pods: &[Value]) -> BTreeSet<String> {
    pods.iter()
        .map(|pod| string_at(pod, "/metadata/labels/pod-template-hash"))
        .collect()
}

#[test]
fn rollout_replaces_pods_and_undo_restores_the_old_revision() {
    if !can_run(
        "rollout_replaces_pods_and_undo_restores_the_old_revision",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&manifest("One"));
    let first = template_hashes(&cluster.wait_all_ready("app=hello", 2, MINUTE));
    cluster.apply(&manifest("Two"));
    cluster.ctl_ok(&["rollout", "status", "deployment/hello", "--timeout", "60s"]);
    let second = template_hashes(&cluster.wait_all_ready("app=hello", 2, MINUTE));
    assert!(first.is_disjoint(&second), "{first:?} {second:?}");
    // Given a workload instead of a pod, `ctl exec` selects one of the workload's pods.
    let name = cluster.ctl_ok(&["exec", "deploy/hello", "--", "hostname"]);
    let pods = cluster.list("pods", "app=hello");
    assert!(
        pods.iter()
            .any(|pod| string_at(pod, "/metadata/name") == name.trim()),
        "{name}"
    );
    cluster.ctl_ok(&["logs", "deployment/hello"]);
    let history = cluster.ctl_ok(&["rollout", "history", "deployment/hello"]);
    assert!(history.contains('1') && history.contains('2'), "{history}");
    cluster.ctl_ok(&["rollout", "undo", "deployment/hello"]);
    wait_for("the first revision again", MINUTE, || {
        let pods = cluster.list("pods", "app=hello");
        let back = pods.len() == 2 && pods.iter().all(is_ready) && template_hashes(&pods) == first;
        back.then_some(())
    });
}

#[test]
fn a_rollout_that_cannot_start_leaves_the_old_pods_serving() {
    if !can_run(
        "a_rollout_that_cannot_start_leaves_the_old_pods_serving",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&manifest("One"));
    cluster.wait_all_ready("app=hello", 2, MINUTE);
    cluster.apply(&manifest("One").replace("hello:1", "127.0.0.1:1/absent:1"));
    wait_for("a pod of the broken revision", MINUTE, || {
        (cluster.list("pods", "app=hello").len() > 2).then_some(())
    });
    let serving = cluster
        .list("pods", "app=hello")
        .iter()
        .filter(|pod| is_ready(pod))
        .count();
    // A maxUnavailable of 25 % of two replicas rounds down to zero.
    assert_eq!(serving, 2);
    let status = cluster.ctl(&["rollout", "status", "deployment/hello", "--timeout", "2s"]);
    assert_eq!(status.code, 4, "{}{}", status.stdout, status.stderr);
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

#[test]
fn unschedulable_pod_reports_the_reason() {
    if !can_run("unschedulable_pod_reports_the_reason", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: huge\nspec:\n  containers:\n    - name: main\n      \
         image: hello:1\n      resources:\n        requests: {memory: 900Ti}\n",
    );
    wait_for("the reason", MINUTE, || {
        let why = cluster.ctl(&["why", "pod/huge"]);
        let output = format!("{}{}", why.stdout, why.stderr);
        output.contains("memory").then_some(())
    });
    assert_eq!(string_at(&cluster.get("pod/huge"), "/status/phase"), "Pending");
}

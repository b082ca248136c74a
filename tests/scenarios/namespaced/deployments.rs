//! Rolling updates and rollbacks of a Deployment, and pods that cannot be scheduled.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{is_ready, string_at};
use tests::{Cluster, can_run, timeout_flag, wait_for};

use crate::workloads::deployments::manifest;

const MINUTE: Duration = Duration::from_secs(60);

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
    let cluster = Cluster::shared();
    cluster.apply(&manifest("One"));
    let first = template_hashes(&cluster.wait_all_ready("app=hello", 2, MINUTE));
    cluster.apply(&manifest("Two"));
    cluster.ctl_ok(&["rollout", "status", "deployment/hello", &timeout_flag(60)]);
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
    let cluster = Cluster::shared();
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
fn unschedulable_pod_reports_the_reason() {
    if !can_run("unschedulable_pod_reports_the_reason", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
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

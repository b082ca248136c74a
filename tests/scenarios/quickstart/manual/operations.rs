//! Runs the guides to troubleshooting, maintenance, upgrades and monitoring.

use tests::{Cluster, Release, can_run};

use super::run_page;

/// The workload that the maintenance guide evicts.
const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: 'hello:1', command: [sleep, '600']}]
";

#[track_caller]
fn assert_contains(output: &str, phrases: &[&str]) {
    for phrase in phrases {
        assert!(output.contains(phrase), "no `{phrase}` in\n{output}");
    }
}

#[test]
fn troubleshooting_guide_explains_and_repairs_a_pod() {
    if !can_run("troubleshooting_guide_explains_and_repairs_a_pod", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let output = run_page(&cluster, "docs/guides/troubleshooting.md", &[]);
    assert_contains(
        &output,
        &[
            "configmap \"settings\" not found",
            "-> create the ConfigMap",
            "<h1>Hello from Bulkhead</h1>",
        ],
    );
}

#[test]
fn maintenance_guide_drains_a_node() {
    if !can_run("maintenance_guide_drains_a_node", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    // The pod must start on the node that the guide drains.
    cluster.ctl_ok(&["cordon", "node-1"]);
    cluster.apply(DEPLOYMENT);
    cluster.ctl_ok(&["rollout", "status", "deployment/web"]);
    cluster.ctl_ok(&["uncordon", "node-1"]);

    let output = run_page(&cluster, "docs/guides/maintenance.md", &[]);
    assert_contains(
        &output,
        &[" evicted\nnode/node-2 drained", "node/node-2 uncordoned"],
    );
}

#[test]
fn upgrade_guide_checks_and_backs_up_the_cluster() {
    if !can_run("upgrade_guide_checks_and_backs_up_the_cluster", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let key = path("backup.key");
    cluster.ctl_ok(&["cluster", "backup", &path("first"), "--new-key-file", &key]);

    let output = run_page(&cluster, "docs/guides/upgrade.md", &[]);
    assert_contains(&output, &["LAG  LEVEL  HEALTH", "controller-1  leader"]);
    cluster.ctl_ok(&["cluster", "verify", &path("before-upgrade"), "--key-file", &key]);
}

#[test]
fn monitoring_guide_reads_controller_and_node_metrics() {
    let name = "monitoring_guide_reads_controller_and_node_metrics";
    if !can_run(name, &["ip", "nft"]) || !Release::New.ensure_downloaded(name) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let kubeconfig = cluster.write_file("kubeconfig", &cluster.ctl_ok(&["config", "kubeconfig"]));
    let variables = [("KUBECONFIG", kubeconfig.to_str().expect("a UTF-8 path"))];
    let output = run_page(&cluster, "docs/guides/monitoring.md", &variables);
    assert_eq!(
        output,
        "bulkhead_raft_members 1\nbulkhead_agent_session_connected 1\n"
    );
}

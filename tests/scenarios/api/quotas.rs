//! ResourceQuota and LimitRange, from the user's point of view.

use std::time::Duration;

use tests::{Cluster, can_run, wait_for};

#[test]
fn exceeded_quota_is_reported_by_apply_describe_and_why() {
    if !can_run(
        "exceeded_quota_is_reported_by_apply_describe_and_why",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    // The cluster's own ConfigMap counts towards the quota.
    wait_for("the root CA", Duration::from_secs(20), || {
        (cluster.ctl(&["get", "configmap/kube-root-ca.crt"]).code == 0).then_some(())
    });
    cluster.ctl_ok(&["create", "quota", "team", "--hard", "pods=1,configmaps=2"]);
    let map = |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n---\n");
    let both = cluster.write_file("both.yaml", &(map("a") + &map("b")));
    let refused = cluster.ctl(&["apply", "-f", &both.display().to_string()]);
    assert_eq!(refused.code, 1);
    assert!(
        refused.stderr.contains("exceeded quota: team"),
        "{}",
        refused.stderr
    );
    assert_eq!(
        cluster.list("configmaps", "").len(),
        1,
        "the rejected apply created an object"
    );
    cluster.apply(&map("a"));
    let described = cluster.ctl_ok(&["describe", "quota/team"]);
    assert!(
        described
            .lines()
            .any(|line| line.split_whitespace().eq(["configmaps", "2", "2"])),
        "{described}"
    );
    cluster.apply(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\nspec:\n  replicas: 2\n  selector: {matchLabels: {app: web}}\n  \
         template:\n    metadata: {labels: {app: web}}\n    spec: {containers: [{name: main, image: 'hello:1'}]}\n",
    );
    let why = wait_for("a reason", Duration::from_secs(20), || {
        let why = cluster.ctl(&["why", "deployment/web"]).stdout;
        why.contains("exceeded quota: team").then_some(why)
    });
    assert!(why.contains("left: pods=0"), "{why}");
}

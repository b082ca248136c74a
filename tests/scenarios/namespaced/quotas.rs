//! ResourceQuota and LimitRange, from the user's point of view.

use tests::{Cluster, can_run};

#[test]
fn exceeded_quota_is_reported_by_apply_describe_and_why() {
    if !can_run(
        "exceeded_quota_is_reported_by_apply_describe_and_why",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    // The namespace's ConfigMap with the root CA counts towards the quota.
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
    let why = cluster.wait_for_diagnosis("deployment/web", &["exceeded quota: team"]);
    assert!(why.contains("left: pods=0"), "{why}");
}

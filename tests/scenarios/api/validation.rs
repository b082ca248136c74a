//! An invalid manifest is rejected with the position of the error, and none of its objects is applied.

use tests::{Cluster, can_run};

pub(crate) const VALID_CONFIG_MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: good\n---\n";

pub(crate) fn pod_with(line: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n    - name: main\n      \
         image: hello:1\n      {line}\n"
    )
}

#[test]
fn rejected_apply_changes_nothing_and_reports_every_error() {
    if !can_run(
        "rejected_apply_changes_nothing_and_reports_every_error",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let text = format!(
        "{VALID_CONFIG_MAP}{}---\n{}",
        pod_with("imge: x"),
        pod_with("portz: []")
    );
    let path = cluster.write_file("mixed.yaml", &text);
    let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("mixed.yaml:14:7"), "{}", output.stderr);
    assert!(output.stderr.contains("mixed.yaml:24:7"), "{}", output.stderr);
    assert_ne!(
        cluster.ctl(&["get", "configmap/good"]).code,
        0,
        "the manifest was partly applied"
    );
    // An object that the server rejects also fails the other objects of the apply.
    let text = format!(
        "{VALID_CONFIG_MAP}apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: lost\n  namespace: nowhere\n"
    );
    let path = cluster.write_file("nowhere.yaml", &text);
    let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
    assert_eq!(output.code, 1);
    assert!(
        output.stderr.contains("`ctl create namespace nowhere`"),
        "{}",
        output.stderr
    );
    assert_ne!(
        cluster.ctl(&["get", "configmap/good"]).code,
        0,
        "the manifest was partly applied"
    );
}

//! An invalid manifest is rejected with the position of the error, and none of its objects is applied.

use tests::{Cluster, can_run};

const VALID_CONFIG_MAP: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: good\n---\n";

fn pod_with(line: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n    - name: main\n      \
         image: hello:1\n      {line}\n"
    )
}

#[test]
fn invalid_manifests_are_rejected_with_line_and_column() {
    if !can_run(
        "invalid_manifests_are_rejected_with_line_and_column",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let nested = format!(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {}\n",
        "[".repeat(10_000)
    );
    let bomb = "a: &a [x,x,x,x,x,x,x,x,x]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a,*a]\nc: &c [*b,*b,*b,*b,*b,*b,*b,*b,*b]\n\
                d: &d [*c,*c,*c,*c,*c,*c,*c,*c,*c]\ne: &e [*d,*d,*d,*d,*d,*d,*d,*d,*d]\n";
    let cases: Vec<(&str, String, &[&str])> =
        vec![
        ("unknown field", pod_with("imge: x"), &["bad.yaml:9:7", "spec.containers[0].imge", "image"]),
        ("wrong type", pod_with("stdin: [1]"), &["bad.yaml:9", "stdin"]),
        ("duplicate key", pod_with("image: again"), &["bad.yaml:9:7", "image"]),
        ("tab", pod_with("\tenv: []"), &["bad.yaml:9:7", "tab"]),
        (
            "bad quantity",
            pod_with("resources: {limits: {cpu: 5x}}"),
            &["bad.yaml:9", "spec.containers[0].resources.limits", "5x"],
        ),
        ("deep nesting", nested, &["bad.yaml:3", "deep"]),
        ("aliases", bomb.to_owned(), &["bad.yaml:"]),
        (
            "bad name",
            "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: Not_A_Name\n".to_owned(),
            &["bad.yaml:4", "metadata.name", "Not_A_Name"],
        ),
        (
            "not supported",
            "apiVersion: v1\nkind: FlowSchema\nmetadata:\n  name: web\n".to_owned(),
            &["bad.yaml:", "FlowSchema"],
        ),
        (
            "kubernetes' own field",
            "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  schedulingGroup: {podGroupName: mine}\n  containers: []\n"
                .to_owned(),
            &["bad.yaml:6:3", "spec.schedulingGroup", "not supported"],
        ),
    ];
    for (what, text, expected) in cases {
        let path = cluster.write_file("bad.yaml", &text);
        let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
        assert_eq!(output.code, 1, "{what}: {}{}", output.stdout, output.stderr);
        for part in expected {
            assert!(
                output.stderr.contains(part),
                "{what}: no `{part}` in\n{}",
                output.stderr
            );
        }
    }
    let path = cluster.write_file("bad.yaml", "");
    std::fs::write(&path, b"apiVersion: v1\nkind: \xff\xfe\n").expect("a file");
    let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("UTF-8"), "{}", output.stderr);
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

#[test]
fn oversized_manifest_is_rejected_without_being_read() {
    if !can_run(
        "oversized_manifest_is_rejected_without_being_read",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let path = cluster.write_file("huge.yaml", "");
    // A sparse file of 100 MiB.
    let file = std::fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .expect("a file");
    file.set_len(100 << 20).expect("a length");
    let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains("huge.yaml"), "{}", output.stderr);
}

#[test]
fn a_dry_run_changes_nothing() {
    if !can_run("a_dry_run_changes_nothing", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let path = cluster.write_file("good.yaml", VALID_CONFIG_MAP);
    let path = path.display().to_string();
    cluster.ctl_ok(&["apply", "--dry-run=server", &path]);
    assert_ne!(cluster.ctl(&["get", "configmap/good"]).code, 0);
    cluster.ctl_ok(&["apply", &path]);
    let whole = cluster.ctl_ok(&["get", "configmap/good", "-o", "yaml"]);
    let again = cluster.write_file("again.yaml", &whole);
    let answer = cluster.ctl_ok(&["apply", "-f", &again.display().to_string()]);
    assert!(answer.contains("unchanged"), "{answer}");
}

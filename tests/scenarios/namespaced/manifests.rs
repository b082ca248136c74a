//! Validation, dry runs and patches of manifests.

use tests::{Cluster, can_run};

use crate::api::apply::{get_field, web_deployment};
use crate::api::validation::{VALID_CONFIG_MAP, pod_with};

#[test]
fn invalid_manifests_are_rejected_with_line_and_column() {
    if !can_run(
        "invalid_manifests_are_rejected_with_line_and_column",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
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
            "apiVersion: v1\nkind: LeaseCandidate\nmetadata:\n  name: web\n".to_owned(),
            &["bad.yaml:", "LeaseCandidate"],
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
fn oversized_manifest_is_rejected_without_being_read() {
    if !can_run(
        "oversized_manifest_is_rejected_without_being_read",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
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
    let cluster = Cluster::shared();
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

#[test]
fn patch_changes_only_the_given_fields() {
    if !can_run("patch_changes_only_the_given_fields", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(&web_deployment("  replicas: 0\n"));
    let patch = |words: &[&str]| cluster.ctl(&[&["patch", "deployment/web"], words].concat());
    let strategic = r#"{"spec": {"template": {"spec": {"containers": [{"name": "main", "env": [{"name": "A", "value": "1"}]}]}}}}"#;
    let patched = patch(&["-p", strategic]);
    assert_eq!(
        (patched.code, patched.stdout.as_str()),
        (0, "deployment/web patched\n"),
        "{}",
        patched.stderr
    );
    let container = "/spec/template/spec/containers/0";
    assert_eq!(
        get_field(&cluster, "deployment/web", &format!("{container}/image")),
        "hello:1"
    );
    assert_eq!(
        get_field(&cluster, "deployment/web", &format!("{container}/env/0/name")),
        "A"
    );
    assert!(patch(&["-p", strategic]).stdout.contains("no change"));
    let steps =
        r#"[{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "hello:2"}]"#;
    assert!(
        patch(&["--type", "json", "-p", steps, "--dry-run", "server"])
            .stdout
            .contains("dry run")
    );
    assert_eq!(
        get_field(&cluster, "deployment/web", &format!("{container}/image")),
        "hello:1"
    );
    let file = cluster.write_file(
        "patch.yaml",
        "metadata:\n  labels: {team: red}\nspec: {minReadySeconds: 2}\n",
    );
    cluster.ctl_ok(&[
        "patch",
        "deployment",
        "web",
        "--type",
        "merge",
        "--patch-file",
        &file.display().to_string(),
    ]);
    assert_eq!(
        get_field(&cluster, "deployment/web", "/metadata/labels/team"),
        "red"
    );
    assert_eq!(get_field(&cluster, "deployment/web", "/spec/minReadySeconds"), 2);
    for (patch_text, words) in [
        (r#"{"spec": {"replica": 1}}"#, "did you mean `replicas`"),
        (
            r#"{"metadata": {"name": "other"}}"#,
            "the kind, namespace and name of",
        ),
        (r#"{"status": {"replicas": 1}}"#, "only the cluster writes it"),
        ("[1", "neither JSON nor YAML"),
    ] {
        let refused = patch(&["-p", patch_text]);
        assert_ne!(refused.code, 0, "{patch_text}");
        assert!(refused.stderr.contains(words), "{patch_text}: {}", refused.stderr);
    }
    let history = cluster.ctl_ok(&["history", "deployment/web"]);
    assert!(history.contains("patch"), "{history}");
}

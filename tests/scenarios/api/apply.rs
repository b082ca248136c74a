//! Several writers of one object: the fields that an apply preserves, its diff, and the recorded author of each change.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::{Cluster, can_run, kernel, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

pub(crate) fn web_deployment(further: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n{further}  \
         selector: {{matchLabels: {{app: web}}}}\n  template:\n    metadata: {{labels: {{app: web}}}}\n    \
         spec: {{containers: [{{name: main, image: 'hello:1'}}]}}\n"
    )
}

fn config_map(name: &str, value: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{key: {value}}}\n---\n")
}

/// Returns a field of an object; null if it is absent.
pub(crate) fn get_field(cluster: &Cluster, object: &str, path: &str) -> Value {
    let json = cluster.ctl_ok(&["get", object, "-o", "json"]);
    let json: Value = serde_json::from_str(&json).expect("JSON");
    json.pointer(path).cloned().unwrap_or_default()
}

#[test]
fn apply_preserves_fields_of_other_commands_and_history_lists_each() {
    if !can_run(
        "apply_preserves_fields_of_other_commands_and_history_lists_each",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.apply(&web_deployment("  minReadySeconds: 1\n"));
    cluster.ctl_ok(&["scale", "deployment/web", "--replicas", "3"]);
    assert!(
        cluster
            .ctl_ok(&["label", "deployment/web", "team=red"])
            .contains("deployment/web labeled")
    );
    let again = cluster.ctl(&["label", "deployment/web", "team=blue"]);
    assert_eq!(again.code, 1, "{}{}", again.stdout, again.stderr);
    cluster.ctl_ok(&["annotate", "deployment/web", "note=kept"]);
    cluster.ctl_ok(&["rollout", "restart", "deployment/web"]);
    let restarted = "/spec/template/metadata/annotations/kubectl.kubernetes.io~1restartedAt";
    let at = get_field(&cluster, "deployment/web", restarted);
    assert!(at.is_string(), "{at}");
    cluster.ctl_ok(&["set", "image", "deployment/web", "main=hello:2"]);
    cluster.apply(&web_deployment(""));
    for (path, expected) in [
        ("/spec/replicas", Value::from(3)),
        ("/spec/minReadySeconds", Value::Null),
        ("/metadata/labels/team", Value::from("red")),
        ("/metadata/annotations/note", Value::from("kept")),
        (restarted, at),
        // The manifest sets this field, so the apply takes it over.
        ("/spec/template/spec/containers/0/image", Value::from("hello:1")),
    ] {
        assert_eq!(get_field(&cluster, "deployment/web", path), expected, "{path}");
    }
    let history = cluster.ctl_ok(&["history", "deployment/web"]);
    let lines: Vec<&str> = history.lines().skip(1).collect();
    let verbs = [
        "apply",
        "scale",
        "label",
        "annotate",
        "rollout restart",
        "set image",
        "apply",
    ];
    assert_eq!(lines.len(), verbs.len(), "{history}");
    for (line, verb) in lines.iter().zip(verbs) {
        assert!(
            line.contains(" admin ") && line.contains(verb),
            "{verb} in {line}\n{history}"
        );
    }
    assert!(lines[1].ends_with("spec.replicas"), "{history}");
    let scaled = lines[1].split_whitespace().next().expect("a revision");
    let then = cluster.ctl_ok(&["history", "deployment/web", "--revision", scaled, "-o", "json"]);
    let then: Value = serde_json::from_str(&then).expect("JSON");
    assert_eq!(then.pointer("/spec/minReadySeconds"), Some(&Value::from(1)));
    cluster.ctl_ok(&["undo", "deployment/web", "--to-revision", scaled]);
    assert_eq!(get_field(&cluster, "deployment/web", "/spec/minReadySeconds"), 1);
    cluster.ctl_ok(&["undo", "deployment/web"]);
    assert_eq!(
        get_field(&cluster, "deployment/web", "/spec/minReadySeconds"),
        Value::Null
    );
    cluster.ctl_ok(&["delete", "deployment/web"]);
    assert!(
        cluster
            .ctl_ok(&["undo", "deployment/web"])
            .contains("created again")
    );
    assert_eq!(get_field(&cluster, "deployment/web", "/spec/replicas"), 3);
    cluster.ctl_ok(&["delete", "deployment/web"]);
    wait_for("the pods to be deleted", MINUTE, || {
        cluster.list("pods", "app=web").is_empty().then_some(())
    });
}

#[test]
fn diff_previews_an_apply_and_prune_deletes_omitted_objects() {
    if !can_run(
        "diff_previews_an_apply_and_prune_deletes_omitted_objects",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let both = cluster
        .write_file("both.yaml", &(config_map("a", "one") + &config_map("b", "one")))
        .display()
        .to_string();
    let new = cluster.ctl(&["diff", "-f", &both]);
    assert_eq!(new.code, 1, "{}{}", new.stdout, new.stderr);
    assert!(new.stdout.contains("+  key: one"), "{}", new.stdout);
    let nothing = cluster.ctl(&["get", "configmap/a"]);
    assert_eq!(nothing.code, 1, "a diff changes nothing");
    let set = ["--prune", "--applyset", "maps"];
    cluster.ctl_ok(&[&["apply", "-f", &both][..], &set].concat());
    cluster.ctl_ok(&["label", "configmap/a", "by=hand"]);
    assert_eq!(
        cluster.ctl(&["diff", "-f", &both]).code,
        1,
        "the label of the set is not in the manifest"
    );
    let changed = cluster
        .write_file("changed.yaml", &config_map("a", "two"))
        .display()
        .to_string();
    let diff = cluster.ctl(&["diff", "-f", &changed]);
    assert!(
        diff.stdout.contains("-  key: one\n+  key: two\n"),
        "{}",
        diff.stdout
    );
    let bad = cluster
        .write_file("bad.yaml", &config_map("a", "two").replace("data", "dta"))
        .display()
        .to_string();
    assert!(cluster.ctl(&["diff", "-f", &bad]).code > 1);

    let without = cluster.ctl(&["apply", "-f", &changed, "--prune"]);
    assert_eq!(without.code, 2, "{}{}", without.stdout, without.stderr);
    let server = cluster.ctl_ok(&[&["apply", "-f", &changed, "--dry-run=server"][..], &set].concat());
    assert!(server.contains("configmap/b pruned (server dry run)"), "{server}");
    let client = cluster.ctl_ok(&["apply", "-f", &changed, "--dry-run=client"]);
    assert!(client.contains("configmap/a configured (dry run)"), "{client}");
    assert_eq!(get_field(&cluster, "configmap/a", "/data/key"), "one");
    let diff = cluster.ctl(&[&["diff", "-f", &changed][..], &set].concat());
    assert_eq!(diff.code, 1, "{}{}", diff.stdout, diff.stderr);
    assert!(
        diff.stdout.contains("LIVE/v1.ConfigMap.default.b") && diff.stdout.contains("-kind: ConfigMap\n"),
        "{}",
        diff.stdout
    );
    assert_eq!(get_field(&cluster, "configmap/b", "/data/key"), "one");
    let applied = cluster.ctl_ok(&[&["apply", "-f", &changed][..], &set].concat());
    assert!(
        applied.contains("configmap/a configured") && applied.contains("configmap/b pruned"),
        "{applied}"
    );
    assert_eq!(cluster.ctl(&["get", "configmap/b"]).code, 1);
    assert_eq!(get_field(&cluster, "configmap/a", "/metadata/labels/by"), "hand");
}

#[test]
fn edit_reopens_on_error_and_never_overwrites_concurrent_changes() {
    if !can_run(
        "edit_reopens_on_error_and_never_overwrites_concurrent_changes",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.apply(&config_map("a", "one"));
    let edit = |editor: &str| {
        let mut command: Command = cluster.command(&["edit", "configmap/a"]);
        let output = command
            .env_remove("VISUAL")
            .env("EDITOR", editor)
            .output()
            .expect("ctl");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code(), text)
    };
    let (code, text) = edit("true");
    assert!(code == Some(0) && text.contains("no changes made"), "{text}");
    let (code, text) = edit("sed -i 's/key: one/key: two/'");
    assert!(code == Some(0) && text.contains("configmap/a edited"), "{text}");
    assert_eq!(get_field(&cluster, "configmap/a", "/data/key"), "two");
    // The edit is rejected, and the second attempt changes nothing.
    let (code, text) = edit("sed -i 's/^data:/dta:/'");
    assert!(
        code == Some(1) && text.contains("did you mean") && text.contains("your changes are in"),
        "{text}"
    );
    assert_eq!(get_field(&cluster, "configmap/a", "/data/key"), "two");
    // Another writer changes the object while the editor is open.
    let other = cluster.directory().join("other");
    let label = format!(
        "#!/bin/sh\nset -e\n[ -e done ] || '{}' label configmap/a by=other >/dev/null\ntouch done\nsed -i 's/key: two/key: three/' \"$1\"\n",
        tests::machine::binaries().join("ctl").display()
    );
    std::fs::write(&other, label).expect("an editor");
    let (code, text) = edit(&format!("sh {}", other.display()));
    assert!(
        code == Some(1) && text.contains("was modified concurrently"),
        "{text}"
    );
    assert_eq!(get_field(&cluster, "configmap/a", "/data/key"), "two");
    assert_eq!(get_field(&cluster, "configmap/a", "/metadata/labels/by"), "other");
}

#[test]
fn deletion_waits_for_finalizers() {
    if !can_run("deletion_waits_for_finalizers", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let kept = config_map("a", "one").replace("name: a", "name: a, finalizers: [example.com/backup]");
    cluster.apply(&kept);
    cluster.ctl_ok(&["delete", "configmap/a", "--no-wait"]);
    let why = cluster.ctl_ok(&["why", "configmap/a"]);
    assert!(why.contains("example.com/backup"), "{why}");
    let described = cluster.ctl_ok(&["describe", "configmap/a"]);
    assert!(described.contains("example.com/backup"), "{described}");
    let before = get_field(&cluster, "configmap/a", "/metadata/deletionTimestamp");
    assert!(before.is_string(), "{before}");
    // The writer that added the finalizer removes it.
    cluster.apply(&config_map("a", "one"));
    let gone = |object: &str| {
        let gone = cluster.ctl(&["get", object]);
        assert!(
            gone.stderr.contains("not found"),
            "{}{}",
            gone.stdout,
            gone.stderr
        );
    };
    gone("configmap/a");

    // A finalizer does not keep a pod's containers running, and its node does not receive the pod again.
    cluster.import_hello();
    cluster.apply(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: kept, finalizers: [example.com/backup]}\nspec:\n  \
         terminationGracePeriodSeconds: 1\n  containers: [{name: main, image: 'hello:1', command: [sleep, '3600']}]\n",
    );
    let processes = cluster.container_pids(&cluster.wait_ready("kept"));
    cluster.ctl_ok(&["delete", "pod/kept", "--no-wait"]);
    let ended = || {
        wait_for("the pod to terminate", MINUTE, || {
            let failed = get_field(&cluster, "pod/kept", "/status/phase") == "Failed";
            let runs = processes.iter().any(|pid| kernel::is_running(*pid));
            (failed && !runs).then_some(())
        });
    };
    ended();
    cluster.kill("node-1");
    cluster.bring_up();
    ended();
    let word = r#"{"metadata": {"finalizers": null}}"#;
    cluster.ctl_ok(&["patch", "pod/kept", "-p", word]);
    gone("pod/kept");
}

#[test]
fn common_kubectl_invocations_work_with_ctl() {
    if !can_run("common_kubectl_invocations_work_with_ctl", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.ctl_ok(&["create", "namespace", "shop"]);
    let literal = "--from-literal=key=one";
    cluster.ctl_ok(&["create", "configmap", "a", literal, "-n", "shop"]);
    // An exported object can be used to get, delete and recreate it in its own namespace.
    let whole = cluster.ctl_ok(&["get", "configmap/a", "-n", "shop", "-o", "yaml"]);
    let file = cluster.write_file("whole.yaml", &whole).display().to_string();
    assert_eq!(
        cluster.ctl_ok(&["get", "-f", &file, "-o", "name"]),
        "configmap/a\n"
    );
    cluster.ctl_ok(&["delete", "-f", &file]);
    cluster.ctl_ok(&["apply", "-f", &file]);
    let path = "jsonpath={.data.key}";
    assert_eq!(
        cluster.ctl_ok(&["get", "cm", "a", "-n", "shop", "-o", path]),
        "one"
    );

    let deleted = cluster.ctl(&["delete", "configmap", "a", "b", "-n", "shop"]);
    let output = format!("{}{}", deleted.stdout, deleted.stderr);
    assert_eq!(deleted.code, 1, "{output}");
    assert!(
        output.contains("configmap/a deleted") && output.contains("configmap b not found"),
        "{output}"
    );
    let waited = cluster.ctl(&["wait", "pod/none", "--for=condition=Ready"]);
    assert_eq!(waited.code, 1, "waiting for a missing pod must fail");

    let run = ["run", "web", "--image=hello:1", "--dry-run=client", "-o", "yaml"];
    let pod = cluster.write_file("pod.yaml", &cluster.ctl_ok(&run));
    cluster.ctl_ok(&["create", "-f", &pod.display().to_string()]);
    assert_eq!(
        get_field(&cluster, "pod/web", "/spec/containers/0/image"),
        "hello:1"
    );
}

//! An upgrade converts the last applied manifests to `managedFields`: later applies remove the same fields as before, and start no rollout.

use serde_json::{Value, json};

use super::{Ctl, WORKLOADS};

const DEPLOYMENT: &str = "deployment/converted";

/// Returns a Deployment and a ConfigMap. The arguments are additional fields of the container and of the data.
fn manifests(container: &str, data: &str) -> String {
    format!(
        "\
apiVersion: apps/v1
kind: Deployment
metadata: {{name: converted}}
spec:
  selector: {{matchLabels: {{app: converted}}}}
  template:
    metadata: {{labels: {{app: converted}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: main, image: 'hello:1', command: [sleep, '3600']{container}}}]
---
apiVersion: v1
kind: ConfigMap
metadata: {{name: converted}}
data: {{kept: a{data}}}
"
    )
}

/// Applies fields that a later manifest omits, and sets others without an apply.
pub(super) fn write_before_upgrade(old: Ctl) {
    old.apply(&manifests(
        ", securityContext: {privileged: true}",
        ", omitted: b",
    ));
    old.ok(&["scale", DEPLOYMENT, "--replicas", "0"]);
    old.ok(&[
        "patch",
        "configmap/converted",
        "-p",
        r#"{"data": {"patched": "c"}}"#,
    ]);
}

#[track_caller]
pub(super) fn assert_omitted_fields_are_removed(ctl: Ctl) {
    ctl.apply(&manifests("", ""));
    let spec = ctl.json(&["get", DEPLOYMENT])["spec"].take();
    let pod = &spec["template"]["spec"];
    let privileged = &pod["containers"][0]["securityContext"]["privileged"];
    assert_eq!(
        [privileged, &pod["hostUsers"], &spec["replicas"]],
        [&Value::Null, &json!(false), &json!(0)],
        "{spec:#}"
    );
    let map = ctl.json(&["get", "configmap/converted"]);
    assert_eq!(map["data"], json!({ "kept": "a", "patched": "c" }));
}

/// The first apply converts the stored manifests, and the second one uses the result.
#[track_caller]
pub(super) fn assert_same_manifests_change_nothing(new: Ctl, old: Ctl) {
    let rollout = || {
        let mut web = new.json(&["get", "deployment/web"]);
        let sets = new.ok(&["get", "replicasets", "-l", "app=web", "-o", "name"]);
        (web["metadata"]["generation"].take(), web["spec"].take(), sets)
    };
    let before = rollout();
    for ctl in [new, old] {
        let applied = ctl.apply(WORKLOADS);
        assert!(
            applied.lines().all(|line| line.ends_with("unchanged")),
            "{applied}"
        );
        assert_eq!(rollout(), before);
    }
}

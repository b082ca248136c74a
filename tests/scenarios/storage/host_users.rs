//! A pod with a volume that cannot be idmapped runs in the host's user namespace, unless its manifest or the operator forbids that.

use serde_json::{Value, json};
use tests::{Cluster, can_run};

/// A claim on sysfs, which refuses idmapping as NFS does. No pod writes to it.
const CLAIM: &str = "
{apiVersion: v1, kind: PersistentVolume, metadata: {name: shared},
 spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteMany], hostPath: {path: /sys/devices/virtual/mem, type: Directory}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: shared},
 spec: {storageClassName: '', volumeName: shared, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}}
";

/// Creates a pod, or a workload with one pod, that mounts the claim and has the label `app=NAME`.
fn create(cluster: &Cluster, kind: &str, name: &str, mut spec: Value) {
    spec["terminationGracePeriodSeconds"] = json!(0);
    spec["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "shared" } }]);
    spec["containers"] = json!([{
        "name": "main", "image": "hello:1", "command": ["sleep", "600"], "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
    }]);
    let labels = json!({ "app": name });
    let (version, spec) = match kind {
        "Pod" => ("v1", spec),
        _ => (
            "apps/v1",
            json!({ "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": spec } }),
        ),
    };
    let manifest = json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name, "labels": labels }, "spec": spec });
    cluster.apply(&manifest.to_string());
}

fn wait_for_message(cluster: &Cluster, name: &str, text: &str) {
    let command = ["get", "pods", "-l", &format!("app={name}"), "-o", "json"];
    cluster.wait_for_output(&command, &[r#"volume \"data\" cannot be idmapped"#, text]);
}

#[test]
fn fallback_to_host_users_is_reported_and_can_be_forbidden() {
    if !can_run(
        "fallback_to_host_users_is_reported_and_can_be_forbidden",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.ctl_ok(&[
        "label",
        "namespace/default",
        "pod-security.kubernetes.io/enforce=baseline",
    ]);
    cluster.apply(CLAIM);
    create(&cluster, "Pod", "plain", json!({}));
    create(&cluster, "Deployment", "chart", json!({}));
    for name in ["plain", "chart"] {
        wait_for_message(&cluster, name, "user namespace: expected own, observed host");
    }
    cluster.wait_for_output(&["describe", "pod/plain"], &["HostUserNamespace"]);
    let debug = [
        "debug",
        "plain",
        "-c",
        "debug",
        "--image",
        "hello:1",
        "--",
        "cat",
        "/proc/self/uid_map",
    ];
    cluster.ctl_ok(&debug);
    cluster.wait_for_output(&["logs", "plain", "-c", "debug"], &["4294967295"]);

    for kind in ["Pod", "Deployment", "StatefulSet", "DaemonSet"] {
        let name = kind.to_lowercase();
        create(&cluster, kind, &name, json!({ "hostUsers": false }));
        wait_for_message(&cluster, &name, "the pod sets hostUsers: false");
    }

    cluster.ctl_ok(&[
        "annotate",
        "namespace/kube-system",
        "pod-security.bulkhead.io/host-users-fallback=false",
    ]);
    create(&cluster, "Pod", "late", json!({}));
    wait_for_message(&cluster, "late", "namespace kube-system forbids that");

    cluster.kill("node-1");
    cluster.bring_up();
    cluster.wait_for_output(
        &["inspect", "plain"],
        &[r#"host (volume "data" cannot be idmapped)"#],
    );
    assert_eq!(
        cluster.wait_ready("plain")["status"]["containerStatuses"][0]["restartCount"],
        0
    );
}

//! CSI volumes from provisioning to failover, with a driver and sidecars that run in the test's process.

mod backups;
mod driver;
mod fixture;
mod pods;
mod sidecars;

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tests::cluster::{is_ready, run, string_at};
use tests::rest::PatchType;
use tests::{Cluster, can_run, leaks};

use self::driver::{DRIVER, Fault, TOPOLOGY_KEY};
use self::fixture::{Fixture, PASSWORD};
use self::sidecars::{ATTACHMENTS, CLAIMS, VOLUMES};

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: disk, volumeMode: Filesystem, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Returns the spec of a pod that mounts this volume source at /data.
fn pod_spec(mut source: Value) -> Value {
    source["name"] = "data".into();
    json!({
        "terminationGracePeriodSeconds": 1,
        "volumes": [source],
        "containers": [{
            "name": "main", "image": "hello:1",
            "command": ["sh", "-c", "trap exit TERM; sleep 3600 & wait"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    })
}

fn claim_spec() -> Value {
    pod_spec(json!({"persistentVolumeClaim": {"claimName": "data"}}))
}

fn create_pod(cluster: &Cluster, name: &str, spec: &Value) {
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string(),
    );
}

fn shell(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster
        .ctl_ok(&["exec", pod, "--", "sh", "-c", script])
        .trim()
        .to_owned()
}

/// Starts the pod db-0 of a StatefulSet, writes a row to its volume, and returns its node.
fn start_database(cluster: &Cluster) -> String {
    let template = json!({"metadata": {"labels": {"app": "db"}}, "spec": claim_spec()});
    let set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {"selector": {"matchLabels": {"app": "db"}}, "template": template},
    });
    cluster.apply(CLAIM);
    cluster.apply(&set.to_string());
    let node = string_at(&cluster.wait_ready("db-0"), "/spec/nodeName");
    shell(cluster, "db-0", "echo row > /data/rows");
    node
}

fn wait_until_database_leaves(cluster: &Cluster, node: &str) {
    cluster.wait_for_object("pod/db-0", "readiness on another node", |pod| {
        is_ready(pod) && pod["spec"]["nodeName"] != node
    });
    assert_eq!(shell(cluster, "db-0", "cat /data/rows"), "row");
}

#[test]
fn volume_is_provisioned_expanded_moved_and_deleted() {
    if !can_run("volume_is_provisioned_expanded_moved_and_deleted", &["ip", "nft"]) {
        return;
    }
    let fixture = Fixture::start(2);
    let (cluster, api) = (&fixture.cluster, &fixture.api);
    let first = start_database(cluster);
    let node = api.get(&format!("/api/v1/nodes/{first}")).ok();
    assert_eq!(node["metadata"]["labels"][TOPOLOGY_KEY], "a");
    assert!(
        string_at(&node, "/status/volumesInUse/0").starts_with("kubernetes.io/csi/disk.example.com^pvc-")
    );
    let ids = shell(cluster, "db-0", "cat /proc/self/uid_map");
    assert!(!ids.contains("4294967295"), "the pod has no user namespace");

    cluster.apply(&CLAIM.replace("1Gi", "2Gi"));
    let claim = api.wait_until(&format!("{CLAIMS}/data"), |it| {
        it["status"]["capacity"]["storage"] == "2Gi"
    });
    assert!(claim["status"]["conditions"].is_null(), "{claim}");
    assert_eq!(fixture.backend().expanded_bytes, 2 << 30);

    cluster.ctl_ok(&["drain", &first]);
    wait_until_database_leaves(cluster, &first);

    cluster.ctl_ok(&["delete", "sts/db"]);
    fixture.wait_until_released();
    api.delete(&format!("{CLAIMS}/data")).ok();
    api.wait_until(VOLUMES, |list| list["items"] == json!([]));
}

#[test]
fn inline_volume_receives_credentials_that_reach_no_disk() {
    if !can_run(
        "inline_volume_receives_credentials_that_reach_no_disk",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = Fixture::start(1);
    let cluster = &fixture.cluster;
    let source = json!({
        "driver": DRIVER, "nodePublishSecretRef": {"name": "storage"},
        "volumeAttributes": {"color": "red"},
    });
    create_pod(cluster, "web", &pod_spec(json!({"csi": source})));
    cluster.wait_ready("web");
    shell(cluster, "web", "echo row > /data/rows");
    let request = fixture.backend().published.values().next().cloned().unwrap();
    assert!(
        fixture
            .backend()
            .root
            .join(&request.volume_id)
            .join("rows")
            .exists()
    );
    assert_eq!(request.secrets["password"], PASSWORD);
    let context = request.volume_context;
    assert_eq!(
        [&context["color"], &context["csi.storage.k8s.io/pod.name"]],
        ["red", "web"]
    );

    let tokens: Value = serde_json::from_str(&context["csi.storage.k8s.io/serviceAccount.tokens"]).unwrap();
    let token = string_at(&tokens, "/vault/token");
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": token, "audiences": ["vault"]},
    });
    let review = fixture
        .api
        .post("/apis/authentication.k8s.io/v1/tokenreviews", &review)
        .ok();
    assert_eq!(
        review["status"]["user"]["username"],
        "system:serviceaccount:default:default"
    );
    let [_, data, logs] = leaks::directories(&cluster.name);
    let files = run(Command::new("grep").args([
        "-rlF",
        "-e",
        PASSWORD,
        "-e",
        &token,
        &format!("{data}/node-1"),
        &logs,
    ]));
    assert_eq!(files.stdout, "");

    cluster.ctl_ok(&["delete", "pod/web"]);
    fixture.wait_until_released();
}

#[test]
fn raw_block_volume_is_a_writable_device() {
    if !can_run("raw_block_volume_is_a_writable_device", &["ip", "nft", "losetup"]) {
        return;
    }
    let fixture = Fixture::start(1);
    let cluster = &fixture.cluster;
    cluster.apply(&CLAIM.replace("Filesystem", "Block"));
    let mut spec = claim_spec();
    spec["containers"][0]["volumeMounts"] = json!([]);
    spec["containers"][0]["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/data"}]);
    create_pod(cluster, "db", &spec);
    cluster.wait_ready("db");
    shell(
        cluster,
        "db",
        "test -b /dev/data && echo row | dd of=/dev/data conv=fsync",
    );
    cluster.ctl_ok(&["delete", "pod/db"]);
    fixture.wait_until_released();
    let volume = string_at(&cluster.get("pvc/data"), "/spec/volumeName");
    let image = fixture.backend().root.join(volume).join("image");
    assert!(fs::read(image).unwrap().starts_with(b"row\n"));
}

#[test]
fn agent_killed_during_each_call_leaks_no_mount() {
    if !can_run("agent_killed_during_each_call_leaks_no_mount", &["ip", "nft"]) {
        return;
    }
    let fixture = Fixture::start(1);
    let cluster = &fixture.cluster;
    cluster.apply(CLAIM);
    fixture.disturb("NodeStageVolume", Fault::Hang, || {
        create_pod(cluster, "db", &claim_spec())
    });
    cluster.kill("node-1");
    fixture.disturb("NodePublishVolume", Fault::Hang, || cluster.bring_up());
    cluster.kill("node-1");
    // The cluster forgets the pod, so only the agent's own records lead to its mounts.
    fixture
        .api
        .delete("/api/v1/namespaces/default/pods/db?gracePeriodSeconds=0")
        .ok();
    for method in ["NodeUnpublishVolume", "NodeUnstageVolume"] {
        fixture.disturb(method, Fault::Hang, || cluster.bring_up());
        cluster.kill("node-1");
        assert_eq!(fixture.backend().attached.len(), 1);
    }
    fixture.backend().faults.clear();
    cluster.bring_up();
    fixture.wait_until_released();
}

#[test]
fn faulty_driver_blocks_no_other_pod_and_loses_no_data() {
    if !can_run(
        "faulty_driver_blocks_no_other_pod_and_loses_no_data",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = Fixture::start(1);
    let cluster = &fixture.cluster;
    cluster.apply(CLAIM);
    fixture.disturb("NodeStageVolume", Fault::Fail, || {
        create_pod(cluster, "db", &claim_spec())
    });
    cluster.wait_for_diagnosis("pod/db", &["injected failure"]);
    fixture.disturb("NodeStageVolume", Fault::Hang, || ());
    create_pod(cluster, "plain", &pod_spec(json!({"emptyDir": {}})));
    create_pod(cluster, "inline", &pod_spec(json!({"csi": {"driver": DRIVER}})));
    cluster.wait_ready("plain");
    cluster.wait_ready("inline");
    assert!(!is_ready(&cluster.get("pod/db")));

    shell(cluster, "inline", "echo row > /data/rows");
    let (target, request) = fixture.backend().published.clone().pop_first().unwrap();
    fixture.disturb("NodeUnpublishVolume", Fault::Fail, || {
        cluster.ctl_ok(&["delete", "pod/inline", "--no-wait"])
    });
    cluster.ctl_ok(&["delete", "pod/plain"]);
    assert!(target.join("rows").exists());
    fixture.backend().faults.clear();
    tests::wait_until("the unmount", || !target.exists());
    assert!(
        fixture
            .backend()
            .root
            .join(request.volume_id)
            .join("rows")
            .exists()
    );
}

#[test]
fn failover_waits_for_the_out_of_service_taint() {
    if !can_run("failover_waits_for_the_out_of_service_taint", &["ip", "nft"]) {
        return;
    }
    let fixture = Fixture::start(2);
    let (cluster, api) = (&fixture.cluster, &fixture.api);
    let first = start_database(cluster);
    cluster.kill_node(&first);
    cluster.wait_for_diagnosis("pod/db-0", &["out-of-service"]);
    // A forced deletion is no proof either.
    api.delete("/api/v1/namespaces/default/pods/db-0?gracePeriodSeconds=0")
        .ok();
    cluster.wait_for_object("pod/db-0", "another node", |pod| {
        pod["spec"]["nodeName"].as_str().is_some_and(|node| node != first)
    });
    cluster.wait_for_diagnosis("pod/db-0", &["out-of-service"]);
    let attachments = api.get(ATTACHMENTS).ok();
    assert_eq!(attachments["items"][0]["spec"]["nodeName"], first.as_str());
    assert!(attachments["items"][1].is_null(), "{attachments}");

    fixture.backend().unmount_all();
    let node = format!("/api/v1/nodes/{first}");
    let taint =
        json!({"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"});
    api.patch(&node, PatchType::Merge, &json!({"spec": {"taints": [taint]}}))
        .ok();
    wait_until_database_leaves(cluster, &first);

    // The pod is still in the ledger of the returning node. The driver records a violation if that node stages the volume.
    cluster.bring_up();
    api.wait_until(&node, |node| node["status"]["volumesInUse"].is_null());
    assert_eq!(shell(cluster, "db-0", "cat /data/rows"), "row");
}

#[test]
fn driver_that_revokes_access_fails_over_without_an_operator() {
    if !can_run(
        "driver_that_revokes_access_fails_over_without_an_operator",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = Fixture::start(2);
    let path = format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER}");
    let patch = json!({"metadata": {"annotations": {"bulkhead.io/detach-revokes-access": "true"}}});
    fixture.api.patch(&path, PatchType::Merge, &patch).ok();
    let first = start_database(&fixture.cluster);
    fixture.cluster.kill_node(&first);
    fixture.backend().unmount_all();
    wait_until_database_leaves(&fixture.cluster, &first);
}

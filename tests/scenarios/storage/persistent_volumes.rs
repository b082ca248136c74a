//! The data of a PersistentVolumeClaim survives pod deletions, rollouts and agent restarts, and is deleted with the claim.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tests::cluster::string_at;
use tests::{Cluster, can_run, timeout_flag, wait_for};

/// Each pod appends a line to its volume when it starts.
const STATEFUL_SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: hello:1
          command: [sh, -c, 'echo $(hostname) RELEASE >> /data/rows; : > /tmp/up; while :; do sleep 0.1; done']
          readinessProbe: {exec: {command: [test, -e, /tmp/up]}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until a pod's volume has at least `count` lines, and returns them.
fn rows(cluster: &Cluster, pod: &str, count: usize) -> Vec<String> {
    wait_for("the pod's rows", TIMEOUT, || {
        let read = cluster.ctl(&["exec", pod, "--", "cat", "/data/rows"]);
        let rows: Vec<String> = read.stdout.lines().map(str::to_owned).collect();
        (read.code == 0 && rows.len() >= count).then_some(rows)
    })
}

/// Returns the directory on the node that holds a claim's data.
fn claim_directory(cluster: &Cluster, claim: &str) -> PathBuf {
    let volume = string_at(&cluster.get(&format!("pvc/{claim}")), "/spec/volumeName");
    let volume = cluster.get(&format!("pv/{volume}"));
    let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    let (node, path) = (string_at(&volume, node), string_at(&volume, "/spec/local/path"));
    PathBuf::from(format!("/var/lib/bulkhead/{}/{node}/data/{path}", cluster.name))
}

#[test]
fn stateful_set_data_persists_until_its_claim_is_deleted() {
    if !can_run(
        "stateful_set_data_persists_until_its_claim_is_deleted",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(&STATEFUL_SET.replace("RELEASE", "one"));
    let pods = cluster.wait_all_ready("app=db", 2, TIMEOUT);
    let nodes = [0, 1].map(|pod| string_at(&pods[pod], "/spec/nodeName"));
    assert_ne!(nodes[0], nodes[1], "the pods must run on different nodes");
    assert_eq!(rows(&cluster, "db-1", 1), ["db-1 one"]);

    cluster.apply(&STATEFUL_SET.replace("RELEASE", "two"));
    cluster.ctl_ok(&["rollout", "status", "sts/db", &timeout_flag(60)]);
    assert_eq!(rows(&cluster, "db-0", 2), ["db-0 one", "db-0 two"]);

    // Kill the agent while the pod is terminating. The restarted agent completes the replacement.
    cluster.ctl_ok(&["delete", "pod/db-0", "--no-wait"]);
    cluster.kill(&nodes[0]);
    cluster.bring_up();
    assert_eq!(rows(&cluster, "db-0", 3), ["db-0 one", "db-0 two", "db-0 two"]);
    assert_eq!(string_at(&cluster.get("pod/db-0"), "/spec/nodeName"), nodes[0]);

    // A drain evicts the pod, but its volume keeps it from moving to another node.
    let drained = cluster.ctl(&["drain", &nodes[1]]);
    let warning = format!(
        "pod/db-1 (namespace default) cannot move: the data of pvc/data-db-1 is on {}",
        nodes[1]
    );
    assert!(
        drained.code == 0 && drained.stderr.contains(&warning),
        "{drained:?}"
    );
    cluster.ctl_ok(&["uncordon", &nodes[1]]);
    assert_eq!(rows(&cluster, "db-1", 3), ["db-1 one", "db-1 two", "db-1 two"]);
    let described = cluster.ctl_ok(&["describe", "pvc/data-db-1"]);
    for part in [
        &format!("its data are on {}", nodes[1]),
        "1Gi",
        "its size is",
        "pod/db-1",
    ] {
        assert!(described.contains(part), "{part} in {described}");
    }

    let data = ["data-db-0", "data-db-1"].map(|claim| claim_directory(&cluster, claim));
    assert!(data.iter().all(|data| data.join("rows").exists()), "{data:?}");
    let deleted = cluster.ctl(&["delete", "pvc/data-db-0", "--no-wait"]);
    assert!(
        deleted.code == 0 && deleted.stderr.contains("pvc/data-db-0 (1Gi)"),
        "{deleted:?}"
    );
    let why = cluster.ctl_ok(&["why", "pvc/data-db-0"]);
    assert!(why.contains("pod/db-0"), "{why}");
    assert!(data[0].join("rows").exists(), "the data was deleted while in use");
    cluster.ctl_ok(&["delete", "sts/db"]);
    wait_for("the data to be deleted with its claim", TIMEOUT, || {
        (!data[0].exists()).then_some(())
    });
    wait_for("the volume to be deleted", TIMEOUT, || {
        (cluster.list("pv", "").len() == 1).then_some(())
    });
    assert!(
        data[1].join("rows").exists(),
        "the data of the other claim was deleted"
    );
}

#[test]
fn pod_whose_volume_vanished_in_a_reboot_waits_for_the_volume() {
    if !can_run(
        "pod_whose_volume_vanished_in_a_reboot_waits_for_the_volume",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&STATEFUL_SET.replace("replicas: 2", "replicas: 1"));
    cluster.wait_all_ready("app=db", 1, TIMEOUT);
    let directory = claim_directory(&cluster, "data-db-0");
    cluster.kill_node("node-1");
    std::fs::remove_dir_all(directory.parent().expect("the volume")).expect("its removal");
    cluster.bring_up();
    let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.message}";
    cluster.wait_for_output(&["get", "pod/db-0", "-o", waiting], &["was the disk replaced?"]);
}

#[test]
fn restoring_an_old_backup_neither_recreates_nor_deletes_volumes() {
    let test = "restoring_an_old_backup_neither_recreates_nor_deletes_volumes";
    if !can_run(test, &["ip", "nft"]) {
        return;
    }
    let kept = tempfile::tempdir().expect("a directory");
    let [backup, key, disk] =
        ["backup", "key", "disk"].map(|name| kept.path().join(name).display().to_string());
    let copy = |from: &str, to: &str| {
        let copied = Command::new("cp").args(["-aT", from, to]).status();
        assert!(copied.expect("cp").success());
    };
    let old = Cluster::up(1, 1);
    old.apply(
        &STATEFUL_SET
            .replace("RELEASE", "one")
            .replace("replicas: 2", "replicas: 1"),
    );
    old.wait_all_ready("app=db", 1, TIMEOUT);
    old.ctl_ok(&["cluster", "backup", &backup, "--new-key-file", &key]);
    old.ctl_ok(&["scale", "sts/db", "--replicas", "2"]);
    old.wait_all_ready("app=db", 2, TIMEOUT);
    let volumes = |cluster: &Cluster| format!("/var/lib/bulkhead/{}/node-1/data/volumes", cluster.name);
    let later = claim_directory(&old, "data-db-1");
    let later = later
        .strip_prefix(volumes(&old))
        .expect("a path below the volumes directory");
    copy(&volumes(&old), &disk);
    drop(old);

    let new = Cluster::up(1, 1);
    new.ctl_ok(&["cluster", "restore", &backup, "--key-file", &key]);
    wait_for("the pod to report its missing volume", TIMEOUT, || {
        let why = new.ctl(&["why", "pod/db-0"]);
        why.stdout.contains("was the disk replaced?").then_some(())
    });
    assert!(!claim_directory(&new, "data-db-0").exists());
    new.stop("node-1");
    copy(&disk, &volumes(&new));
    new.bring_up();
    assert_eq!(rows(&new, "db-0", 2), ["db-0 one", "db-0 one"]);

    // The second volume is newer than the backup. It stays on the node, and its recreated claim is reattached to it.
    let uid = later.parent().expect("its uid").display().to_string();
    wait_for("the node to report the orphaned volume", TIMEOUT, || {
        new.ctl_ok(&["why", "node/node-1"]).contains(&uid).then_some(())
    });
    new.ctl_ok(&["scale", "sts/db", "--replicas", "2"]);
    assert_eq!(rows(&new, "db-1", 2), ["db-1 one", "db-1 one"]);
    assert!(Path::new(&volumes(&new)).join(later).join("rows").exists());
}

#[test]
fn image_backed_volume_enforces_its_size_and_survives_agent_restart() {
    let test = "image_backed_volume_enforces_its_size_and_survives_agent_restart";
    if !can_run(test, &["ip", "nft", "mkfs.ext4"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: hard}, provisioner: bulkhead.io/local, \
         parameters: {backing: image}}",
    );
    let set = STATEFUL_SET
        .replace("replicas: 2", "replicas: 1")
        .replace("1Gi}}", "16Mi}}, storageClassName: hard");
    cluster.apply(&set.replace("RELEASE", "one"));
    assert_eq!(rows(&cluster, "db-0", 1), ["db-0 one"]);
    let fill = "dd if=/dev/zero of=/data/much bs=1M count=17 2>&1; rm /data/much";
    let filled = cluster.ctl_ok(&["exec", "db-0", "--", "sh", "-c", fill]);
    assert!(filled.contains("No space left"), "{filled}");
    cluster.kill("node-1");
    cluster.bring_up();
    cluster.apply(&set.replace("RELEASE", "two"));
    assert_eq!(rows(&cluster, "db-0", 2), ["db-0 one", "db-0 two"]);
    wait_for("the size limit to be reported", TIMEOUT, || {
        cluster
            .ctl_ok(&["describe", "pvc/data-db-0"])
            .contains("enforced (image)")
            .then_some(())
    });
    let data = claim_directory(&cluster, "data-db-0");
    assert!(data.join("rows").exists());
    cluster.ctl_ok(&["delete", "sts/db", "pvc/data-db-0"]);
    wait_for("the image to be deleted with its claim", TIMEOUT, || {
        (!data.with_file_name("image").exists()).then_some(())
    });
}

//! Restores a cluster and its PostgreSQL database from SeaweedFS after all machines were wiped, with the commands of
//! docs/guides/disaster-recovery.md.

use std::fs;

use tests::cluster::is_ready;
use tests::s3::S3Server;
use tests::{Cluster, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::wait_for_all_rows;
use super::{TIMEOUT, pod_field};
use crate::storage::volume_backups::{create_repository, run_documented};

const PAGE: &str = include_str!("../../../docs/guides/disaster-recovery.md");

/// A pod with two claims. It appends a line to each at every start, so a start on an empty volume would leave only one line.
const FILES: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: files, namespace: shop}
spec:
  selector: {matchLabels: {app: files}}
  template:
    metadata: {labels: {app: files}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: hello:1
          command: [sh, -c, 'echo started | tee -a /a/log /b/log; exec sleep 3600']
          volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /b}]
  volumeClaimTemplates:
    - {metadata: {name: a}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
    - {metadata: {name: b}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
";

/// Waits until each volume of the pod files-0 has recorded this number of starts.
fn wait_for_starts(cluster: &Cluster, count: usize) {
    wait_for("the pod files-0 to start with its data", TIMEOUT, || {
        let read = cluster.ctl(&["exec", "-n", "shop", "files-0", "--", "cat", "/a/log", "/b/log"]);
        (read.stdout.lines().count() == 2 * count).then_some(())
    });
}

#[test]
fn cluster_and_postgres_are_restored_from_s3_after_all_machines_are_wiped() {
    let test = "cluster_and_postgres_are_restored_from_s3_after_all_machines_are_wiped";
    if !S3Server::can_run(test) || !postgres::is_installed(test) {
        return;
    }
    let bucket = tempfile::tempdir().expect("a directory");
    let old = Cluster::up(1, 2);
    let server = S3Server::start(bucket.path());
    postgres::import_image(&old);
    for (cordoned, manifest, pod) in [
        ("node-2", postgres::stateful_set(1, 0), ["pod/db-0", "default"]),
        ("node-1", FILES.to_owned(), ["pod/files-0", "shop"]),
    ] {
        old.ctl_ok(&["cordon", cordoned]);
        old.apply(&manifest);
        wait_for("the pod to be scheduled", TIMEOUT, || {
            let listed = old.ctl(&["get", pod[0], "-n", pod[1], "-o", "wide"]);
            listed.stdout.contains("node-").then_some(())
        });
        old.ctl_ok(&["uncordon", cordoned]);
    }
    create_repository(&old);
    // The first backup creates the key.
    run_documented(&old, PAGE, "ctl cluster backup first.backup");
    wait_for_starts(&old, 1);
    let writer = postgres::start_writer();
    writer.wait_for_progress("before the backup");
    let acknowledged = writer.acknowledged();
    println!("{}", run_documented(&old, PAGE, "ctl cluster backup s3:").stdout);
    writer.wait_for_progress("after the backup");
    drop(writer);
    let verified = run_documented(&old, PAGE, "ctl cluster verify s3:").stdout;
    assert!(
        verified.contains("Snapshots that were read back: 3"),
        "{verified}"
    );
    let key = fs::read_to_string(old.directory().join("backup.key")).expect("the key");
    drop(server);
    drop(old);

    // The new cluster has a node-1 with an empty disk, and no node-2.
    let new = Cluster::up(1, 1);
    let _server = S3Server::start(bucket.path());
    postgres::import_image(&new);
    new.write_file("backup.key", &key);
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| run_documented(&new, PAGE, "ctl cluster restore s3:").stdout);
        wait_for("the restore to wait for the lost node", TIMEOUT, || {
            let listed = new.ctl(&["get", "volumerestores", "-n", "shop", "-o", "wide"]);
            (listed.stdout.contains("ctl delete node/node-2") || restore.is_finished()).then_some(())
        });
        new.ctl_ok(&["delete", "node/node-2"]);
        let printed = restore.join().expect("the restore succeeds");
        assert_eq!(printed.matches("is restored into").count(), 3, "{printed}");
    });
    wait_for("the database", 2 * TIMEOUT, || {
        is_ready(&new.get("pod/db-0")).then_some(())
    });
    assert_eq!(pod_field(&new, "db-0", "/spec/nodeName"), "node-1");
    wait_for_all_rows("the restored database", &acknowledged, || postgres::rows(PRIMARY));
    wait_for_starts(&new, 2);
}

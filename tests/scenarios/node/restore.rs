//! A claim that was provisioned after a backup is reattached to its data after the restore.

use std::path::Path;
use std::process::Command;

use tests::tools::run_checked;
use tests::{Cluster, can_run, wait_for};

use super::{TIMEOUT, TOOLS, data_dir};

const SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 0
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - {name: main, image: 'hello:1', command: [sleep, '600'], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Copies the ledger and the volumes, as if the machine kept its disk.
fn copy_disk(from: &Path, to: &Path) {
    let files = ["ledger.redb", "volumes"].map(|name| from.join(name));
    run_checked(Command::new("cp").arg("-a").args(files).arg(to));
}

#[test]
fn a_claim_provisioned_after_the_backup_finds_its_data_after_the_restore() {
    if !can_run(
        "a_claim_provisioned_after_the_backup_finds_its_data_after_the_restore",
        TOOLS,
    ) {
        return;
    }
    let kept = tempfile::tempdir().expect("a directory");
    let [file, key] = ["backup", "key"].map(|name| kept.path().join(name).display().to_string());
    let old = Cluster::up(1, 1);
    old.apply(SET);
    old.ctl_ok(&["cluster", "backup", &file, "--new-key-file", &key]);
    old.ctl_ok(&["scale", "sts/db", "--replicas", "1"]);
    old.wait_all_ready("app=db", 1, TIMEOUT);
    old.ctl_ok(&["exec", "db-0", "--", "sh", "-c", "echo precious >/data/rows"]);
    old.stop("node-1");
    copy_disk(&data_dir(&old), kept.path());
    drop(old);

    let new = Cluster::up(1, 1);
    new.stop("node-1");
    copy_disk(kept.path(), &data_dir(&new));
    new.ctl_ok(&["cluster", "restore", &file, "--key-file", &key]);
    new.bring_up();
    wait_for("the node to report the volume", TIMEOUT, || {
        new.ctl(&["why", "node/node-1"])
            .stdout
            .contains("default/data-db-0")
            .then_some(())
    });
    new.ctl_ok(&["scale", "sts/db", "--replicas", "1"]);
    new.wait_all_ready("app=db", 1, TIMEOUT);
    assert_eq!(
        new.ctl_ok(&["exec", "db-0", "--", "cat", "/data/rows"]),
        "precious\n"
    );
}

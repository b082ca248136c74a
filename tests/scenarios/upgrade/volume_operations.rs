//! Backups, restores and moves keep working while controllers and agents have different versions.

use proto::Feature;
use tests::cluster::string_at;
use tests::{Cluster, machine, wait_for};

use super::interface::migrations::{exec, wait_for_newest_level};
use super::{Ctl, MINUTE, agent_level, released_binaries, rollback};

const RESTORE: &[&str] = &["volume", "restore", "data-db-0", "--overwrite"];
const DATABASE: &str = "\
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
";

#[test]
fn volumes_are_backed_up_moved_and_restored_across_versions() {
    let test = "volumes_are_backed_up_moved_and_restored_across_versions";
    let Some(released) = released_binaries(test) else {
        return;
    };
    let repository = tempfile::tempdir().expect("a directory");
    let (current, cluster) = (machine::binaries(), Cluster::up_from(&released, 1, 2, &[]));
    if agent_level(&cluster, "node-1") < u64::from(Feature::VolumeOperations.level()) {
        machine::skip(test, "this release has no volume operations");
        return;
    }
    let [old, new] = [&released, &current].map(|programs| Ctl {
        cluster: &cluster,
        programs,
    });
    cluster.import_hello();
    cluster.upgrade("node-2", &current);
    wait_for("the new agent", MINUTE, || {
        (agent_level(&cluster, "node-2") == u64::from(proto::SCHEMA_LEVEL)).then_some(())
    });
    old.ok(&["cordon", "node-1"]);
    old.apply(DATABASE);
    cluster.wait_all_ready("app=db", 1, MINUTE);
    old.ok(&["uncordon", "node-1"]);
    cluster.write_file("password", "secret");
    let location = repository.path().display().to_string();
    new.ok(&[
        "volume",
        "repository",
        "local",
        &location,
        "--password-file=password",
    ]);
    back_up_and_move(new, "first", "node-1");
    assert_restores(new, &[], "first");

    // After a rollback, the release restores a snapshot that the current programs wrote.
    rollback::hold(&cluster, "controller-1");
    cluster.upgrade("controller-1", &current);
    new.ok(&["volume", "move", "data-db-0", "--to", "node-2"]);
    assert_restores(new, &[], "first");
    back_up_and_move(new, "held", "node-1");
    cluster.upgrade("controller-1", &released);
    assert_restores(old, &[], "held");
    rollback::release(&cluster, "controller-1");

    cluster.upgrade("controller-1", &current);
    wait_for_newest_level(&cluster);
    back_up_and_move(old, "second", "node-2");
    assert_restores(old, &[], "second");
    let snapshot = back_up_and_move(old, "third", "node-1");
    // An agent without lineages could select the snapshot of a recreated claim.
    if agent_level(&cluster, "node-1") < u64::from(Feature::VolumeLineage.level()) {
        let refused = old.run(RESTORE);
        assert!(refused.stderr.contains("pass --snapshot"), "{refused:?}");
    }
    assert_restores(old, &["--snapshot", &snapshot], "third");
}

/// Backs a word up, overwrites it and moves the volume. Returns the snapshot's ID.
fn back_up_and_move(ctl: Ctl, word: &str, node: &str) -> String {
    exec(ctl, "db", &format!("echo {word} > /data/word"));
    let printed = ctl.ok(&["volume", "backup", "data-db-0"]);
    let backup = ctl.json(&["get", printed.split([':', ' ']).next().expect("a name")]);
    exec(ctl, "db", "echo changed > /data/word");
    ctl.ok(&["volume", "move", "data-db-0", "--to", node]);
    assert_eq!(exec(ctl, "db", "cat /data/word"), "changed\n");
    string_at(&backup, "/status/snapshot")
}

#[track_caller]
fn assert_restores(ctl: Ctl, flags: &[&str], word: &str) {
    ctl.ok(&[RESTORE, flags].concat());
    assert_eq!(exec(ctl, "db", "cat /data/word").trim(), word);
}

//! `ctl volume move` and `ctl drain --move-volumes` take a writing pod to another node. The commands come from the manual.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tests::cluster::string_at;
use tests::{Cluster, can_run, machine, wait_for};

const TIMEOUT: Duration = Duration::from_secs(120);
const PAGE: &str = "docs/guides/moving-volumes.md";

/// The pod numbers its rows consecutively, writes each to a directory and to an image, and writes a last row after SIGTERM. It does not exit
/// while the file `linger` exists.
const WORKLOAD: &str = r#"
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: hard}, provisioner: bulkhead.io/local,
 volumeBindingMode: WaitForFirstConsumer, parameters: {backing: image}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 300
      containers:
        - name: main
          image: hello:1
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          command:
            - sh
            - -c
            - |
              n=$(cat /data/rows | wc -l)
              row() { n=$((n + 1)); echo $n $1 >>/data/rows; echo $n $1 >>/wal/rows; }
              trap 'stop=1' TERM
              row start:$NODE
              : >/tmp/up
              while [ -z "$stop" ] || [ -e /data/linger ]; do row write; sleep 0.05; done
              row stop:$NODE
          readinessProbe: {exec: {command: [test, -e, /tmp/up]}, periodSeconds: 1, timeoutSeconds: 10}
          volumeMounts: [{name: data, mountPath: /data}, {name: wal, mountPath: /wal}]
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
    - {metadata: {name: wal}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}, storageClassName: hard}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: host},
 spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv/unused}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: host},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: '', volumeName: host}}
"#;

fn page() -> String {
    fs::read_to_string(machine::root().join(PAGE)).expect("the page exists")
}

/// Runs the first command of the page that starts with `prefix`, and returns its output.
#[track_caller]
fn run_documented(cluster: &Cluster, prefix: &str) -> String {
    let page = page();
    let line = page
        .lines()
        .find(|line| line.starts_with(prefix))
        .expect("the page has the command");
    cluster.ctl_ok(&line.split_whitespace().skip(1).collect::<Vec<_>>())
}

/// Returns the volume directories of a node, including temporary ones.
fn directories(cluster: &Cluster, node: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(format!("/var/lib/bulkhead/{}/{node}/data/volumes", cluster.name));
    let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).collect()
}

/// Waits until the pod's rows record these starts and stops and no other node has a copy. Checks that no row is missing.
#[track_caller]
fn assert_history(cluster: &Cluster, expected: &str, empty_node: &str) {
    for file in ["/data/rows", "/wal/rows"] {
        let (rows, history) = wait_for("the pod to start", TIMEOUT, || {
            let rows = cluster.ctl(&["exec", "db-0", "--", "cat", file]).stdout;
            let marks: Vec<&str> = rows
                .split_whitespace()
                .filter(|word| word.contains(':'))
                .collect();
            let history = marks.join(" ");
            (marks.len() >= expected.split(' ').count()).then_some((rows.clone(), history))
        });
        assert_eq!(history, expected, "{file}");
        for (index, row) in rows.lines().enumerate() {
            assert!(row.starts_with(&format!("{} ", index + 1)), "{file}: {rows}");
        }
    }
    wait_for("the obsolete copies to be deleted", TIMEOUT, || {
        let (left, volumes) = (
            directories(cluster, empty_node),
            cluster.ctl_ok(&["get", "pv", "--no-headers"]),
        );
        println!("directories on {empty_node}: {left:?}\n{volumes}");
        (left.is_empty() && volumes.lines().count() == 3).then_some(())
    });
}

fn check_refusals(cluster: &Cluster) {
    for (claim, node, expected) in [
        (
            "data-db-0",
            "node-2",
            "node node-2 cannot be the target: it is cordoned",
        ),
        ("missing", "node-2", "pvc/missing does not exist"),
        ("host", "node-2", "its volume is a hostPath"),
    ] {
        let refused = cluster.ctl(&["volume", "move", claim, "--to", node]);
        assert!(
            refused.code == 1 && refused.stderr.contains(expected),
            "{refused:?}"
        );
    }
}

/// Cancels the documented VolumeMove while the pod is stopping.
fn cancel_move(cluster: &Cluster) {
    cluster.ctl_ok(&["exec", "db-0", "--", "touch", "/data/linger"]);
    let page = page();
    let manifest = page
        .split("```yaml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    cluster.apply(manifest.expect("the page has a manifest"));
    wait_for("the move to stop the pod", TIMEOUT, || {
        (string_at(&cluster.get("volumemove/db"), "/status/step") == "Finalizing").then_some(())
    });
    let why = cluster.ctl(&["why", "pvc/wal-db-0"]).stdout;
    assert!(
        why.contains("volumemove/db is filling a new volume on node-2"),
        "{why}"
    );
    let events = cluster.ctl_ok(&["describe", "volumemove/db"]);
    assert!(
        events.contains("copying pvc/data-db-0, pvc/wal-db-0 from node-1 to node-2"),
        "{events}"
    );
    run_documented(cluster, "ctl delete volumemove");
    let mut files = directories(cluster, "node-1")
        .into_iter()
        .map(|it| it.join("data/linger"));
    fs::remove_file(files.find(|file| file.exists()).expect("the source has the file"))
        .expect("it is removed");
}

#[test]
fn writing_pod_moves_with_all_its_claims_and_rows() {
    if !can_run(
        "writing_pod_moves_with_all_its_claims_and_rows",
        &["ip", "nft", "mkfs.ext4"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.ctl_ok(&["cordon", "node-2"]);
    cluster.apply(WORKLOAD);
    cluster.wait_all_ready("app=db", 1, TIMEOUT);
    check_refusals(&cluster);
    cluster.ctl_ok(&["uncordon", "node-2"]);

    cancel_move(&cluster);
    let mut history = "start:node-1 stop:node-1 start:node-1".to_owned();
    assert_history(&cluster, &history, "node-2");

    let moved = run_documented(&cluster, "ctl volume move");
    assert!(
        moved.contains("moved pvc/data-db-0, pvc/wal-db-0 from node-1 to node-2"),
        "{moved}"
    );
    history += " stop:node-1 start:node-2";
    assert_history(&cluster, &history, "node-1");

    run_documented(&cluster, "ctl drain");
    history += " stop:node-2 start:node-1";
    assert_history(&cluster, &history, "node-2");
}

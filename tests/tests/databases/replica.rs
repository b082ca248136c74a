//! PostgreSQL with a synchronous replica and a nightly dump.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::SystemTime;

use tests::cluster::{run, text};
use tests::{Cluster, PowerCut, machine, power, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::{Writer, has_all};
use super::{LIMIT, data_of, field, is_missed, roll_out};

const MACHINES: [&str; 3] = ["node-1", "node-2", "controller-1"];

const DUMP: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: dumps}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: dump}
spec:
  schedule: 'SCHEDULE'
  timeZone: Asia/Tokyo
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          securityContext: {runAsUser: 999, runAsGroup: 999}
          containers:
            - name: main
              image: postgres:1
              env: [{name: PATH, value: 'PROGRAMS:/bin'}]
              command: [sh, -ec, 'pg_dump -h db -U postgres -f /dumps/new; mv /dumps/new /dumps/last.sql']
              volumeMounts: [{name: dumps, mountPath: /dumps}]
          volumes: [{name: dumps, persistentVolumeClaim: {claimName: dumps}}]
";

#[test]
fn a_primary_and_its_replica_keep_every_row_and_their_dump_has_them() {
    let name = "a_primary_and_its_replica_keep_every_row_and_their_dump_has_them";
    if !power::can_cut(name, &["ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let is_long = machine::chaos_rounds().is_some();
    let cluster = Cluster::up_with(1, 2, &[]);
    power::give_disks(&cluster, &MACHINES);
    postgres::import(&cluster);
    // Clients connect through the first node, so the primary must run on the node that survives.
    cluster.ok(&["cordon", "node-2"]);
    cluster.apply(&postgres::set(2, 0));
    wait_for("the primary's node", LIMIT, || {
        (field(&cluster, "db-0", "/spec/nodeName") == "node-1").then_some(())
    });
    cluster.ok(&["uncordon", "node-2"]);
    let writer = postgres::writer();
    writer.goes_on("at first");
    assert_eq!(field(&cluster, "db-1", "/spec/nodeName"), "node-2");

    roll_out(&cluster, "db", &postgres::set(2, 1));
    writer.goes_on("after the update");
    PowerCut::now(&cluster, &MACHINES).end();
    writer.goes_on("after all machines were off");
    if is_long {
        for node in ["node-1", "node-2", "node-1", "node-2"] {
            PowerCut::now(&cluster, &[node]).end();
            writer.goes_on("after a node was off");
        }
        the_primary_is_away(&cluster, &writer);
        the_replica_is_lost_for_good(&cluster, &writer);
    }

    let acknowledged = writer.finish();
    for pod in ["db-0", "db-1"] {
        has_all(pod, &acknowledged, || rows_of(&cluster, pod));
        let twice = data_of(&cluster, &format!("data-{pod}")).join("twice");
        assert!(!twice.exists(), "two containers used a volume concurrently");
    }
    cluster.apply(&postgres::with_programs(DUMP).replace("SCHEDULE", &tonight()));
    if !is_long {
        // The CronJob's next run may be a minute away.
        cluster.ok(&["create", "job", "now", "--from", "cronjob/dump"]);
    }
    the_dump_has(&cluster, &acknowledged);
}

fn rows_of(cluster: &Cluster, pod: &str) -> Option<BTreeSet<u64>> {
    let address = field(cluster, pod, "/status/podIP");
    let address: Ipv4Addr = address.parse().ok()?;
    postgres::rows(&format!("host={address} port=5432"))
}

/// The primary's pod waits for its node, and the replica has every row meanwhile.
fn the_primary_is_away(cluster: &Cluster, writer: &Writer) {
    let uid = field(cluster, "db-0", "/metadata/uid");
    let cut = PowerCut::now(cluster, &["node-1"]);
    is_missed(cluster, "db-0", &uid, "node-1");
    has_all("db-1", &writer.acknowledged(), || rows_of(cluster, "db-1"));
    cut.end();
    writer.goes_on("after the primary's node was lost");
    assert_eq!(field(cluster, "db-0", "/metadata/uid"), uid);
}

/// Following the advice of `ctl why` creates a new replica on another node.
fn the_replica_is_lost_for_good(cluster: &Cluster, writer: &Writer) {
    let uid = field(cluster, "db-1", "/metadata/uid");
    drop(PowerCut::now(cluster, &["node-2"]));
    is_missed(cluster, "db-1", &uid, "node-2");
    cluster.ok(&["delete", "node/node-2", "pvc/data-db-1"]);
    writer.goes_on("with a new replica");
    assert_eq!(field(cluster, "db-1", "/spec/nodeName"), "node-1");
}

/// Returns a daily schedule in Tokyo time for the next full minute that leaves time for the apply. Tokyo is UTC+9 all year.
fn tonight() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    let minute = (now + 5) / 60 + 1 + 9 * 60;
    format!("{} {} * * *", minute % 60, minute / 60 % 24)
}

/// Asserts that the CronJob has written a dump from which the database can be restored.
fn the_dump_has(cluster: &Cluster, acknowledged: &BTreeSet<u64>) {
    wait_for("a dump", 2 * LIMIT, || {
        let time = text(&cluster.get("cronjob/dump"), "/status/lastSuccessfulTime");
        (!time.is_empty()).then_some(())
    });
    let made = run(postgres::psql(PRIMARY).args(["-c", "create database restored"]));
    assert_eq!(made.code, 0, "{}", made.stderr);
    let restored = format!("{PRIMARY} dbname=restored");
    let dump = data_of(cluster, "dumps").join("last.sql");
    let read = run(postgres::psql(&restored).arg("-f").arg(dump));
    assert_eq!(read.code, 0, "{}", read.stderr);
    has_all("the dump", acknowledged, || postgres::rows(&restored));
}

//! PostgreSQL with a synchronous replica and a nightly dump.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::SystemTime;

use tests::cluster::{run, string_at};
use tests::{Cluster, PowerCut, machine, power, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::{Writer, wait_for_all_rows};
use super::{TIMEOUT, claim_data_dir, pod_field, roll_out, wait_for_lost_node};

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
fn postgres_primary_replica_and_dump_keep_every_row() {
    let name = "postgres_primary_replica_and_dump_keep_every_row";
    if !power::can_cut_power(name, &["ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let is_long = machine::chaos_rounds().is_some();
    let cluster = Cluster::up_with(1, 2, &[]);
    power::move_to_loop_disks(&cluster, &MACHINES);
    postgres::import_image(&cluster);
    // Clients connect through the first node, so the primary must run on the node that survives.
    cluster.ctl_ok(&["cordon", "node-2"]);
    cluster.apply(&postgres::stateful_set(2, 0));
    wait_for("the primary's node", TIMEOUT, || {
        (pod_field(&cluster, "db-0", "/spec/nodeName") == "node-1").then_some(())
    });
    cluster.ctl_ok(&["uncordon", "node-2"]);
    let writer = postgres::start_writer();
    writer.wait_for_progress("at first");
    assert_eq!(pod_field(&cluster, "db-1", "/spec/nodeName"), "node-2");

    roll_out(&cluster, "db", &postgres::stateful_set(2, 1));
    writer.wait_for_progress("after the update");
    PowerCut::now(&cluster, &MACHINES).power_on();
    writer.wait_for_progress("after all machines were off");
    if is_long {
        for node in ["node-1", "node-2", "node-1", "node-2"] {
            PowerCut::now(&cluster, &[node]).power_on();
            writer.wait_for_progress("after a node was off");
        }
        check_primary_outage(&cluster, &writer);
        check_replica_replacement(&cluster, &writer);
    }

    let acknowledged = writer.finish();
    for pod in ["db-0", "db-1"] {
        wait_for_all_rows(pod, &acknowledged, || rows_in_pod(&cluster, pod));
        let twice = claim_data_dir(&cluster, &format!("data-{pod}")).join("twice");
        assert!(!twice.exists(), "two containers used a volume concurrently");
    }
    cluster.apply(&postgres::with_programs(DUMP).replace("SCHEDULE", &next_minute_schedule()));
    if !is_long {
        // The CronJob's next run may be a minute away.
        cluster.ctl_ok(&["create", "job", "now", "--from", "cronjob/dump"]);
    }
    assert_dump_contains(&cluster, &acknowledged);
}

fn rows_in_pod(cluster: &Cluster, pod: &str) -> Option<BTreeSet<u64>> {
    let address = pod_field(cluster, pod, "/status/podIP");
    let address: Ipv4Addr = address.parse().ok()?;
    postgres::rows(&format!("host={address} port=5432"))
}

/// The primary's pod waits for its node, and the replica has every row meanwhile.
fn check_primary_outage(cluster: &Cluster, writer: &Writer) {
    let uid = pod_field(cluster, "db-0", "/metadata/uid");
    let cut = PowerCut::now(cluster, &["node-1"]);
    wait_for_lost_node(cluster, "db-0", &uid, "node-1");
    wait_for_all_rows("db-1", &writer.acknowledged(), || rows_in_pod(cluster, "db-1"));
    cut.power_on();
    writer.wait_for_progress("after the primary's node was lost");
    assert_eq!(pod_field(cluster, "db-0", "/metadata/uid"), uid);
}

/// Following the advice of `ctl why` creates a new replica on another node.
fn check_replica_replacement(cluster: &Cluster, writer: &Writer) {
    let uid = pod_field(cluster, "db-1", "/metadata/uid");
    drop(PowerCut::now(cluster, &["node-2"]));
    wait_for_lost_node(cluster, "db-1", &uid, "node-2");
    cluster.ctl_ok(&["delete", "node/node-2", "pvc/data-db-1"]);
    writer.wait_for_progress("with a new replica");
    assert_eq!(pod_field(cluster, "db-1", "/spec/nodeName"), "node-1");
}

/// Returns a daily schedule in Tokyo time for the next full minute that leaves time for the apply. Tokyo is UTC+9 all year.
fn next_minute_schedule() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    let minute = (now + 5) / 60 + 1 + 9 * 60;
    format!("{} {} * * *", minute % 60, minute / 60 % 24)
}

/// Asserts that the CronJob has written a dump from which the database can be restored.
fn assert_dump_contains(cluster: &Cluster, acknowledged: &BTreeSet<u64>) {
    wait_for("a dump", 2 * TIMEOUT, || {
        let time = string_at(&cluster.get("cronjob/dump"), "/status/lastSuccessfulTime");
        (!time.is_empty()).then_some(())
    });
    let made = run(postgres::psql(PRIMARY).args(["-c", "create database restored"]));
    assert_eq!(made.code, 0, "{}", made.stderr);
    let restored = format!("{PRIMARY} dbname=restored");
    let dump = claim_data_dir(cluster, "dumps").join("last.sql");
    let read = run(postgres::psql(&restored).arg("-f").arg(dump));
    assert_eq!(read.code, 0, "{}", read.stderr);
    wait_for_all_rows("the dump", acknowledged, || postgres::rows(&restored));
}

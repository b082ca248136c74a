//! Patroni with three PostgreSQL servers. Its leader lock is an Endpoints object, which also routes the clients to the primary.

use std::process::Command;

use tests::cluster::{run, string_at};
use tests::tools::{download_directory, download_or_skip};
use tests::{can_run, machine};

use super::fixture::{Fixture, TOOLS, read_manifest};
use crate::databases::postgres;
use crate::databases::writer::wait_for_all_rows;

const PACKAGE: &str = "patroni-4.1.5";
const NAMESPACE: &str = "patroni";
const MEMBERS: [&str; 3] = ["db-0", "db-1", "db-2"];

#[test]
fn patroni_loses_no_row_across_failovers() {
    let test = "patroni_loses_no_row_across_failovers";
    if !can_run(test, TOOLS) || !postgres::is_installed(test) || !install(test) {
        return;
    }
    let fixture = Fixture::up(NAMESPACE, 2);
    fixture
        .cluster
        .apply(&postgres::with_programs(&read_manifest("patroni.yaml", PACKAGE)));
    let first = wait_for_one_primary(&fixture);
    let writer = postgres::start_writer();
    writer.wait_for_progress("at the start");

    assert!(
        fixture.kill_leader() >= MEMBERS.len(),
        "a member was not connected"
    );
    // The first change could be a renewal that was in flight.
    for _ in 0..2 {
        let renewed = annotation(&fixture, "db", "renewTime");
        fixture.wait_until("a renewal of the lock", || {
            annotation(&fixture, "db", "renewTime") != renewed
        });
    }
    writer.wait_for_progress("after the controller's failure");
    assert_eq!(wait_for_one_primary(&fixture), first);
    assert_eq!(timeline(), "00000001", "the primary was demoted");

    // The pod has no grace period, so Patroni cannot release the lock. The cordon keeps its replacement from renewing the lock.
    let node = string_at(&fixture.get(NAMESPACE, &format!("pod/{first}")), "/spec/nodeName");
    fixture.ctl(&["cordon", &node]);
    fixture.ctl(&["delete", &format!("pod/{first}"), "--no-wait"]);
    fixture.wait_until("another primary", || {
        !["", &first].contains(&annotation(&fixture, "db", "leader").as_str())
    });
    writer.wait_for_progress("after the primary's failure");
    fixture.ctl(&["uncordon", &node]);
    assert_ne!(wait_for_one_primary(&fixture), first);
    assert_eq!(timeline(), "00000002");

    let acknowledged = writer.finish();
    for (index, member) in MEMBERS.iter().enumerate() {
        wait_for_all_rows(member, &acknowledged, || postgres::rows(&address(index)));
    }
}

fn install(test: &str) -> bool {
    let mut script = Command::new(machine::root().join("tests/clients/python"));
    // The pods run the distribution's Python, so the compiled modules must match that version.
    script
        .env("PATH", "/usr/bin:/bin")
        .arg(download_directory(PACKAGE));
    download_or_skip(
        test,
        PACKAGE,
        script.args(["patroni==4.1.5", "psycopg2-binary==2.9.13"]),
    )
}

/// Waits until two replicas stream from the primary, one of them synchronously. Checks that PostgreSQL, the lock and the pods' labels
/// agree on the primary, and returns its name.
fn wait_for_one_primary(fixture: &Fixture) -> String {
    let replicas = "select sync_state from pg_stat_replication where state = 'streaming' and application_name like 'db-%' order by 1";
    fixture.wait_until("two replicas", || {
        query(postgres::PRIMARY, replicas) == "async\nsync"
            && !annotation(fixture, "db-sync", "sync_standby").is_empty()
    });
    let leader = annotation(fixture, "db", "leader");
    for (index, member) in MEMBERS.into_iter().enumerate() {
        let (role, in_recovery) = if member == leader {
            ("primary", "f")
        } else {
            ("replica", "t")
        };
        fixture.wait_until(&format!("{member} to be a {role}"), || {
            fixture.get(NAMESPACE, &format!("pod/{member}"))["metadata"]["labels"]["role"] == role
                && query(&address(index), "select pg_is_in_recovery()") == in_recovery
        });
    }
    leader
}

fn annotation(fixture: &Fixture, endpoints: &str, name: &str) -> String {
    let endpoints = fixture.get(NAMESPACE, &format!("endpoints/{endpoints}"));
    string_at(&endpoints, &format!("/metadata/annotations/{name}"))
}

/// Returns the node port of one member.
fn address(index: usize) -> String {
    format!("host=10.89.0.11 port={}", 30440 + index)
}

/// Every promotion starts a new timeline.
fn timeline() -> String {
    query(
        postgres::PRIMARY,
        "select left(pg_walfile_name(pg_current_wal_lsn()), 8)",
    )
}

/// Returns the rows, or the error message.
fn query(server: &str, statement: &str) -> String {
    let output = run(postgres::psql(server).args(["-c", statement]));
    format!("{}{}", output.stdout.trim(), output.stderr)
}

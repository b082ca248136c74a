//! Random sequences of writes, backups, prunes, deletions, moves, restores and crashes on one claim of a real cluster.
//!
//! Every retained snapshot must read back equal, the retention must keep the last good snapshot of each history, and a pod must start only
//! with the data that the user expects. A seed determines the steps and the files, but not the exact moment of a kill.
//!
//! A regular run has one short sequence. `BULKHEAD_CHAOS_ROUNDS` sets a number of long sequences, and `BULKHEAD_SEED` the first seed.

mod fixture;
mod operation;
mod oracle;
mod steps;

use std::collections::BTreeSet;
use std::panic::{catch_unwind, resume_unwind};
use std::time::Instant;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{can_run, machine, wait_until};

use self::fixture::Fixture;
use self::oracle::Oracle;
use self::steps::{Crash, Source, Step};

/// Its short sequence backs up a recreated claim, and kills an agent, the leader and a worker.
const FIRST_SEED: u64 = 12438;
/// The number of sets of all operations in a long sequence.
const LONG_SETS: usize = 3;

#[test]
fn random_operations_and_crashes_lose_no_data() {
    if !can_run(
        "random_operations_and_crashes_lose_no_data",
        &["ip", "nft", "restic"],
    ) {
        return;
    }
    let first = std::env::var("BULKHEAD_SEED").map_or(FIRST_SEED, |seed| seed.parse().expect("a number"));
    let (run, sets, setting): (fn(u64, &[Step]), _, _) = match machine::chaos_rounds() {
        Some(_) => (run_long, LONG_SETS, " BULKHEAD_CHAOS_ROUNDS=1"),
        None => (run_short, 1, ""),
    };
    for seed in (first..).take(machine::chaos_rounds().unwrap_or(1)) {
        let steps = steps::generate(seed, sets);
        println!("seed {seed}");
        if let Err(panic) = catch_unwind(|| run(seed, &steps)) {
            eprintln!("--- repeat these steps with BULKHEAD_SEED={seed}{setting}");
            steps.iter().for_each(|step| eprintln!("{step:?}"));
            resume_unwind(panic);
        }
    }
}

fn run_short(seed: u64, steps: &[Step]) {
    let mut model = Model::new(seed, 1);
    steps.iter().for_each(|step| model.step(*step));
    model.check_with_restic();
    model.await_cleanup();
}

fn run_long(seed: u64, steps: &[Step]) {
    let mut model = Model::new(seed, 3);
    for step in steps {
        model.step(*step);
        // A later backup could repair or expire a damaged snapshot.
        if matches!(step, Step::Backup { .. } | Step::Prune(_)) {
            model.check_with_restic();
        }
    }
    for position in 0..model.oracle.snapshots.len() {
        model.step(Step::Restore {
            source: Source::Snapshot(position),
            overwrite: true,
            crash: None,
        });
    }
    model.await_cleanup();
}

struct Model {
    fixture: Fixture,
    oracle: Oracle,
    keep_last: usize,
    started: Instant,
}

impl Model {
    fn new(seed: u64, controllers: u32) -> Self {
        let keep_last = if seed % 3 == 2 { 2 } else { 1 };
        let mut model = Self {
            started: Instant::now(),
            fixture: Fixture::new(controllers, keep_last),
            oracle: Oracle::default(),
            keep_last,
        };
        model.check_new_pod();
        model
    }

    fn step(&mut self, step: Step) {
        println!("{:.1?}: {step:?}", self.started.elapsed());
        match step {
            Step::Write(seed) => return self.write(&steps::write_script(seed)),
            Step::Wipe => return self.write("rm -rf ./*"),
            Step::Backup { consistency, crash } => self.back_up(consistency, crash),
            Step::Prune(position) => self.prune(position),
            Step::Recreate => self.recreate(),
            Step::Recover { source, crash } => self.recover(source, crash),
            Step::Restore {
                source,
                overwrite,
                crash,
            } => self.restore(source, overwrite, crash),
            Step::Move(crash) => self.move_volume(crash),
        }
        let expected = BTreeSet::from_iter(self.oracle.snapshots.iter().map(|it| it.id.clone()));
        assert_eq!(self.fixture.stored_snapshots(), expected, "the stored snapshots");
    }

    fn write(&mut self, script: &str) {
        self.oracle.volume.listing = self.fixture.write(script);
    }

    fn back_up(&mut self, consistency: &str, crash: Option<Crash>) {
        let status = operation::run(
            &self.fixture,
            &format!("backup data --consistency {consistency}"),
            crash,
        );
        assert_succeeded(&status);
        self.oracle.back_up(string_at(&status, "/snapshot"));
        self.oracle
            .expire(self.keep_last, &self.fixture.stored_snapshots());
        // A crash may postpone the retention until the next backup.
        if crash.is_none() {
            self.oracle.check_retention_is_complete(self.keep_last);
        }
        self.check_pod();
    }

    fn prune(&mut self, position: usize) {
        let command = match self.oracle.snapshots.len() {
            1 => "prune".to_owned(),
            count => format!(
                "forget {} --prune",
                self.oracle.snapshots.remove(position % count).id
            ),
        };
        self.fixture.restic(&format!("{command} --max-unused 0"));
    }

    fn recreate(&mut self) {
        self.fixture.replace_claim();
        // A failed restore would hold the pod. Deleting it is the request for an empty volume.
        self.fixture.ctl("delete volumerestores --all");
        self.oracle.recreate();
        self.fixture.create_workload();
        self.check_new_pod();
    }

    fn recover(&mut self, source: Source, crash: Option<Crash>) {
        self.fixture.replace_claim();
        let status = operation::run(&self.fixture, "restore data --snapshot 00000000", None);
        assert_eq!(status["phase"], "Failed", "{status}");
        self.fixture.create_workload();
        self.fixture
            .cluster
            .wait_for_object("pod/db-0", "a scheduling decision", |pod| {
                pod["status"]["conditions"].is_array()
            });
        let command = format!("restore data --node {}", self.fixture.node);
        let status = self.run_restore(&command, source, crash);
        self.check_restored(&status, None);
    }

    fn restore(&mut self, source: Source, overwrite: bool, crash: Option<Crash>) {
        let command = if overwrite {
            "restore data --overwrite"
        } else {
            "restore data"
        };
        let status = self.run_restore(command, source, crash);
        let has_files = [" regular ", " symbolic link ", " fifo "]
            .into_iter()
            .any(|kind| self.oracle.volume.listing.contains(kind));
        if overwrite || !has_files {
            // A node that stays down beyond its lease loses its pod, whose successor may start before the restore completes.
            let replaced = crash.map(|_| self.oracle.volume.listing.clone());
            self.check_restored(&status, replaced);
        } else {
            assert!(has_failed_with(&status, "--overwrite"), "{status}");
            self.check_pod();
        }
    }

    /// Checks the choice of the snapshot. If the user must choose, repeats the restore with the oldest one.
    fn run_restore(&self, command: &str, source: Source, crash: Option<Crash>) -> Value {
        if let Source::Snapshot(position) = source {
            let id = &self.oracle.snapshots[position % self.oracle.snapshots.len()].id;
            let status = operation::run(&self.fixture, &format!("{command} --snapshot {id}"), crash);
            assert!(
                status["phase"] == "Failed" || status["snapshot"] == *id,
                "{status}"
            );
            return status;
        }
        let status = operation::run(&self.fixture, command, crash);
        if self.oracle.is_ambiguous() && has_failed_with(&status, "--snapshot") {
            return self.run_restore(command, Source::Snapshot(0), crash);
        }
        if status["phase"] == "Succeeded" {
            self.oracle.check_default(&string_at(&status, "/snapshot"));
        }
        status
    }

    fn move_volume(&mut self, crash: Option<Crash>) {
        let target = self.fixture.other_node();
        assert_succeeded(&operation::run(
            &self.fixture,
            &format!("move data --to {target}"),
            crash,
        ));
        self.check_new_pod();
        assert_eq!(self.fixture.node, target);
    }

    /// Pods may have started with the `replaced` listing, but not after a pod has started with the restored one.
    fn check_restored(&mut self, status: &Value, replaced: Option<String>) {
        assert_succeeded(status);
        self.oracle.restore(&string_at(status, "/snapshot"));
        let starts = self.await_pod();
        let (_, earlier) = starts.split_last().expect("the record of a new pod");
        let before_restore = earlier.iter().take_while(|it| Some(*it) == replaced.as_ref());
        self.check_starts(&starts[before_restore.count()..]);
    }

    fn check_new_pod(&mut self) {
        let starts = self.await_pod();
        assert!(!starts.is_empty(), "no pod has recorded its start");
        self.check_starts(&starts);
    }

    fn check_pod(&mut self) {
        let starts = self.await_pod();
        self.check_starts(&starts);
    }

    /// Checks the pod's current data, and returns the listings at the starts since the last call.
    fn await_pod(&mut self) -> Vec<String> {
        assert_same_files(
            "the volume",
            &self.fixture.await_pod(),
            &self.oracle.volume.listing,
        );
        self.fixture.take_starts()
    }

    fn check_starts(&self, starts: &[String]) {
        for listing in starts {
            assert_same_files(
                "the volume at the start of a pod",
                listing,
                &self.oracle.volume.listing,
            );
        }
    }

    fn check_with_restic(&self) {
        self.fixture.restic("--no-lock check --read-data");
        for snapshot in &self.oracle.snapshots {
            let listing = self.fixture.read_with_restic(&snapshot.id);
            assert_same_files(
                &format!("restic's copy of {}", snapshot.id),
                &listing,
                &snapshot.data.listing,
            );
        }
    }

    fn await_cleanup(&self) {
        let mut printed = String::new();
        wait_until("staged and replaced volumes to be deleted", || {
            let reports = fixture::NODES.map(|node| {
                self.fixture.cluster.get(&format!("node/{node}"))["status"]["volumes"].to_string()
            });
            let volumes = self.fixture.ctl("get pv -o yaml") + &reports.join("\n");
            if volumes != printed {
                println!("{volumes}");
                printed = volumes;
            }
            self.fixture.ctl("get pv -o name").lines().count() == 1
        });
    }
}

fn has_failed_with(status: &Value, hint: &str) -> bool {
    status["phase"] == "Failed" && string_at(status, "/message").contains(hint)
}

#[track_caller]
fn assert_succeeded(status: &Value) {
    assert_eq!(status["phase"], "Succeeded", "{status}");
}

#[track_caller]
fn assert_same_files(subject: &str, actual: &str, expected: &str) {
    let [found, wanted] = [actual, expected].map(|listing| BTreeSet::from_iter(listing.lines()));
    assert!(
        actual == expected,
        "{subject} lacks {:#?}\nand has {:#?}",
        &wanted - &found,
        &found - &wanted
    );
}

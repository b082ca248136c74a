//! Runs PostgreSQL on a PersistentVolumeClaim while agents, monitors, controllers and the database are killed, its pod is deleted and
//! updated, and other volumes are created, expanded and deleted.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::text;
use tests::{Cluster, can_run, kernel, machine, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::has_all;
use super::{LIMIT, Seeded, size, volumes};

/// The faults of a regular run: each main kind once.
const BLOWS: usize = 6;
/// The faults of each round in the chaos lane.
const BLOWS_A_ROUND: usize = 10;
/// A fixed seed makes the order of the faults reproducible.
const SEED: u64 = 0x0dd_ba11;
/// The longest pause between two faults.
const PAUSE_MS_MAX: u64 = 600;

/// A volume that is created and deleted beside the database's.
const SCRAP: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: scrap-NUMBER, labels: {app: scrap}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: scrap-NUMBER, labels: {app: scrap}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: hello:1
      command: [sh, -c, 'echo NUMBER >/data/row; exec sleep 3600']
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: scrap-NUMBER}}]
";

/// Injects the faults of one round, which the seed selects.
struct Blows<'a> {
    cluster: &'a Cluster,
    seeded: Seeded,
    /// The numbers of the additional volumes.
    scraps: Vec<usize>,
}

impl Blows<'_> {
    /// Injects fault `number`. Each kind occurs once before the seed selects.
    fn strike(&mut self, number: usize) {
        let kind = match number {
            0..6 => number as u64,
            _ => self.seeded.below(8),
        };
        std::thread::sleep(Duration::from_millis(self.seeded.below(PAUSE_MS_MAX))); // a random moment
        match kind {
            0 => self.make(number),
            1 => self.kill("the agent", &[self.cluster.process("node-1").pid]),
            2 => self.kill("all monitors", &monitors(self.cluster)),
            3 => self.change(
                "grow the volume",
                &["patch", "pvc/data-db-0", "-p", &size(number + 2)],
            ),
            4 => self.change("delete the pod", &["delete", "pod/db-0", "--no-wait"]),
            5 => self.update(number),
            6 => self.kill("the controller", &[self.cluster.process("controller-1").pid]),
            _ => self.kill(
                "all containers",
                &self.cluster.members(&format!("/bulkhead-{}", self.cluster.name)),
            ),
        }
        if self.scraps.len() > 2 || self.seeded.below(2) == 0 {
            self.unmake();
        }
    }

    fn kill(&self, what: &str, pids: &[i32]) {
        println!("kill {what}: {pids:?}");
        for pid in pids {
            let killed = kill(Pid::from_raw(*pid), Signal::SIGKILL);
            assert!(matches!(killed, Ok(()) | Err(Errno::ESRCH)), "{killed:?}");
        }
        wait_for("all processes to restart", LIMIT, || {
            let ended = !pids.iter().any(|pid| kernel::runs(*pid));
            (ended && self.cluster.try_bring_up().code == 0).then_some(())
        });
    }

    /// Retries until the change is accepted, because a restarted controller may not be the leader yet.
    fn change(&self, what: &str, words: &[&str]) {
        println!("{what}");
        wait_for(what, LIMIT, || (self.cluster.ctl(words).code == 0).then_some(()));
    }

    fn apply(&self, what: &str, manifest: &str) {
        let path = self.cluster.manifest("blow.yaml", manifest);
        self.change(what, &["apply", "-f", &path.display().to_string()]);
    }

    fn update(&self, number: usize) {
        self.apply("update the pod", &postgres::set(1, number));
    }

    fn make(&mut self, number: usize) {
        self.apply("create a volume", &SCRAP.replace("NUMBER", &number.to_string()));
        self.scraps.push(number);
    }

    fn unmake(&mut self) {
        if let Some(scrap) = self.scraps.pop() {
            let (pod, claim) = (format!("pod/scrap-{scrap}"), format!("pvc/scrap-{scrap}"));
            self.change("delete a volume", &["delete", &pod, &claim, "--no-wait"]);
        }
    }
}

/// Returns the pids of the cluster's monitors.
fn monitors(cluster: &Cluster) -> Vec<i32> {
    let run = format!("/run/bulkhead/{}/", cluster.name);
    let is_monitor = |pid: &i32| {
        let line = kernel::command_line(*pid);
        let program = line
            .first()
            .is_some_and(|word| word.ends_with("bulkhead-runtime"));
        program && line.iter().any(|word| word.contains(&run))
    };
    kernel::processes().into_iter().filter(is_monitor).collect()
}

#[test]
fn a_database_loses_no_acknowledged_row_whatever_is_killed() {
    let name = "a_database_loses_no_acknowledged_row_whatever_is_killed";
    if !can_run(name, &["ip", "nft", "ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let blows = machine::chaos_rounds().map_or(BLOWS, |rounds| BLOWS_A_ROUND * rounds);
    let cluster = Cluster::up(1, 1);
    postgres::import(&cluster);
    cluster.apply(&postgres::set(1, 0));
    let writer = postgres::writer();
    writer.goes_on("at first");
    let first = volumes(&cluster);
    let [volume] = &first[..] else {
        panic!("one volume: {first:?}")
    };
    let inode = |path: &Path| path.join("data").metadata().expect("the volume").ino();
    let made = inode(volume);
    let mut all = Blows {
        cluster: &cluster,
        seeded: Seeded(SEED),
        scraps: Vec::new(),
    };
    for number in 0..blows {
        all.strike(number);
    }
    writer.goes_on("after the last fault");
    while !all.scraps.is_empty() {
        all.unmake();
    }
    cluster.all_ready("app=db", 1, LIMIT);
    assert_eq!(inode(volume), made, "the volume was recreated");
    assert!(
        !volume.join("data/twice").exists(),
        "two containers used the volume concurrently"
    );
    wait_for("the other volumes to be deleted", LIMIT, || {
        (volumes(&cluster) == first).then_some(())
    });
    has_all("db-0", &writer.finish(), || postgres::rows(PRIMARY));
    cluster.ok(&["delete", "sts/db", "pvc/data-db-0"]);
    wait_for("the volume to be deleted with its claim", LIMIT, || {
        volumes(&cluster).is_empty().then_some(())
    });
    let claim = text(&cluster.get("pvc/data-db-0"), "/metadata/name");
    assert_eq!(claim, "", "the claim was recreated");
}

//! Runs PostgreSQL on a PersistentVolumeClaim while agents, monitors, controllers and the database are killed, its pod is deleted and
//! updated, and other volumes are created, expanded and deleted.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::string_at;
use tests::{Cluster, can_run, kernel, machine, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::wait_for_all_rows;
use super::{SeededRng, TIMEOUT, list_volumes, resize_patch};

/// The faults of a regular run: each main kind once.
const FAULTS: usize = 6;
/// The faults of each round in the chaos lane.
const FAULTS_PER_ROUND: usize = 10;
/// A fixed seed makes the order of the faults reproducible.
const SEED: u64 = 0x0dd_ba11;
/// The longest pause between two faults.
const PAUSE_MS_MAX: u64 = 600;

/// A volume that is created and deleted beside the database's.
const SCRATCH_VOLUME: &str = "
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
struct FaultInjector<'a> {
    cluster: &'a Cluster,
    rng: SeededRng,
    /// The numbers of the additional volumes.
    scratch_volumes: Vec<usize>,
}

impl FaultInjector<'_> {
    /// Injects fault `number`. Each kind occurs once before the seed selects.
    fn inject(&mut self, number: usize) {
        let kind = match number {
            0..6 => number as u64,
            _ => self.rng.below(8),
        };
        std::thread::sleep(Duration::from_millis(self.rng.below(PAUSE_MS_MAX))); // a random moment
        match kind {
            0 => self.create_volume(number),
            1 => self.kill("the agent", &[self.cluster.process("node-1").pid]),
            2 => self.kill("all monitors", &monitor_pids(self.cluster)),
            3 => self.retry_ctl(
                "grow the volume",
                &["patch", "pvc/data-db-0", "-p", &resize_patch(number + 2)],
            ),
            4 => self.retry_ctl("delete the pod", &["delete", "pod/db-0", "--no-wait"]),
            5 => self.update(number),
            6 => self.kill("the controller", &[self.cluster.process("controller-1").pid]),
            _ => self.kill(
                "all containers",
                &self
                    .cluster
                    .cgroup_pids(&format!("/bulkhead-{}", self.cluster.name)),
            ),
        }
        if self.scratch_volumes.len() > 2 || self.rng.below(2) == 0 {
            self.delete_volume();
        }
    }

    fn kill(&self, what: &str, pids: &[i32]) {
        println!("kill {what}: {pids:?}");
        for pid in pids {
            let killed = kill(Pid::from_raw(*pid), Signal::SIGKILL);
            assert!(matches!(killed, Ok(()) | Err(Errno::ESRCH)), "{killed:?}");
        }
        wait_for("all processes to restart", TIMEOUT, || {
            let ended = !pids.iter().any(|pid| kernel::is_running(*pid));
            (ended && self.cluster.try_bring_up().code == 0).then_some(())
        });
    }

    /// Retries until the change is accepted, because a restarted controller may not be the leader yet.
    fn retry_ctl(&self, what: &str, words: &[&str]) {
        println!("{what}");
        wait_for(what, TIMEOUT, || {
            (self.cluster.ctl(words).code == 0).then_some(())
        });
    }

    fn apply(&self, what: &str, manifest: &str) {
        let path = self.cluster.write_file("blow.yaml", manifest);
        self.retry_ctl(what, &["apply", "-f", &path.display().to_string()]);
    }

    fn update(&self, number: usize) {
        self.apply("update the pod", &postgres::stateful_set(1, number));
    }

    fn create_volume(&mut self, number: usize) {
        self.apply(
            "create a volume",
            &SCRATCH_VOLUME.replace("NUMBER", &number.to_string()),
        );
        self.scratch_volumes.push(number);
    }

    fn delete_volume(&mut self) {
        if let Some(scrap) = self.scratch_volumes.pop() {
            let (pod, claim) = (format!("pod/scrap-{scrap}"), format!("pvc/scrap-{scrap}"));
            self.retry_ctl("delete a volume", &["delete", &pod, &claim, "--no-wait"]);
        }
    }
}

/// Returns the pids of the cluster's monitors.
fn monitor_pids(cluster: &Cluster) -> Vec<i32> {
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
fn postgres_loses_no_acknowledged_row_when_processes_are_killed() {
    let name = "postgres_loses_no_acknowledged_row_when_processes_are_killed";
    if !can_run(name, &["ip", "nft", "ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let faults = machine::chaos_rounds().map_or(FAULTS, |rounds| FAULTS_PER_ROUND * rounds);
    let cluster = Cluster::up(1, 1);
    postgres::import_image(&cluster);
    cluster.apply(&postgres::stateful_set(1, 0));
    let writer = postgres::start_writer();
    writer.wait_for_progress("at first");
    let first = list_volumes(&cluster);
    let [volume] = &first[..] else {
        panic!("one volume: {first:?}")
    };
    let inode = |path: &Path| path.join("data").metadata().expect("the volume").ino();
    let original_inode = inode(volume);
    let mut all = FaultInjector {
        cluster: &cluster,
        rng: SeededRng(SEED),
        scratch_volumes: Vec::new(),
    };
    for number in 0..faults {
        all.inject(number);
    }
    writer.wait_for_progress("after the last fault");
    while !all.scratch_volumes.is_empty() {
        all.delete_volume();
    }
    cluster.wait_all_ready("app=db", 1, TIMEOUT);
    assert_eq!(inode(volume), original_inode, "the volume was recreated");
    assert!(
        !volume.join("data/twice").exists(),
        "two containers used the volume concurrently"
    );
    wait_for("the other volumes to be deleted", TIMEOUT, || {
        (list_volumes(&cluster) == first).then_some(())
    });
    wait_for_all_rows("db-0", &writer.finish(), || postgres::rows(PRIMARY));
    cluster.ctl_ok(&["delete", "sts/db", "pvc/data-db-0"]);
    wait_for("the volume to be deleted with its claim", TIMEOUT, || {
        list_volumes(&cluster).is_empty().then_some(())
    });
    let claim = string_at(&cluster.get("pvc/data-db-0"), "/metadata/name");
    assert_eq!(claim, "", "the claim was recreated");
}

//! Cuts the power or kills the agent while volumes are created, expanded and deleted. PostgreSQL writes to another volume meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::string_at;
use tests::{Cluster, PowerCut, kernel, machine, patient, power, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::wait_for_all_rows;
use super::{SeededRng, TIMEOUT, claim_data_dir, list_volumes, resize_patch};

/// The faults of a regular run: one power cut during each of the three operations.
const FAULTS: usize = 3;
/// The faults of each round in the chaos lane. The first ten cut the power, and the others kill the agent.
const FAULTS_PER_ROUND: usize = 15;
const CUTS_PER_ROUND: usize = 10;
const SEED: u64 = 0xb1ac_0075;
/// The latest time of a timed fault after the start of `ctl`. It is long enough for the operation to complete.
const TIMED_DELAY_US_MAX: u64 = 150_000;
/// Some faults are triggered by a change in the node's volume directory. They are delayed by up to 2^N microseconds, where N is this value.
/// The delay is chosen on a logarithmic scale, so it hits steps that take microseconds as often as syncs that take milliseconds.
const TRIGGERED_DELAY_BITS_MAX: u64 = 15;
/// The polling interval for changes in the node's volume directory.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// A volume whose first pod writes a unique mark to it, and signals when the mark is synced.
const SCRATCH_VOLUME: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: scrap-NUMBER}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: scrap-NUMBER}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: hello:1
      command:
        - sh
        - -ec
        - |
          cd /data
          if [ ! -e mark ]; then
            cat /proc/sys/kernel/random/uuid >new
            sync new && mv new mark && sync .
          fi
          touch synced
          exec sleep 3600
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: scrap-NUMBER}}]
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VolumeOperation {
    Create,
    Expand,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The machines that lose power: the node, or also the controller.
    CutPower(&'static [&'static str]),
    KillAgent,
}

/// An additional volume, in its state after its pod has written the mark.
struct ScratchVolume {
    name: String,
    data: PathBuf,
    mark: String,
}

impl ScratchVolume {
    /// Waits until the volume's pod has written the mark.
    fn wait_until_marked(cluster: &Cluster, name: String) -> Self {
        cluster.wait_ready(&name);
        let data = claim_data_dir(cluster, &name);
        wait_for("the mark of a volume", TIMEOUT, || {
            data.join("synced").exists().then_some(())
        });
        let mark = fs::read_to_string(data.join("mark")).expect("the mark");
        Self { name, data, mark }
    }

    fn assert_intact(&self) {
        let mark = fs::read_to_string(self.data.join("mark"));
        assert_eq!(
            mark.ok().as_ref(),
            Some(&self.mark),
            "{} was lost or recreated",
            self.name
        );
    }
}

struct FaultInjector<'a> {
    cluster: &'a Cluster,
    rng: SeededRng,
    /// The existing scratch volumes, oldest first.
    scratch_volumes: Vec<ScratchVolume>,
    /// How often each intermediate state was found on disk after a fault.
    stage_counts: BTreeMap<String, usize>,
    cuts: usize,
    cuts_that_lost_writes: usize,
}

impl FaultInjector<'_> {
    /// Starts an operation, injects the fault, and then completes the operation.
    fn inject(&mut self, number: usize, work: VolumeOperation, fault: Fault) {
        println!("{number}: {fault:?} in {work:?}");
        let cluster = self.cluster;
        let (name, gibibytes) = (format!("scrap-{number}"), number + 2);
        let words = match work {
            VolumeOperation::Create => {
                let path = cluster.write_file(
                    "scrap.yaml",
                    &SCRATCH_VOLUME.replace("NUMBER", &number.to_string()),
                );
                vec!["apply".into(), "-f".into(), path.display().to_string()]
            }
            VolumeOperation::Expand => vec![
                "patch".into(),
                "pvc/data-db-0".into(),
                "-p".into(),
                resize_patch(gibibytes),
            ],
            VolumeOperation::Delete => {
                let name = self.scratch_volumes.remove(0).name;
                let words = format!("delete pod/{name} pvc/{name} --no-wait --ignore-not-found");
                words.split(' ').map(str::to_owned).collect()
            }
        };
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let before = list_volumes(cluster);
        let mut child = None;
        let mut moment = || child = Some(start_operation(cluster, &mut self.rng, work, &words));
        let cut = match fault {
            Fault::CutPower(machines) => Some(PowerCut::after(cluster, machines, moment)),
            Fault::KillAgent => {
                let agent = cluster.process("node-1").pid;
                moment();
                kill(Pid::from_raw(agent), Signal::SIGKILL).expect("the agent runs");
                wait_for("the agent to exit", TIMEOUT, || {
                    (!kernel::is_running(agent)).then_some(())
                });
                None
            }
        };
        self.record_stage(work, &before);
        self.scratch_volumes.iter().for_each(ScratchVolume::assert_intact);
        match cut {
            Some(cut) => {
                self.cuts += 1;
                self.cuts_that_lost_writes += usize::from(cut.has_lost_writes);
                cut.power_on();
            }
            None => cluster.bring_up(),
        }
        // An operation that `ctl` has confirmed is not repeated.
        if !child
            .expect("the operation was started")
            .wait()
            .expect("ctl")
            .success()
        {
            wait_for("the operation to be accepted", TIMEOUT, || {
                (cluster.ctl(&words).code == 0).then_some(())
            });
        }
        match work {
            VolumeOperation::Create => self
                .scratch_volumes
                .push(ScratchVolume::wait_until_marked(cluster, name)),
            VolumeOperation::Expand => wait_for("the claim to grow", TIMEOUT, || {
                let size = string_at(&cluster.get("pvc/data-db-0"), "/status/capacity/storage");
                (size == format!("{gibibytes}Gi")).then_some(())
            }),
            VolumeOperation::Delete => {}
        }
        self.wait_for_no_orphaned_volume();
    }

    /// Records the stage that the operation had reached on disk.
    fn record_stage(&mut self, work: VolumeOperation, before: &[PathBuf]) {
        let after = list_volumes(self.cluster);
        let has = |begin: &str| {
            let mut names = after.iter().filter_map(|path| path.file_name()?.to_str());
            names.any(|name| name.starts_with(begin))
        };
        let stage = match work {
            VolumeOperation::Expand => return,
            _ if has(".new-") || has(".gone-") => "half done",
            _ if after == before => "not on the disk",
            _ => "done on the disk",
        };
        *self.stage_counts.entry(format!("{work:?} {stage}")).or_default() += 1;
    }

    /// Waits until the node and the cluster have exactly the volumes of the claims.
    fn wait_for_no_orphaned_volume(&self) {
        let wanted = self.scratch_volumes.len() + 1;
        wait_for("as many volumes as claims", TIMEOUT, || {
            let is_so =
                list_volumes(self.cluster).len() == wanted && self.cluster.list("pv", "").len() == wanted;
            is_so.then_some(())
        });
    }
}

/// Starts `ctl`, and returns at a random moment of its operation.
fn start_operation(
    cluster: &Cluster,
    seeded: &mut SeededRng,
    work: VolumeOperation,
    words: &[&str],
) -> Child {
    let before = list_volumes(cluster);
    let child = cluster.command(words).stdout(Stdio::null()).spawn().expect("ctl");
    // An expansion does not change the list of volumes.
    let pause = if work == VolumeOperation::Expand || seeded.below(3) == 0 {
        seeded.below(TIMED_DELAY_US_MAX)
    } else {
        let end = Instant::now() + patient(TIMEOUT);
        while list_volumes(cluster) == before {
            assert!(Instant::now() < end, "the node does not begin to {work:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
        let bits = seeded.below(TRIGGERED_DELAY_BITS_MAX + 1);
        seeded.below(1 << bits)
    };
    std::thread::sleep(Duration::from_micros(pause));
    child
}

#[test]
fn power_cuts_during_volume_operations_lose_and_leak_nothing() {
    let name = "power_cuts_during_volume_operations_lose_and_leak_nothing";
    if !power::can_cut_power(name, &["ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    power::move_to_loop_disks(&cluster, &["node-1", "controller-1"]);
    postgres::import_image(&cluster);
    cluster.apply(&postgres::stateful_set(1, 0));
    let writer = postgres::start_writer();
    writer.wait_for_progress("at first");
    let data = claim_data_dir(&cluster, "data-db-0");
    let mut injector = FaultInjector {
        cluster: &cluster,
        rng: SeededRng(SEED),
        scratch_volumes: Vec::new(),
        stage_counts: BTreeMap::new(),
        cuts: 0,
        cuts_that_lost_writes: 0,
    };
    for number in 0..machine::chaos_rounds().map_or(FAULTS, |rounds| FAULTS_PER_ROUND * rounds) {
        let work = match (number, injector.scratch_volumes.len()) {
            (1, _) => VolumeOperation::Expand,
            (2, _) | (_, 3..) => VolumeOperation::Delete,
            (_, 0) => VolumeOperation::Create,
            _ => [
                VolumeOperation::Create,
                VolumeOperation::Create,
                VolumeOperation::Expand,
                VolumeOperation::Delete,
                VolumeOperation::Delete,
            ][injector.rng.below(5) as usize],
        };
        let fault = match number % FAULTS_PER_ROUND {
            CUTS_PER_ROUND.. => Fault::KillAgent,
            1 | 5 | 8 => Fault::CutPower(&["node-1", "controller-1"]),
            _ => Fault::CutPower(&["node-1"]),
        };
        injector.inject(number, work, fault);
        writer.wait_for_progress("after the fault");
        let events = cluster.ctl_ok(&["events"]);
        assert!(
            !events.contains("Back-off 4s"),
            "power cuts increased the restart back-off: {events}"
        );
    }
    let (cuts, lossy) = (injector.cuts, injector.cuts_that_lost_writes);
    println!(
        "{lossy} of {cuts} cuts lost an unsynced write; stages at the faults: {:?}",
        injector.stage_counts
    );
    assert!(2 * lossy > cuts, "cuts lose nothing here, so they prove nothing");
    wait_for_all_rows("db-0", &writer.finish(), || postgres::rows(PRIMARY));
    assert_eq!(claim_data_dir(&cluster, "data-db-0"), data);
    assert!(
        !data.join("twice").exists(),
        "two containers used the volume concurrently"
    );
    injector
        .scratch_volumes
        .iter()
        .for_each(ScratchVolume::assert_intact);
}

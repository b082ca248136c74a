//! Cuts the power or kills the agent while volumes are created, expanded and deleted. PostgreSQL writes to another volume meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::text;
use tests::{Cluster, PowerCut, kernel, machine, power, wait_for};

use super::postgres::{self, PRIMARY};
use super::writer::has_all;
use super::{LIMIT, Seeded, data_of, size, volumes};

/// The faults of a regular run: one power cut during each of the three operations.
const BLOWS: usize = 3;
/// The faults of each round in the chaos lane. The first ten cut the power, and the others kill the agent.
const BLOWS_A_ROUND: usize = 15;
const CUTS_A_ROUND: usize = 10;
const SEED: u64 = 0xb1ac_0075;
/// The latest time of a timed fault after the start of `ctl`. It is long enough for the operation to complete.
const LATE_US_MAX: u64 = 150_000;
/// A fault that is triggered by a change of the node's volumes is delayed by up to 2 to this power, in microseconds. The logarithmic
/// scale hits steps of microseconds as often as syncs of milliseconds.
const SOON_BITS_MAX: u64 = 15;
/// The polling interval for such a change.
const LOOK_EVERY: Duration = Duration::from_micros(100);

/// A volume whose first pod writes a unique mark to it, and signals when the mark is synced.
const SCRAP: &str = "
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
enum Work {
    Make,
    Grow,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Blow {
    /// The machines that lose power: the node, or also the controller.
    Cut(&'static [&'static str]),
    KillAgent,
}

/// An additional volume, in its state after its pod has written the mark.
struct Scrap {
    name: String,
    data: PathBuf,
    mark: String,
}

impl Scrap {
    /// Waits until the volume's pod has written the mark.
    fn of(cluster: &Cluster, name: String) -> Self {
        cluster.ready(&name);
        let data = data_of(cluster, &name);
        wait_for("the mark of a volume", LIMIT, || {
            data.join("synced").exists().then_some(())
        });
        let mark = fs::read_to_string(data.join("mark")).expect("the mark");
        Self { name, data, mark }
    }

    fn is_itself(&self) {
        let mark = fs::read_to_string(self.data.join("mark"));
        assert_eq!(
            mark.ok().as_ref(),
            Some(&self.mark),
            "{} was lost or recreated",
            self.name
        );
    }
}

struct Story<'a> {
    cluster: &'a Cluster,
    seeded: Seeded,
    /// The oldest first.
    scraps: Vec<Scrap>,
    /// How often each intermediate state was found on disk after a fault.
    found: BTreeMap<String, usize>,
    cuts: usize,
    cuts_that_lost_writes: usize,
}

impl Story<'_> {
    /// Starts an operation, injects the fault, and then completes the operation.
    fn strike(&mut self, number: usize, work: Work, blow: Blow) {
        println!("{number}: {blow:?} in {work:?}");
        let cluster = self.cluster;
        let (name, gibibytes) = (format!("scrap-{number}"), number + 2);
        let words = match work {
            Work::Make => {
                let path = cluster.manifest("scrap.yaml", &SCRAP.replace("NUMBER", &number.to_string()));
                vec!["apply".into(), "-f".into(), path.display().to_string()]
            }
            Work::Grow => vec![
                "patch".into(),
                "pvc/data-db-0".into(),
                "-p".into(),
                size(gibibytes),
            ],
            Work::Delete => {
                let name = self.scraps.remove(0).name;
                let words = format!("delete pod/{name} pvc/{name} --no-wait --ignore-not-found");
                words.split(' ').map(str::to_owned).collect()
            }
        };
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let before = volumes(cluster);
        let mut asked = None;
        let mut moment = || asked = Some(begin(cluster, &mut self.seeded, work, &words));
        let cut = match blow {
            Blow::Cut(machines) => Some(PowerCut::after(cluster, machines, moment)),
            Blow::KillAgent => {
                let agent = cluster.process("node-1").pid;
                moment();
                kill(Pid::from_raw(agent), Signal::SIGKILL).expect("the agent runs");
                wait_for("the agent to exit", LIMIT, || {
                    (!kernel::runs(agent)).then_some(())
                });
                None
            }
        };
        self.note(work, &before);
        self.scraps.iter().for_each(Scrap::is_itself);
        match cut {
            Some(cut) => {
                self.cuts += 1;
                self.cuts_that_lost_writes += usize::from(cut.has_lost_writes);
                cut.end();
            }
            None => cluster.bring_up(),
        }
        // An operation that `ctl` has confirmed is not repeated.
        if !asked
            .expect("the operation was started")
            .wait()
            .expect("ctl")
            .success()
        {
            wait_for("the operation to be accepted", LIMIT, || {
                (cluster.ctl(&words).code == 0).then_some(())
            });
        }
        match work {
            Work::Make => self.scraps.push(Scrap::of(cluster, name)),
            Work::Grow => wait_for("the claim to grow", LIMIT, || {
                let size = text(&cluster.get("pvc/data-db-0"), "/status/capacity/storage");
                (size == format!("{gibibytes}Gi")).then_some(())
            }),
            Work::Delete => {}
        }
        self.nothing_is_left();
    }

    /// Records the stage that the operation had reached on disk.
    fn note(&mut self, work: Work, before: &[PathBuf]) {
        let after = volumes(self.cluster);
        let has = |begin: &str| {
            let mut names = after.iter().filter_map(|path| path.file_name()?.to_str());
            names.any(|name| name.starts_with(begin))
        };
        let stage = match work {
            Work::Grow => return,
            _ if has(".new-") || has(".gone-") => "half done",
            _ if after == before => "not on the disk",
            _ => "done on the disk",
        };
        *self.found.entry(format!("{work:?} {stage}")).or_default() += 1;
    }

    /// Waits until the node and the cluster have exactly the volumes of the claims.
    fn nothing_is_left(&self) {
        let wanted = self.scraps.len() + 1;
        wait_for("as many volumes as claims", LIMIT, || {
            let is_so = volumes(self.cluster).len() == wanted && self.cluster.list("pv", "").len() == wanted;
            is_so.then_some(())
        });
    }
}

/// Starts `ctl`, and returns at a random moment of its operation.
fn begin(cluster: &Cluster, seeded: &mut Seeded, work: Work, words: &[&str]) -> Child {
    let before = volumes(cluster);
    let asked = cluster.command(words).stdout(Stdio::null()).spawn().expect("ctl");
    // An expansion does not change the list of volumes.
    let pause = if work == Work::Grow || seeded.below(3) == 0 {
        seeded.below(LATE_US_MAX)
    } else {
        let end = Instant::now() + LIMIT;
        while volumes(cluster) == before {
            assert!(Instant::now() < end, "the node does not begin to {work:?}");
            std::thread::sleep(LOOK_EVERY);
        }
        let bits = seeded.below(SOON_BITS_MAX + 1);
        seeded.below(1 << bits)
    };
    std::thread::sleep(Duration::from_micros(pause));
    asked
}

#[test]
fn power_cuts_amid_work_on_volumes_lose_no_row_and_no_volume_and_leave_none() {
    let name = "power_cuts_amid_work_on_volumes_lose_no_row_and_no_volume_and_leave_none";
    if !power::can_cut(name, &["ldd"]) || !postgres::is_installed(name) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    power::give_disks(&cluster, &["node-1", "controller-1"]);
    postgres::import(&cluster);
    cluster.apply(&postgres::set(1, 0));
    let writer = postgres::writer();
    writer.goes_on("at first");
    let data = data_of(&cluster, "data-db-0");
    let mut story = Story {
        cluster: &cluster,
        seeded: Seeded(SEED),
        scraps: Vec::new(),
        found: BTreeMap::new(),
        cuts: 0,
        cuts_that_lost_writes: 0,
    };
    for number in 0..machine::chaos_rounds().map_or(BLOWS, |rounds| BLOWS_A_ROUND * rounds) {
        let work = match (number, story.scraps.len()) {
            (1, _) => Work::Grow,
            (2, _) | (_, 3..) => Work::Delete,
            (_, 0) => Work::Make,
            _ => [Work::Make, Work::Make, Work::Grow, Work::Delete, Work::Delete]
                [story.seeded.below(5) as usize],
        };
        let blow = match number % BLOWS_A_ROUND {
            CUTS_A_ROUND.. => Blow::KillAgent,
            1 | 5 | 8 => Blow::Cut(&["node-1", "controller-1"]),
            _ => Blow::Cut(&["node-1"]),
        };
        story.strike(number, work, blow);
        writer.goes_on("after the fault");
        let events = cluster.ok(&["events"]);
        assert!(
            !events.contains("Back-off 4s"),
            "power cuts increased the restart back-off: {events}"
        );
    }
    let (cuts, lossy) = (story.cuts, story.cuts_that_lost_writes);
    println!(
        "{lossy} of {cuts} cuts lost an unsynced write; stages at the faults: {:?}",
        story.found
    );
    assert!(2 * lossy > cuts, "cuts lose nothing here, so they prove nothing");
    has_all("db-0", &writer.finish(), || postgres::rows(PRIMARY));
    assert_eq!(data_of(&cluster, "data-db-0"), data);
    assert!(
        !data.join("twice").exists(),
        "two containers used the volume concurrently"
    );
    story.scraps.iter().for_each(Scrap::is_itself);
}

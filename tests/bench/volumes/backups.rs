//! Compares `ctl volume backup` with `restic backup` of the same directory, and measures the memory of a backup at two sizes.
//!
//! Both write to a directory on the same disk, with their defaults. The time of `ctl` includes the freeze of the pod and, in a first
//! backup, the creation of the repository; `restic init` is not counted. Half of the data is in 64 KiB files and half in four large files.
//! Half of each file is random, and half is text. Before an incremental backup, 1 % of the small files and one page in each large file
//! change.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use tests::cluster::{run as run_command, string_at};
use tests::{Cluster, kernel};

const BUDGET: f64 = 1.0;
/// The allowed factor between the peak memory at ten times the data and at the small size.
const MEMORY_GROWTH_MAX: f64 = 1.25;
const DATA_MIB: usize = 800;
const PIECE_BYTES: usize = 64 << 10;
const LARGE_FILES: usize = 4;
const ROUNDS: usize = 3;
/// A backup copies a file that has changed in the last two seconds during the freeze. In a real volume, most files are older.
const FILE_AGE: Duration = Duration::from_millis(2100);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const WORKLOAD: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

struct Bench {
    cluster: Cluster,
    volume: PathBuf,
    location: PathBuf,
}

/// The seconds and the peak memory in MiB of one backup.
type Sample = (f64, u64);

/// Prints the rows for backups. Returns whether they meet the budgets.
pub(crate) fn run() -> bool {
    let bench = Bench::new();
    bench.fill(DATA_MIB / 10);
    bench.reset_repositories();
    let small = bench.back_up(0);
    bench.fill(DATA_MIB);
    let (mut first, mut incremental) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        bench.reset_repositories();
        first.push(bench.back_up(round));
        bench.change(round);
        incremental.push(bench.back_up(round));
    }
    let is_fast = print_times("first backup", &first) & print_times("incremental backup", &incremental);
    let peak = |program: usize| first.iter().map(|pair| pair[program].1).max().expect("a round");
    println!(
        "backup, peak memory  {} MiB at {} MiB of data, {} MiB at {DATA_MIB} (restic: {} and {})",
        small[0].1,
        DATA_MIB / 10,
        peak(0),
        small[1].1,
        peak(1)
    );
    is_fast && peak(0) as f64 <= small[0].1 as f64 * MEMORY_GROWTH_MAX
}

/// Returns whether the median ratio meets the budget.
fn print_times(name: &str, rounds: &[[Sample; 2]]) -> bool {
    let sorted = |value: fn(&[Sample; 2]) -> f64| {
        let mut values = Vec::from_iter(rounds.iter().map(value));
        values.sort_by(f64::total_cmp);
        values
    };
    let ratios = sorted(|[own, restic]| own.0 / restic.0);
    println!(
        "{name:<20} {:.2} s, restic {:.2} s, ratio {:.2} ({:.2} to {:.2}; budget {BUDGET})",
        sorted(|pair| pair[0].0)[ROUNDS / 2],
        sorted(|pair| pair[1].0)[ROUNDS / 2],
        ratios[ROUNDS / 2],
        ratios[0],
        ratios[ROUNDS - 1]
    );
    ratios[ROUNDS / 2] <= BUDGET
}

impl Bench {
    fn new() -> Self {
        let cluster = Cluster::up(1, 1);
        cluster.apply(WORKLOAD);
        cluster.wait_ready("db");
        let name = string_at(&cluster.get("pvc/data"), "/spec/volumeName");
        let path = string_at(&cluster.get(&format!("pv/{name}")), "/spec/local/path");
        let volume = format!("/var/lib/bulkhead/{}/node-1/data/{path}", cluster.name).into();
        let location = cluster.directory().join("location");
        fs::create_dir(&location).expect("a directory");
        cluster.write_file("password", "password");
        let directory = location.display().to_string();
        cluster.ctl_ok(&[
            "volume",
            "repository",
            "local",
            &directory,
            "--password-file",
            "password",
        ]);
        Self {
            cluster,
            volume,
            location,
        }
    }

    fn small_file(&self, number: usize) -> PathBuf {
        self.volume.join(format!("small/{}/{number}", number / 100))
    }

    fn fill(&self, mib: usize) {
        let pieces = (mib << 20) / PIECE_BYTES / 2;
        for number in 0..pieces {
            let path = self.small_file(number);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, piece()).expect("a file");
        }
        for number in 0..LARGE_FILES {
            let mut file = File::create(self.volume.join(number.to_string())).expect("a file");
            (0..pieces / LARGE_FILES).for_each(|_| file.write_all(&piece()).expect("a write"));
        }
        settle(&self.volume);
    }

    fn change(&self, round: usize) {
        for number in (round..(DATA_MIB << 20) / PIECE_BYTES / 2).step_by(100) {
            fs::write(self.small_file(number), piece()).expect("a file");
        }
        for number in 0..LARGE_FILES {
            let file = File::options()
                .write(true)
                .open(self.volume.join(number.to_string()));
            file.and_then(|file| file.write_all_at(&piece()[..8192], 50 << 20))
                .expect("a write");
        }
        settle(&self.volume);
    }

    fn reset_repositories(&self) {
        fs::remove_dir_all(&self.location).expect("the repositories");
        fs::create_dir(&self.location).expect("a directory");
        succeed(self.restic().arg("init"));
    }

    fn restic(&self) -> Command {
        let mut command = Command::new("restic");
        command.arg("--repo").arg(self.location.join("restic"));
        command.arg("--cache-dir").arg(self.location.join("cache"));
        command.env("RESTIC_PASSWORD", "password");
        command
    }

    /// Returns the samples of Bulkhead and of restic. Their order alternates between rounds.
    fn back_up(&self, round: usize) -> [Sample; 2] {
        let agent = self.cluster.process("node-1").pid;
        let own = || measure(&mut self.cluster.command(&["volume", "backup", "data"]), agent);
        let this = i32::try_from(std::process::id()).expect("a pid");
        let restic = || measure(self.restic().arg("backup").arg(&self.volume), this);
        if round.is_multiple_of(2) {
            return [own(), restic()];
        }
        let restic = restic();
        [own(), restic]
    }
}

/// Runs a command, and watches the child of `parent` that has the argument `backup`.
fn measure(command: &mut Command, parent: i32) -> Sample {
    thread::scope(|scope| {
        let timed = scope.spawn(|| {
            let started = Instant::now();
            succeed(command);
            started.elapsed().as_secs_f64()
        });
        let is_backup = |pid: &i32| {
            kernel::command_line(*pid).iter().any(|word| word == "backup")
                && kernel::status(*pid).get("PPid") == Some(&parent.to_string())
        };
        let (mut process, mut peak) = (None, 0);
        while !timed.is_finished() {
            process = process.or_else(|| kernel::processes().into_iter().find(is_backup));
            let kib = process.and_then(|pid| {
                kernel::status(pid)
                    .get("VmHWM")?
                    .trim_end_matches(" kB")
                    .parse::<u64>()
                    .ok()
            });
            peak = peak.max(kib.unwrap_or_default() >> 10);
            thread::sleep(POLL_INTERVAL);
        }
        (timed.join().expect("the backup"), peak)
    })
}

fn succeed(command: &mut Command) {
    let output = run_command(command);
    assert_eq!(output.code, 0, "{command:?}: {output:?}");
}

/// Returns data of which the first half is random, and the second half is text that compresses to about a third.
fn piece() -> Vec<u8> {
    const WORDS: [&str; 8] = [
        "order ",
        "customer ",
        "2026-01-",
        "shipped ",
        "null,",
        "EUR ",
        "true\n",
        "item_",
    ];
    let mut piece = vec![0; PIECE_BYTES / 2];
    File::open("/dev/urandom")
        .and_then(|mut random| random.read_exact(&mut piece))
        .expect("/dev/urandom");
    for index in 0..PIECE_BYTES / 2 {
        if piece.len() >= PIECE_BYTES {
            break;
        }
        let byte = piece[index];
        piece.extend(WORDS[usize::from(byte % 8)].as_bytes());
        piece.push(b'A' + byte / 8);
    }
    piece.truncate(PIECE_BYTES);
    piece
}

fn settle(volume: &Path) {
    nix::unistd::syncfs(File::open(volume).expect("the volume")).expect("a sync");
    thread::sleep(FILE_AGE);
}

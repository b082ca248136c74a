//! Compares `ctl volume backup` with `restic backup` of the same directory, and measures the memory of a backup at two sizes.
//!
//! Both write to a directory on the same disk, with their defaults. The time of `ctl` includes the freeze of the pod and, in a first
//! backup, the creation of the repository; `restic init` is not counted. Half of the data is in 64 KiB files and half in four large files.
//! Half of each file is random, and half is text. Before an incremental backup, 1 % of the small files and one page in each large file
//! change.
//!
//! `restic backup` reads nothing back, so the budget applies to the time without Bulkhead's verification. Separate rows show that
//! verification, the total, and `ctl volume verify` beside `restic check --read-data`.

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

/// The measurements of one command.
struct Sample {
    seconds: f64,
    /// The part of `seconds` in which a backup verified its snapshot.
    verification_seconds: f64,
    peak_mib: u64,
}

/// Prints the rows for backups. Returns whether they meet the budgets.
pub(crate) fn run() -> bool {
    let bench = Bench::new();
    bench.fill(DATA_MIB / 10);
    bench.reset_repositories();
    let small = bench.back_up(0);
    bench.fill(DATA_MIB);
    let (mut first, mut incremental) = (Vec::new(), Vec::new());
    let mut verified = Vec::new();
    for round in 0..ROUNDS {
        bench.reset_repositories();
        first.push(bench.back_up(round));
        verified.push(bench.verify());
        bench.change(round);
        incremental.push(bench.back_up(round));
    }
    let is_fast = print_times("first backup", &first) & print_times("incremental backup", &incremental);
    print_ratio("full verification", &verified, |own| own.seconds);
    let peak = |program: usize| {
        first
            .iter()
            .map(|pair| pair[program].peak_mib)
            .max()
            .expect("a round")
    };
    println!(
        "backup, peak memory  {} MiB at {} MiB of data, {} MiB at {DATA_MIB} (restic: {} and {})",
        small[0].peak_mib,
        DATA_MIB / 10,
        peak(0),
        small[1].peak_mib,
        peak(1)
    );
    is_fast && peak(0) as f64 <= small[0].peak_mib as f64 * MEMORY_GROWTH_MAX
}

/// Returns whether the median ratio without the verification meets the budget.
fn print_times(name: &str, rounds: &[[Sample; 2]]) -> bool {
    let ratio = print_ratio(name, rounds, |own| own.seconds - own.verification_seconds);
    let [least, median, most] = spread(rounds.iter().map(|[own, _]| own.verification_seconds));
    println!(
        "  verification       {median:.2} s ({least:.2} to {most:.2}), outside the budget of ratio {BUDGET}"
    );
    print_ratio("  with verification", rounds, |own| own.seconds);
    ratio <= BUDGET
}

/// Returns the median ratio.
fn print_ratio(name: &str, rounds: &[[Sample; 2]], seconds: fn(&Sample) -> f64) -> f64 {
    let [least, median, most] = spread(rounds.iter().map(|[own, restic]| seconds(own) / restic.seconds));
    let [_, own, _] = spread(rounds.iter().map(|[own, _]| seconds(own)));
    let [_, restic, _] = spread(rounds.iter().map(|[_, restic]| restic.seconds));
    println!("{name:<20} {own:.2} s, restic {restic:.2} s, ratio {median:.2} ({least:.2} to {most:.2})");
    median
}

/// Returns the minimum, the median and the maximum of the rounds.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    [values[0], values[ROUNDS / 2], values[ROUNDS - 1]]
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
        // A BackupRepository refuses a location that has lost its backups.
        if self.cluster.ctl(&["get", "backuprepository/local"]).code == 0 {
            self.cluster
                .ctl_ok(&["delete", "backuprepository/local", "secret/backup-local"]);
        }
        let directory = self.location.display().to_string();
        self.cluster.ctl_ok(&[
            "volume",
            "repository",
            "local",
            &directory,
            "--password-file",
            "password",
        ]);
    }

    /// Reads all data of the only snapshot back, with Bulkhead and with restic.
    fn verify(&self) -> [Sample; 2] {
        let mut restic = self.restic();
        restic.args(["check", "--read-data"]);
        [self.cluster.command(&["volume", "verify", "data"]), restic].map(|mut command| {
            let started = Instant::now();
            succeed(&mut command);
            Sample {
                seconds: started.elapsed().as_secs_f64(),
                verification_seconds: 0.0,
                peak_mib: 0,
            }
        })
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
        let own = || {
            let (mut sample, printed) =
                measure(&mut self.cluster.command(&["volume", "backup", "data"]), agent);
            let backup = self.cluster.get(printed.split(':').next().expect("a name"));
            let milliseconds = backup["status"]["verificationMilliseconds"].as_f64();
            sample.verification_seconds = milliseconds.expect("the time of the verification") / 1000.0;
            sample
        };
        let this = i32::try_from(std::process::id()).expect("a pid");
        let restic = || measure(self.restic().arg("backup").arg(&self.volume), this).0;
        if round.is_multiple_of(2) {
            return [own(), restic()];
        }
        let restic = restic();
        [own(), restic]
    }
}

/// Runs a command, and watches the child of `parent` that has the argument `backup`. Also returns the output.
fn measure(command: &mut Command, parent: i32) -> (Sample, String) {
    thread::scope(|scope| {
        let timed = scope.spawn(|| {
            let started = Instant::now();
            let printed = succeed(command);
            (started.elapsed().as_secs_f64(), printed)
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
        let (seconds, printed) = timed.join().expect("the backup");
        (
            Sample {
                seconds,
                verification_seconds: 0.0,
                peak_mib: peak,
            },
            printed,
        )
    })
}

fn succeed(command: &mut Command) -> String {
    let output = run_command(command);
    assert_eq!(output.code, 0, "{command:?}: {output:?}");
    output.stdout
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

//! Measures the write outage when the leader of three controllers is killed under load, and the effect of a graceful stop.
//!
//! Each writer applies one ConfigMap repeatedly with `ctl`, so the results include its startup (about 15 ms, more on a busy machine).
//! An outage lasts from the kill until the acknowledgement of a write that began after the kill.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::{Cluster, can_run, kernel, wait_for};

/// The number of leaders that are killed.
const KILLS: usize = 50;
/// The number of leaders that are stopped gracefully, as in an upgrade.
const STOPS: usize = 5;
/// Concurrent writers.
const WRITERS: usize = 4;
/// The budgets for the outage after a kill, in seconds.
const MEDIAN_BUDGET: f64 = 1.0;
const WORST_BUDGET: f64 = 2.0;
/// A longer outage fails the benchmark.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The results of the writers.
#[derive(Default)]
struct WriterStats {
    /// The start time of the latest acknowledged write.
    acknowledged: Mutex<Option<Instant>>,
    writes: AtomicUsize,
    failures: AtomicUsize,
    /// The number of failures, by error message.
    reasons: Mutex<BTreeMap<String, usize>>,
    stop: AtomicBool,
}

fn main() {
    if !can_run("failover", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(3, 1, &[]);
    let stats = WriterStats::default();
    thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (cluster, stats) = (&cluster, &stats);
            scope.spawn(move || run_writer(cluster, stats, writer));
        }
        // The writers also stop if a step below panics.
        let _stop = StopOnDrop(&stats.stop);
        let (kills, refused) = measure_kills(&cluster, &stats);
        println!(
            "failover               {KILLS} leaders killed: next write after {:.2} s in the median, {:.2} s at worst \
             (budget {MEDIAN_BUDGET} and {WORST_BUDGET}); {refused} writes of {} failed",
            kills[kills.len() / 2],
            kills[kills.len() - 1],
            stats.writes.load(Ordering::Relaxed),
        );
        stats.print_failure_reasons();
        let (writes, refused) = measure_graceful_stops(&cluster, &stats);
        println!(
            "planned stop           {STOPS} leaders stopped: {refused} of {writes} writes failed (budget 0)"
        );
        stats.print_failure_reasons();
    });
}

impl WriterStats {
    fn print_failure_reasons(&self) {
        let reasons = std::mem::take(&mut *self.reasons.lock().expect("the lock is not poisoned"));
        for (reason, count) in reasons {
            println!("                       {count} times: {}", reason.trim_end());
        }
    }
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn run_writer(cluster: &Cluster, stats: &WriterStats, writer: usize) {
    for value in 0.. {
        if stats.stop.load(Ordering::Relaxed) {
            return;
        }
        let text = format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: writer-{writer}\ndata:\n  value: \"{value}\"\n"
        );
        let path = cluster.write_file(&format!("writer-{writer}.yaml"), &text);
        let began = Instant::now();
        let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
        stats.writes.fetch_add(1, Ordering::Relaxed);
        if output.code == 0 {
            let mut latest = stats.acknowledged.lock().expect("the lock is not poisoned");
            *latest = (*latest).max(Some(began));
        } else {
            stats.failures.fetch_add(1, Ordering::Relaxed);
            let mut reasons = stats.reasons.lock().expect("the lock is not poisoned");
            *reasons.entry(output.stderr).or_default() += 1;
        }
    }
}

/// Waits for a write that began after `after`, and returns the time since then.
fn wait_for_next_write(stats: &WriterStats, after: Instant) -> Duration {
    wait_for("a write", TIMEOUT, || {
        let latest = *stats.acknowledged.lock().expect("the lock is not poisoned");
        latest.is_some_and(|began| began > after).then(|| after.elapsed())
    })
}

/// Returns the sorted outages in seconds, and the number of failed writes.
fn measure_kills(cluster: &Cluster, stats: &WriterStats) -> (Vec<f64>, usize) {
    let mut gaps = Vec::with_capacity(KILLS);
    for _ in 0..KILLS {
        let leader = wait_for_healthy_members(cluster);
        let pid = Pid::from_raw(cluster.process(&leader).pid);
        let killed = Instant::now();
        kill(pid, Signal::SIGKILL).expect("it runs");
        gaps.push(wait_for_next_write(stats, killed).as_secs_f64());
        cluster.bring_up();
    }
    gaps.sort_by(f64::total_cmp);
    (gaps, stats.failures.load(Ordering::Relaxed))
}

/// Returns the number of writes and of failed writes.
fn measure_graceful_stops(cluster: &Cluster, stats: &WriterStats) -> (usize, usize) {
    wait_for_healthy_members(cluster);
    let before = [&stats.writes, &stats.failures].map(|count| count.load(Ordering::Relaxed));
    for _ in 0..STOPS {
        let leader = wait_for_healthy_members(cluster);
        let pid = cluster.process(&leader).pid;
        let stopped = Instant::now();
        kill(Pid::from_raw(pid), Signal::SIGTERM).expect("it runs");
        wait_for("the leader to exit", TIMEOUT, || {
            (!kernel::is_running(pid)).then_some(())
        });
        wait_for_next_write(stats, stopped);
        cluster.bring_up();
    }
    wait_for_next_write(stats, Instant::now());
    let after = [&stats.writes, &stats.failures].map(|count| count.load(Ordering::Relaxed));
    (after[0] - before[0], after[1] - before[1])
}

/// Waits until all three members have caught up, and returns the leader.
fn wait_for_healthy_members(cluster: &Cluster) -> String {
    wait_for("three members without lag", TIMEOUT, || {
        let members = cluster.ctl(&["cluster", "members"]).stdout;
        // The column LAG precedes HEALTH.
        let lags: Vec<&str> = members
            .lines()
            .map(str::trim_end)
            .skip(1)
            .filter_map(|line| line.strip_suffix("ok")?.split_whitespace().last())
            .collect();
        // Writes continue meanwhile, so a small lag remains.
        let close = |lag: &&str| lag.parse::<u32>().is_ok_and(|lag| lag < 100);
        (lags.len() == 3 && lags.iter().all(close)).then_some(())
    });
    cluster.leader()
}

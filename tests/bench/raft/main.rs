//! Compares the writes, reads and watch events per second of three controllers with those of three etcd members, in one run. Both use
//! mutual TLS and their public API, and both sync every acknowledged write to the disks of a quorum.
//!
//! etcd receives a key and a value. A controller receives a ConfigMap with the value, which it parses, defaults, validates and
//! versions like every object. Clients are distributed over the three members. One load generator drives both systems.
//!
//! Arguments select measurements by words in their names: `cargo bench -p tests --bench raft -- idle '64 clients'`.

mod bulkhead;
mod etcd;
mod load;

use std::time::Duration;

use load::{Load, Peer, RunStats, largest_mib};
use tests::{can_run, kernel};

/// The generator shares the CPUs with the measured systems, so it must be cheap.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Connections that many clients share, as in etcd's own benchmark.
const CONNECTIONS_MAX: usize = 100;
const CLIENTS: [usize; 3] = [1, 64, 1000];
const VALUE_BYTES: [usize; 2] = [256, 1024];
/// Rounds per configuration. The two systems alternate, because the machine's speed changes within seconds.
const ROUNDS: usize = 5;
const WARM_UP: Duration = Duration::from_millis(500);
const MEASURED: Duration = Duration::from_millis(1500);
/// Watchers of all keys while 64 clients write.
const WATCHERS: usize = 100;
/// The length of the idle measurement.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// The CPU budget of an idle member, in percent of one core.
const IDLE_BUDGET: f64 = 0.3;
/// The memory budget of an idle member.
const MEMORY_BUDGET_MIB: f64 = 25.0;
/// The minimum write rate, as a multiple of etcd's.
const WRITES_BUDGET: f64 = 1.3;

fn main() -> anyhow::Result<()> {
    if !can_run("raft", &["ip", "nft", "openssl", "etcd"]) {
        return Ok(());
    }
    let ours = bulkhead::Members::up()?;
    let theirs = etcd::Members::up(ours.directory())?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let peers = (ours.peers(CONNECTIONS_MAX)?, theirs.peers(CONNECTIONS_MAX).await?);
        theirs.wait_ready(&peers.1).await?;
        let pids = [ours.pids(), theirs.pids()];
        println!(
            "{:<28}{:>10}{:>10}{:>8}   p50 ms, p99 ms, members' CPU us per call: ours, etcd's",
            "", "ours", "etcd", "ratio"
        );
        if is_selected("idle") {
            measure_idle(&pids)?;
        }
        for bytes in VALUE_BYTES {
            for clients in CLIENTS {
                let what = format!("writes, {bytes} B, {clients} clients");
                let budget = (clients > 1).then_some(WRITES_BUDGET);
                compare(&what, &Load::Write { bytes }, clients, &peers, &pids, budget).await?;
            }
        }
        for clients in CLIENTS {
            let what = format!("linearizable reads, {clients}");
            compare(&what, &Load::Read, clients, &peers, &pids, None).await?;
        }
        let what = format!("watch events, {WATCHERS} watchers");
        if is_selected(&what) {
            let ours = load::measure_watch_fan_out(&peers.0, WATCHERS, MEASURED).await?;
            let theirs = load::measure_watch_fan_out(&peers.1, WATCHERS, MEASURED).await?;
            println!("{what:<28}{ours:>10.0}{theirs:>10.0}{:>8.2}", ours / theirs);
        }
        let (ours, theirs) = (largest_mib(&pids[0])?, largest_mib(&pids[1])?);
        println!(
            "{:<28}{ours:>10.0}{theirs:>10.0}{:>8.2}",
            "MiB of the largest member",
            ours / theirs
        );
        anyhow::Ok(())
    })
}

/// Returns whether the arguments select a measurement. Without arguments, all are selected.
fn is_selected(what: &str) -> bool {
    let mut words = std::env::args()
        .skip(1)
        .filter(|word| !word.starts_with('-'))
        .peekable();
    words.peek().is_none() || words.any(|word| what.contains(&word))
}

/// Measures the highest CPU usage and the largest memory among the idle members of each system.
fn measure_idle(pids: &[Vec<i32>; 2]) -> anyhow::Result<()> {
    let busy = kernel::idle_cpu_percent(&pids.concat(), IDLE_PERIOD);
    let busiest = |members: &[f64]| members.iter().copied().fold(0.0, f64::max);
    let (ours, theirs) = (busiest(&busy[..3]), busiest(&busy[3..]));
    println!(
        "{:<28}{ours:>10.2}{theirs:>10.2}{:>8.2}   (budget {IDLE_BUDGET} %)",
        "% of a core, idle member",
        ours / theirs
    );
    let (ours, theirs) = (largest_mib(&pids[0])?, largest_mib(&pids[1])?);
    println!(
        "{:<28}{ours:>10.1}{theirs:>10.1}{:>8.2}   (budget {MEMORY_BUDGET_MIB} MiB)",
        "MiB, idle member",
        ours / theirs
    );
    Ok(())
}

async fn compare(
    what: &str,
    load: &Load,
    clients: usize,
    peers: &(Vec<Peer>, Vec<Peer>),
    pids: &[Vec<i32>; 2],
    budget: Option<f64>,
) -> anyhow::Result<()> {
    if !is_selected(what) {
        return Ok(());
    }
    let (mut ours, mut theirs) = (RunStats::default(), RunStats::default());
    for _ in 0..ROUNDS {
        ours.add(measure(&peers.0, &pids[0], load, clients).await?);
        theirs.add(measure(&peers.1, &pids[1], load, clients).await?);
    }
    let budget = budget
        .map(|budget| format!("   (budget {budget})"))
        .unwrap_or_default();
    let ms = |stats: &mut RunStats| (stats.percentile_ms(0.5), stats.percentile_ms(0.99));
    let ((a50, a99), (b50, b99)) = (ms(&mut ours), ms(&mut theirs));
    let (a_us, b_us) = (ours.cpu_us_per_call(), theirs.cpu_us_per_call());
    println!(
        "{what:<28}{:>10.0}{:>10.0}{:>8.2}   {a50:.1} {a99:.1} {a_us:.0}, {b50:.1} {b99:.1} {b_us:.0}{budget}",
        ours.per_second(),
        theirs.per_second(),
        ours.per_second() / theirs.per_second(),
    );
    Ok(())
}

async fn measure(peers: &[Peer], pids: &[i32], load: &Load, clients: usize) -> anyhow::Result<RunStats> {
    let taken = || -> Duration { pids.iter().map(|pid| kernel::cpu_time(*pid)).sum() };
    let before = taken();
    let mut stats = load::run(peers, load, clients, WARM_UP, MEASURED).await?;
    stats.cpu_time = taken() - before;
    Ok(stats)
}

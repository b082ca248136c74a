//! Measures how much a snapshot of a large state delays a writer: its slowest write during a snapshot, compared with its slowest
//! write otherwise.
//!
//! It uses one controller, because three would write their snapshots at the same time on this machine's two CPUs. The state consists
//! of ConfigMaps and is as large as that of 150,000 pods.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rpc::v1::ApplyRequest;
use rpc::v1::api_client::ApiClient;
use tests::access::config_map;
use tests::{Access, Cluster, can_run, kernel};
use tonic::transport::Channel;

/// The number and size of the ConfigMaps, 48 MiB in total.
const OBJECTS: usize = 2_400;
const BYTES: usize = 20 << 10;
/// ConfigMaps per call.
const BATCH: usize = 20;
/// The number of snapshots to wait for. A snapshot is taken every 20,000 log entries, and each write is one entry.
const SNAPSHOTS: usize = 1;
/// The polling interval for a snapshot in progress. A shorter snapshot can be missed.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_secs(600);
/// The budget for a write during a snapshot.
const BUDGET_MS: f64 = 50.0;

#[derive(Clone, Copy)]
struct Span {
    from: Instant,
    to: Instant,
}

impl Span {
    fn ms(self) -> f64 {
        self.to.duration_since(self.from).as_secs_f64() * 1e3
    }

    fn overlaps(self, other: Span) -> bool {
        self.from < other.to && other.from < self.to
    }
}

fn main() -> anyhow::Result<()> {
    if !can_run("stall", &["ip", "nft"]) {
        return Ok(());
    }
    let cluster = Cluster::up(1, 1);
    let access = Access::for_admin(&cluster);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut api = runtime.block_on(async { access.channel(0).map(ApiClient::new) })?;
    runtime.block_on(create_config_maps(&mut api))?;

    let arguments = kernel::command_line(cluster.process("controller-1").pid);
    let data = arguments.iter().skip_while(|word| *word != "--data-dir").nth(1);
    let data = Path::new(data.context("the controller has no --data-dir")?);
    let directory = data.join("snapshots");
    ensure!(
        !is_snapshot_in_progress(&directory)?,
        "a snapshot is in progress before the first write"
    );
    let (snapshots, over) = (Mutex::new(Vec::new()), AtomicBool::new(false));
    let writes = thread::scope(|scope| {
        let poller = scope.spawn(|| {
            let mut since = None;
            while !over.load(Ordering::Relaxed) {
                match (is_snapshot_in_progress(&directory)?, since) {
                    (true, None) => since = Some(Instant::now()),
                    (false, Some(from)) => {
                        let to = Instant::now();
                        snapshots
                            .lock()
                            .expect("the lock is not poisoned")
                            .push(Span { from, to });
                        since = None;
                    }
                    _ => {}
                }
                thread::sleep(POLL_INTERVAL);
            }
            anyhow::Ok(())
        });
        let snapshot_count = || snapshots.lock().expect("the lock is not poisoned").len();
        let writes = runtime.block_on(write_until(&mut api, || snapshot_count() >= SNAPSHOTS));
        over.store(true, Ordering::Relaxed);
        poller.join().expect("it does not panic")?;
        writes
    })?;

    let snapshots = snapshots.into_inner()?;
    let (during, quiet): (Vec<Span>, Vec<Span>) = writes
        .into_iter()
        .partition(|write| snapshots.iter().any(|snapshot| snapshot.overlaps(*write)));
    let longest = slowest(&snapshots);
    println!(
        "snapshot               {} of {} MiB, the longest {longest:.0} ms: {} writes meanwhile, {:.1} ms in the median, {:.1} \
         at worst (budget {BUDGET_MS}); without one {:.1}, {:.1} at worst",
        snapshots.len(),
        (OBJECTS * BYTES) >> 20,
        during.len(),
        median(&during),
        slowest(&during),
        median(&quiet),
        slowest(&quiet),
    );
    Ok(())
}

/// Returns whether a snapshot is in progress. Its file has a temporary name until it is complete.
fn is_snapshot_in_progress(directory: &Path) -> anyhow::Result<bool> {
    for file in fs::read_dir(directory)? {
        if file?.file_name().to_string_lossy().ends_with(".snapshot.tmp") {
            return Ok(true);
        }
    }
    Ok(false)
}

fn slowest(spans: &[Span]) -> f64 {
    spans.iter().map(|span| span.ms()).fold(0.0, f64::max)
}

fn median(spans: &[Span]) -> f64 {
    let mut all: Vec<f64> = spans.iter().map(|span| span.ms()).collect();
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or(f64::NAN)
}

async fn create_config_maps(api: &mut ApiClient<Channel>) -> anyhow::Result<()> {
    for batch in 0..OBJECTS / BATCH {
        let names = (0..BATCH).map(|number| format!("large-{}", batch * BATCH + number));
        apply(api, names, &"x".repeat(BYTES)).await?;
    }
    Ok(())
}

async fn write_until(api: &mut ApiClient<Channel>, done: impl Fn() -> bool) -> anyhow::Result<Vec<Span>> {
    let begin = Instant::now();
    let mut writes = Vec::new();
    while !done() {
        ensure!(
            begin.elapsed() < TIMEOUT,
            "no snapshot after {} writes",
            writes.len()
        );
        let from = Instant::now();
        let value = format!("{:?}", begin.elapsed());
        apply(api, std::iter::once("small".to_owned()), &value).await?;
        writes.push(Span {
            from,
            to: Instant::now(),
        });
    }
    Ok(writes)
}

async fn apply(
    api: &mut ApiClient<Channel>,
    names: impl Iterator<Item = String>,
    value: &str,
) -> anyhow::Result<()> {
    let request = ApplyRequest {
        items: names.map(|name| config_map(&name, value.to_owned())).collect(),
        ..Default::default()
    };
    let answer = api.apply(request).await?.into_inner();
    ensure!(answer.results.iter().all(|result| result.outcome != "unchanged"));
    Ok(())
}

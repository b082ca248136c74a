//! A deterministic simulation of the control plane. Complete members (API, sessions, all leader tasks, log and state), agents and clients
//! run in one thread, on a simulated network, disks and clock. The clock advances only when all tasks are idle. A seed determines
//! everything, so every run can be reproduced.
//!
//! - `scenario` runs one cluster from bootstrap to the final checks.
//! - `faults` and `long_faults` inject faults, and `convergence` checks the recovery.
//! - `network`, `member`, `agent`, `volumes`, `csi` and `fence` simulate the machines.
//! - `client`, `deployments`, `workloads`, `constraints`, `webhooks` and `membership` generate load.
//! - `history` records the run, and `check` and `workload_checks` verify it.
//! - `rollouts` is a scenario of its own for rollbacks and canaries.
//! - `scenario::lease_changes` changes the node lease, and `scenario::held_level` rolls back an upgrade that holds the schema level.
//! - `scenario::failover` moves a CSI volume with each proof of a fence.
//! - `leader_tasks` is a scenario for CA rotation, API access objects, ACME, volume operations and aggregation.
//!
//! `retry_check` checks in every scenario that rejected steps back off and do not delay other objects.
//!
//! The whole controller is real except TLS, TCP and HTTP/2. `raft::store::sim` replaces the disk, `simulated_host.rs` the wall clock, ids and
//! threads, and openraft's seeded generator the election timing. tokio's choices come from the seed too, through its unstable API (`--cfg
//! tokio_unstable`, in `.cargo/config.toml`).

mod agent;
pub(crate) mod ca;
mod check;
mod client;
mod constraints;
mod convergence;
mod csi;
mod deployments;
mod faults;
mod fence;
mod history;
pub(crate) mod leader_tasks;
mod long_faults;
mod member;
mod membership;
mod network;
pub(crate) mod retry_check;
mod rollouts;
mod scenario;
mod volumes;
pub(crate) mod webhooks;
mod workload_checks;
mod workloads;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use identity::ca::Authority;
use tokio::runtime::{Builder, RngSeed};
use tokio::task::Id;

use self::scenario::{Scenario, ScenarioReport};
use crate::simulated_host;

/// The total number of seeds, unless `BULKHEAD_SEEDS` overrides it.
const SEEDS: u64 = 200;

thread_local! {
    /// The host of each task. A spawned task inherits its parent's host.
    static TASKS: RefCell<HashMap<Id, u64>> = RefCell::default();
    /// The panics of this thread's simulation; `None` outside a simulation.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Runs `work` in a new simulation.
fn run_in_simulation<T>(seed: u64, work: impl Future<Output = T>) -> T {
    TASKS.take();
    webhooks::reset();
    leader_tasks::reset();
    simulated_host::set_host(0);
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .on_task_spawn(|task| {
            TASKS.with_borrow_mut(|tasks| tasks.insert(task.id(), simulated_host::host()));
        })
        .on_before_task_poll(|task| {
            let host = TASKS.with_borrow(|tasks| tasks.get(&task.id()).copied());
            simulated_host::set_host(host.unwrap_or(0));
        })
        .on_task_terminate(|task| {
            TASKS.with_borrow_mut(|tasks| tasks.remove(&task.id()));
        })
        .build()
        .expect("a runtime without I/O");
    runtime.block_on(async {
        let _world = simulated_host::enter(seed);
        work.await
    })
}

fn run_seed(seed: u64) -> ScenarioReport {
    run_and_catch_panics(seed, scenario::run_scenario(seed, authority()))
}

/// Runs a scenario. A panic in any task is a violation.
fn run_and_catch_panics(seed: u64, work: impl Future<Output = ScenarioReport>) -> ScenarioReport {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            let outside = PANICS.with_borrow_mut(|panics| match panics {
                Some(panics) => {
                    panics.push(panic.to_string());
                    false
                }
                None => true,
            });
            if outside {
                before(panic);
            }
        }));
    });
    PANICS.set(Some(Vec::new()));
    let world = AssertUnwindSafe(|| run_in_simulation(seed, work));
    let mut report = std::panic::catch_unwind(world).unwrap_or_default(); // the panic is recorded as a violation below
    report.violations.extend(PANICS.take().unwrap_or_default());
    report
}

/// Returns the CA that all seeds share.
fn authority() -> Arc<Authority> {
    static AUTHORITY: OnceLock<Arc<Authority>> = OnceLock::new();
    let made = || Arc::new(ca::derive_from_name("bulkhead simulated", 0).expect("a CA"));
    AUTHORITY.get_or_init(made).clone()
}

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// Runs a special scenario once for every `divisor` seeds of the general one, or only for the seed in `BULKHEAD_SEED`.
fn check_seeds(divisor: u64, run: impl AsyncFn(&mut Scenario) -> Result<(), String>) {
    let runs = env_number("BULKHEAD_SEEDS").unwrap_or(SEEDS).div_ceil(divisor);
    let mut failed = Vec::new();
    for seed in env_number("BULKHEAD_SEED").map_or(0..runs, |seed| seed..seed + 1) {
        let report = run_and_catch_panics(seed, async {
            let mut scenario = Scenario::new(seed, authority());
            if let Err(cause) = run(&mut scenario).await {
                scenario.world.history.record_violation(cause);
            }
            scenario.into_report()
        });
        if std::env::var_os("BULKHEAD_TRACE").is_some() {
            eprint!("{}", report.trace);
        }
        let violations = report.violations.iter();
        failed.extend(violations.map(|it| format!("BULKHEAD_SEED={seed}: {it}")));
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Runs every fourth seed, starting at `part`, or only the seed in `BULKHEAD_SEED`.
fn run_shard(part: u64) {
    if let Some(level) = std::env::var_os("RUST_LOG") {
        let level = tracing_subscriber::EnvFilter::new(level.to_string_lossy());
        if tracing_subscriber::fmt()
            .with_env_filter(level)
            .with_writer(std::io::stderr)
            .try_init()
            .is_err()
        {
            eprintln!("a tracing subscriber is already installed");
        }
    }
    let seeds = env_number("BULKHEAD_SEEDS").unwrap_or(SEEDS);
    let seeds = match env_number("BULKHEAD_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..seeds,
    };
    let mut failed = Vec::new();
    let (mut calls, mut changes, mut ended, mut led) = (0, 0, 0, 0);
    let mut feats = BTreeMap::from(workload_checks::COVERAGE_GOALS.map(|(name, _)| (name, 0)));
    for seed in seeds.clone().filter(|seed| seed % 4 == part) {
        let report = run_seed(seed);
        for feat in report.reached_goals {
            *feats.entry(feat).or_default() += 1;
        }
        (calls, changes) = (calls + report.calls, changes + report.changes);
        (ended, led) = (ended + report.ended, led + report.led);
        if std::env::var_os("BULKHEAD_TRACE").is_some() {
            eprint!("{}", report.trace);
        }
        if !report.violations.is_empty() {
            eprintln!(
                "seed {seed}: reproduce with BULKHEAD_SEED={seed} cargo simulation (and BULKHEAD_TRACE=1)"
            );
            for violation in &report.violations {
                eprintln!("seed {seed}: {violation}");
            }
            failed.push(seed);
        }
    }
    eprintln!(
        "{calls} calls were answered, {changes} changes applied, {ended} processes ended, {led} terms had a leader"
    );
    assert!(failed.is_empty(), "seeds {failed:?} violate an invariant");
    eprintln!("scenarios that reached each coverage goal: {feats:?}");
    let has_all = feats.values().all(|stories| *stories > 0);
    assert!(
        has_all || seeds.end - seeds.start < SEEDS,
        "some coverage goal was not reached in any scenario"
    );
}

#[test]
fn clusters_keep_invariants_under_faults_shard_1() {
    run_shard(0);
}

#[test]
fn clusters_keep_invariants_under_faults_shard_2() {
    run_shard(1);
}

#[test]
fn clusters_keep_invariants_under_faults_shard_3() {
    run_shard(2);
}

#[test]
fn clusters_keep_invariants_under_faults_shard_4() {
    run_shard(3);
}

#[test]
fn leader_that_cannot_receive_is_replaced() {
    for seed in 0..20 {
        let took = run_in_simulation(
            seed,
            scenario::measure_failover_after_inbound_cut(seed, authority()),
        );
        let took = took.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        assert!(took < Duration::from_secs(4), "seed {seed}: {took:?}");
    }
}

#[test]
fn same_seed_produces_the_same_trace() {
    for seed in [3, 8, 1_000_003] {
        assert_reproducible(seed, run_seed);
    }
}

fn assert_reproducible(seed: u64, run_seed: fn(u64) -> ScenarioReport) {
    let (first, second) = (run_seed(seed).trace, run_seed(seed).trace);
    let differs = first
        .lines()
        .zip(second.lines())
        .position(|(one, other)| one != other);
    if let Some(line) = differs {
        let at = |trace: &str| trace.lines().nth(line).unwrap_or_default().to_owned();
        panic!("seed {seed}: line {line} is {}, then {}", at(&first), at(&second));
    }
    assert!(first == second, "seed {seed}: one run is longer than the other");
    assert!(first.lines().count() > 1000, "seed {seed} ran");
}

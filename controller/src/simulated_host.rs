//! The simulated clocks, randomness and blocking threads, which `host::simulation` substitutes for the machine's.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::BoxFuture;
use host::simulation::{self, Simulation};
use tokio::time::Instant;

use crate::simulation::leader_tasks::{acme_server, aggregated_api};
use crate::simulation::{ca, retry_check, webhooks};

/// The start of daylight saving time in Berlin, in seconds since 1970: 2026-03-29T01:00:00Z.
pub(crate) const DST_START: i64 = 1_774_746_000;
/// The start time of every simulation, chosen so that faults overlap the clock change.
const EPOCH: Duration = Duration::from_secs(DST_START.unsigned_abs() - 14);

const SIMULATION: Simulation = Simulation {
    wall,
    steady_ms,
    set_steady_ms,
    fill_random,
    delay_blocking_work,
    hooks: &[
        &(ca::derive_from_name as identity::ca::SimulatedGenerator),
        &(acme_server::respond as acme::SimulatedCa),
        &(retry_check::new_observer as leader_tasks::NewObserver),
        &WEBHOOK,
        &AGGREGATED_API,
    ],
};
const WEBHOOK: extensions::webhooks::SimulatedWebhook = |url, body| Box::pin(webhooks::respond(url, body));
const AGGREGATED_API: extensions::aggregator::SimulatedServer =
    |tls, request| Box::pin(aggregated_api::respond(tls, request));

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
    static HOST: Cell<u64> = const { Cell::new(0) };
}

struct World {
    began: Instant,
    random: Random,
    /// The error of each host's wall clock, in milliseconds.
    clock_offsets_ms: BTreeMap<u64, i64>,
    /// The time that each host's controller last set, and when.
    steady: BTreeMap<u64, (Instant, i64)>,
    /// The maximum duration of blocking work on each host.
    busy: BTreeMap<u64, Duration>,
}

/// A seeded random number generator: SplitMix64, by Steele, Lea and Flood.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a value below `limit`, which must not be 0.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// Returns true with a probability of `chance` in 1000.
    pub(crate) fn per_mille(&mut self, chance: u64) -> bool {
        self.below(1000) < chance
    }

    pub(crate) fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(1000 * from + self.below(1000 * (to - from).max(1)))
    }
}

/// Keeps the simulation active on this thread until it is dropped.
pub(crate) struct SimulationGuard(());

/// Starts a simulation. The runtime's clock must be paused.
pub(crate) fn enter(seed: u64) -> SimulationGuard {
    let world = World {
        began: Instant::now(),
        random: Random::new(seed),
        clock_offsets_ms: BTreeMap::new(),
        steady: BTreeMap::new(),
        busy: BTreeMap::new(),
    };
    WORLD.set(Some(world));
    simulation::install(Some(&SIMULATION));
    SimulationGuard(())
}

impl Drop for SimulationGuard {
    fn drop(&mut self) {
        simulation::install(None);
        WORLD.set(None);
    }
}

/// Returns the host of the running task.
pub(crate) fn host() -> u64 {
    HOST.get()
}

/// Sets the host of the running task.
pub(crate) fn set_host(host: u64) {
    HOST.set(host);
}

/// Runs `work` as `host`, so that the tasks it spawns belong to that host.
pub(crate) fn as_host<T>(host: u64, work: impl FnOnce() -> T) -> T {
    let before = HOST.replace(host);
    let done = work();
    HOST.set(before);
    done
}

/// Steps a host's wall clock.
pub(crate) fn jump_clock(host: u64, by_ms: i64) {
    WORLD.with_borrow_mut(|world| {
        if let Some(world) = world {
            *world.clock_offsets_ms.entry(host).or_default() += by_ms;
        }
    });
}

/// Returns the time that the running host last set, advanced by the monotonic clock; `None` outside a simulation.
fn steady_ms() -> Option<i64> {
    WORLD.with_borrow(|world| {
        let (at, time) = world.as_ref()?.steady.get(&host())?;
        Some(time + i64::try_from(at.elapsed().as_millis()).ok()?)
    })
}

/// Sets the time that [`steady_ms`] counts from.
fn set_steady_ms(now_ms: i64) {
    WORLD.with_borrow_mut(|world| {
        if let Some(world) = world {
            world.steady.insert(host(), (Instant::now(), now_ms));
        }
    });
}

/// Sets the maximum duration of blocking work on a host.
pub(crate) fn set_blocking_delay(host: u64, max: Duration) {
    WORLD.with_borrow_mut(|world| {
        if let Some(world) = world {
            world.busy.insert(host, max);
        }
    });
}

/// Returns the running host's wall clock, as the time since 1970.
fn wall() -> Duration {
    with_world(|world| {
        let wrong = world.clock_offsets_ms.get(&host()).copied().unwrap_or(0);
        let right = EPOCH + world.began.elapsed();
        match wrong {
            0.. => right + Duration::from_millis(wrong.unsigned_abs()),
            _ => right.saturating_sub(Duration::from_millis(wrong.unsigned_abs())),
        }
    })
}

fn fill_random(bytes: &mut [u8]) {
    for piece in bytes.chunks_mut(8) {
        let random = with_world(|world| world.random.next());
        piece.copy_from_slice(&random.to_le_bytes()[..piece.len()]);
    }
}

fn delay_blocking_work() -> BoxFuture<'static, ()> {
    let delay = with_world(|world| {
        let max = world.busy.get(&host()).copied().unwrap_or_default();
        (!max.is_zero()).then(|| world.random.millis(0, max.as_millis() as u64))
    });
    match delay {
        Some(delay) => Box::pin(tokio::time::sleep(delay)),
        None => Box::pin(tokio::task::yield_now()),
    }
}

fn with_world<T>(work: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with_borrow_mut(|world| work(world.as_mut().expect("a simulation runs")))
}

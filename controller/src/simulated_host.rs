//! Test replacements for the machine's clock, randomness and blocking threads. They are simulated while `simulation` runs on this thread,
//! and real in all other tests.

#![cfg_attr(not(tokio_unstable), allow(dead_code))] // the simulation needs `tokio_unstable`

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// The start of daylight saving time in Berlin, in seconds since 1970: 2026-03-29T01:00:00Z.
pub(crate) const DST_START: i64 = 1_774_746_000;
/// The start time of every simulation, chosen so that faults overlap the clock change.
const EPOCH: Duration = Duration::from_secs(DST_START.unsigned_abs() - 14);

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
    SimulationGuard(())
}

impl Drop for SimulationGuard {
    fn drop(&mut self) {
        WORLD.set(None);
    }
}

/// Whether a simulation is active on this thread.
pub(crate) fn is_active() -> bool {
    WORLD.with_borrow(Option::is_some)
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

/// Returns the running host's wall clock, as the time since 1970.
pub(crate) fn now() -> Duration {
    WORLD.with_borrow(|world| match world {
        None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
        Some(world) => {
            let wrong = world.clock_offsets_ms.get(&host()).copied().unwrap_or(0);
            let right = EPOCH + world.began.elapsed();
            match wrong {
                0.. => right + Duration::from_millis(wrong.unsigned_abs()),
                _ => right.saturating_sub(Duration::from_millis(wrong.unsigned_abs())),
            }
        }
    })
}

/// Returns the time that the running host last set, advanced by the monotonic clock; `None` outside a simulation.
pub(crate) fn steady_ms() -> Option<i64> {
    WORLD.with_borrow(|world| {
        let (at, time) = world.as_ref()?.steady.get(&host())?;
        Some(time + i64::try_from(at.elapsed().as_millis()).ok()?)
    })
}

/// Sets the time that [`steady_ms`] counts from.
pub(crate) fn set_steady_ms(now_ms: i64) {
    WORLD.with_borrow_mut(|world| {
        if let Some(world) = world {
            world.steady.insert(host(), (Instant::now(), now_ms));
        }
    });
}

/// Returns random bytes, from the seed during a simulation.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    WORLD.with_borrow_mut(|world| {
        let mut bytes = [0; N];
        match world {
            None => getrandom::fill(&mut bytes).expect("the kernel has random bytes once it has booted"),
            Some(world) => bytes
                .chunks_mut(8)
                .for_each(|piece| piece.copy_from_slice(&world.random.next().to_le_bytes()[..piece.len()])),
        }
        bytes
    })
}

/// Sets the maximum duration of blocking work on a host.
pub(crate) fn set_blocking_delay(host: u64, max: Duration) {
    WORLD.with_borrow_mut(|world| {
        if let Some(world) = world {
            world.busy.insert(host, max);
        }
    });
}

/// Replaces `spawn_blocking`. In a simulation, the work runs inline after the host's simulated delay.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    if !is_active() {
        return tokio::task::spawn_blocking(work).await;
    }
    let takes = WORLD.with_borrow_mut(|world| {
        let world = world.as_mut()?;
        let max = world.busy.get(&host()).copied().unwrap_or_default();
        (!max.is_zero()).then(|| world.random.millis(0, max.as_millis() as u64))
    });
    match takes {
        Some(takes) => tokio::time::sleep(takes).await,
        None => tokio::task::yield_now().await,
    }
    Ok(work())
}

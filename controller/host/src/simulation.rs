//! The only point at which the deterministic simulation enters the controller's crates.
//!
//! `cfg(test)` does not apply across crates, and a cargo feature would leak into programs that are built together with tests. So the
//! simulation installs itself on its thread at run time. Its implementation is test code, and no program calls [`install`].

use std::any::Any;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;

/// The simulated machine of the running task.
pub struct Simulation {
    /// Returns the wall clock, as the time since 1970.
    pub wall: fn() -> Duration,
    /// Returns the time that was last set, advanced by the monotonic clock.
    pub steady_ms: fn() -> Option<i64>,
    /// Sets that time.
    pub set_steady_ms: fn(i64),
    /// Derives bytes from the seed, because ids determine ordering.
    pub fill_random: fn(&mut [u8]),
    /// Waits before blocking work, which then runs inline.
    pub delay_blocking_work: fn() -> BoxFuture<'static, ()>,
    /// Simulated servers and observers. Each has a type of its own, which the crate that calls it defines.
    pub hooks: &'static [&'static (dyn Any + Sync)],
}

static STRICT: AtomicBool = AtomicBool::new(false);
thread_local!(static CURRENT: Cell<Option<&'static Simulation>> = const { Cell::new(None) });

/// Starts or stops a simulation on this thread.
pub fn install(simulation: Option<&'static Simulation>) {
    CURRENT.set(simulation);
}

/// Makes the whole process as strict as a simulation, for tests with real clocks and sockets.
pub fn make_strict() {
    STRICT.store(true, Ordering::Relaxed);
}

/// Whether the controller must fail on an inconsistency that it would repair in production.
pub fn is_strict() -> bool {
    current().is_some() || STRICT.load(Ordering::Relaxed)
}

/// Returns the simulation's hook of this type, or `None` outside a simulation. Panics if a simulation lacks the hook, because it would
/// otherwise use the real counterpart unnoticed.
pub fn hook<T: Copy + 'static>() -> Option<T> {
    let found = current()?
        .hooks
        .iter()
        .find_map(|hook| <dyn Any>::downcast_ref(*hook));
    Some(*found.expect("the simulation provides every hook"))
}

pub(crate) fn current() -> Option<&'static Simulation> {
    CURRENT.get()
}

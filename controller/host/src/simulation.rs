//! The only point at which the deterministic simulation enters the controller's crates.
//!
//! `cfg(test)` does not apply across crates, and a cargo feature would leak into programs that are built together with tests. So the
//! simulation installs itself on its thread at run time. Its implementation is test code, and no program calls [`install`].

use std::any::Any;
use std::cell::Cell;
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

thread_local!(static CURRENT: Cell<Option<&'static Simulation>> = const { Cell::new(None) });

/// Starts or stops a simulation on this thread.
pub fn install(simulation: Option<&'static Simulation>) {
    CURRENT.set(simulation);
}

/// Whether a simulation runs on this thread.
pub fn is_active() -> bool {
    current().is_some()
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

//! A clock for tests of members over real sockets, whose results must not depend on the machine's speed.
//!
//! Leases and deadlines expire on the wall clock when a busy machine stalls the test. tokio's paused clock does not suit sockets either,
//! because it jumps to the next timer while a message is in the kernel.

use std::time::Duration;

use tokio::sync::mpsc;

/// The resolution of tokio's timers.
pub(crate) const STEP: Duration = Duration::from_millis(1);

/// Makes the clock of this single-threaded runtime advance by at most one step for each round of its scheduler, and never faster than the
/// wall clock. Work on other threads still takes time, so members must write with `WriteMode::Caller`.
pub(crate) fn ignore_stalls() {
    tokio::time::pause();
    let (sender, mut steps) = mpsc::channel(1);
    // A blocking task prevents the jumps of a paused clock. It returns when the runtime drops the receiver.
    tokio::task::spawn_blocking(move || {
        while sender.blocking_send(()).is_ok() {
            std::thread::sleep(STEP);
        }
    });
    tokio::spawn(async move {
        while steps.recv().await.is_some() {
            tokio::time::advance(STEP).await;
        }
    });
}

//! Checks the prerequisites of tests, and waits for conditions.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The initial polling interval. Most conditions depend on other processes, which send no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest polling interval. Most polls start `ctl`, so frequent polls in a long wait take CPU time from concurrent tests.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The polling interval grows to the time waited so far divided by this number. It stays at its initial value for two seconds.
const BACK_OFF_DIVISOR: u32 = 40;

/// Returns the root of the repository that the tests were built from.
pub fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().expect("the workspace").to_owned()
}

/// Returns the directory of the built binaries: `BULKHEAD_BIN`, or else the output directory of `deploy/build`.
pub fn binaries() -> PathBuf {
    let directory = std::env::var_os("BULKHEAD_BIN").map_or_else(|| root().join("target/bin"), PathBuf::from);
    assert!(
        directory.join("ctl").is_file(),
        "no binaries in {}; build them with deploy/build",
        directory.display()
    );
    directory
}

/// Returns whether `test` runs as root and finds these programs. If not, it records the test as skipped, with the reason.
pub fn can_run(test: &str, programs: &[&str]) -> bool {
    if !nix::unistd::geteuid().is_root() {
        return skip(test, "needs root");
    }
    match programs.iter().find(|program| which(program).is_none()) {
        Some(program) => skip(test, &format!("needs the program {program}")),
        None => true,
    }
}

/// Records `test` as skipped, with the reason. Returns false, so that callers can return the result.
pub fn skip(test: &str, reason: &str) -> bool {
    let line = format!("skipped: {test}: {reason}");
    println!("{line}");
    if let Some(path) = std::env::var_os("BULKHEAD_SKIPS") {
        let mut options = std::fs::OpenOptions::new();
        let mut file = options
            .create(true)
            .append(true)
            .open(path)
            .expect("the list of skips");
        writeln!(file, "{line}").expect("the list of skips");
    }
    false
}

/// Returns the number of rounds that the chaos lane requests. In a regular run it is `None`, and long scenarios use a short form.
pub fn chaos_rounds() -> Option<usize> {
    let rounds = std::env::var("BULKHEAD_CHAOS_ROUNDS").ok()?;
    Some(rounds.parse().expect("BULKHEAD_CHAOS_ROUNDS is a number"))
}

/// Finds a program on PATH.
pub fn which(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|directory| directory.join(program))
        .find(|candidate| candidate.is_file())
}

/// Polls until `condition` returns a value, and returns it. Panics after `limit`.
#[track_caller]
pub fn wait_for<T>(what: &str, limit: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            started.elapsed() < limit,
            "timed out after {} s waiting for: {what}",
            limit.as_secs()
        );
        std::thread::sleep((started.elapsed() / BACK_OFF_DIVISOR).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}

/// Sets a flag when it is dropped, so that threads which poll the flag also stop after a panic.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

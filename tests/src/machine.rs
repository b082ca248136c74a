//! Checks the prerequisites of tests.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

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
    testkit::skip(test, reason);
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

/// Sets a flag when it is dropped, so that threads which poll the flag also stop after a panic.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

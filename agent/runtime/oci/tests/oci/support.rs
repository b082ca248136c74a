//! Fixtures and helpers that the tests share.

pub(crate) mod bundle;
pub(crate) mod engine;
pub(crate) mod filter;
pub(crate) mod pod;
pub(crate) mod program;
pub(crate) mod sandbox;

/// Returns the host's mounts that involve `directory`. Concurrent tests mount file systems too, so a test can compare only its own.
pub(crate) fn mounts_in(directory: &std::path::Path) -> Vec<String> {
    let all = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let name = directory.file_name().unwrap().to_string_lossy();
    let own = all.lines().filter(|line| line.contains(&*name));
    own.map(str::to_owned).collect()
}

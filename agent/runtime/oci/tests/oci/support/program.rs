//! Locates the binary under test: the static build that users get if `BULKHEAD_BIN` names its directory, as in tests/run,
//! otherwise cargo's build.

use std::sync::LazyLock;

static RUNTIME: LazyLock<String> = LazyLock::new(|| {
    let built = std::env::var("BULKHEAD_BIN").map(|bin| format!("{bin}/bulkhead-runtime"));
    built.unwrap_or_else(|_| env!("CARGO_BIN_EXE_bulkhead-runtime").to_owned())
});

/// Returns the path of the binary.
pub(crate) fn runtime_binary() -> &'static str {
    &RUNTIME
}

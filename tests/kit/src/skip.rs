//! Reports tests that are skipped because the host lacks a feature. `tests/run` counts them through the file that `BULKHEAD_SKIPS`
//! names.

use std::fs::OpenOptions;
use std::io::Write;

/// Reports that `test` is fully or partly skipped, with the reason.
pub fn skip(test: &str, reason: &str) {
    let line = format!("skipped: {test}: {reason}\n");
    eprint!("{line}");
    if let Some(path) = std::env::var_os("BULKHEAD_SKIPS") {
        // One write, so that the lines of concurrent tests do not interleave.
        let list = OpenOptions::new().create(true).append(true).open(path);
        list.and_then(|mut list| list.write_all(line.as_bytes()))
            .expect("the file in BULKHEAD_SKIPS is writable");
    }
}

//! Reports tests that are skipped because the host lacks a feature. tests/run counts them through the file that `BULKHEAD_SKIPS`
//! names.

use std::fs::OpenOptions;
use std::io::Write;

/// Reports that `test` is fully or partly skipped, with the reason.
pub(crate) fn skip(test: &str, reason: &str) {
    let line = format!("skipped: {test}: {reason}");
    eprintln!("{line}");
    if let Some(path) = std::env::var_os("BULKHEAD_SKIPS") {
        let mut list = OpenOptions::new().create(true).append(true).open(path).unwrap();
        writeln!(list, "{line}").unwrap();
    }
}

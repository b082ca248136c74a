//! Runs the programs in `ctl/console/tests`, which drive Chromium against `ctl ui`.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::{Cluster, machine};

/// The time limit of one program.
const SECONDS_MAX: &str = "600";

/// Returns whether the browser tests can run. If not, `test` is recorded as skipped.
pub fn can_run(test: &str) -> bool {
    let has_playwright = directory().join("../node_modules/playwright-core").exists();
    machine::can_run(test, &["ip", "nft", "busybox", "chromium", "node"])
        && (has_playwright || machine::skip(test, "needs `npm ci` in ctl/console"))
}

/// Returns the directory of the programs.
pub fn directory() -> PathBuf {
    machine::root().join("ctl/console/tests")
}

/// Returns the command for one program, with the environment that `harness.js` describes.
pub fn command(cluster: &Cluster, program: &str) -> Command {
    let path = std::env::var("PATH").expect("PATH");
    let mut command = Command::new("timeout");
    command
        .args(["--kill-after", "5", SECONDS_MAX, "node", program])
        .env("PATH", format!("{}:{path}", machine::binaries().display()))
        .env("BULKHEAD_CONFIG", cluster.directory().join("config.yaml"))
        .env("BULKHEAD_CLUSTER", &cluster.name)
        .env("HOME", cluster.directory())
        .current_dir(directory())
        .stdin(Stdio::null());
    command
}

//! The ingress proxy: the cost of requests beside nginx and HAProxy (`speed.rs`), and the cost of a route change (`route_change.rs`).
//! The comparison is skipped without Debian's `nginx-light`, `haproxy`, `wrk` and `nghttp2-client`.
//!
//! | variable | effect |
//! |---|---|
//! | `BULKHEAD_BENCH_BASELINE` | a directory with an older `bulkhead-agent`, which becomes a further peer for handshakes and large bodies |
//! | `BULKHEAD_BENCH_CASES` | runs only the rows whose name contains this text; `route change` is one of the names |
//! | `BULKHEAD_BENCH_ROUNDS` | the number of rounds for each row of `speed.rs` |

mod load;
mod proxies;
mod route_change;
mod speed;

use std::process::ExitCode;

use tests::{can_run, machine};

fn main() -> ExitCode {
    let filter = std::env::var("BULKHEAD_BENCH_CASES").unwrap_or_default();
    let mut is_within_budget = true;
    if can_run(
        "ingress speed",
        &["ip", "taskset", "nginx", "haproxy", "wrk", "h2load"],
    ) {
        is_within_budget &= speed::run(&machine::binaries(), &filter);
    }
    if "route change".contains(&filter) && can_run("ingress route change", &["ip", "nft"]) {
        is_within_budget &= route_change::run();
    }
    match is_within_budget {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

//! Fuzzes the paths, queries and selectors of the Kubernetes API.
#![no_main]

use parsers::Bound;

parsers::target! {
    check: kube_api::fuzz::api_path::check,
    bytes_max: 64 << 10,
    micros: Bound { base: 100_000, per_byte: 3 },
    memory: Bound { base: 4 << 20, per_byte: 100 },
}

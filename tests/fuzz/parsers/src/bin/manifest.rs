//! Fuzzes the parsing and validation of manifests.
#![no_main]

#[path = "../../checks/manifest.rs"]
mod checks;

use parsers::Bound;

parsers::target! {
    check: checks::check,
    bytes_max: model::read::TEXT_BYTES_MAX,
    micros: Bound { base: 2_000_000, per_byte: 8 },
    memory: Bound { base: 384 << 20, per_byte: 200 },
}

//! Fuzzes JSON, merge and strategic merge patches, and server-side apply.
#![no_main]

#[path = "../../checks/patch.rs"]
mod checks;

use parsers::Bound;

parsers::target! {
    check: checks::check,
    bytes_max: 8 << 20,
    micros: Bound { base: 1_000_000, per_byte: 5 },
    memory: Bound { base: 64 << 20, per_byte: 300 },
}

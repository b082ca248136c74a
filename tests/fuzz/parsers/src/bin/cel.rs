//! Fuzzes the parsing and evaluation of CEL.
#![no_main]

#[path = "../../checks/cel.rs"]
mod checks;

use cel::*;
use parsers::Bound;

parsers::target! {
    check: checks::check,
    bytes_max: 100_000,
    micros: Bound { base: 250_000, per_byte: 100 },
    memory: Bound { base: 16 << 20, per_byte: 2_000 },
}

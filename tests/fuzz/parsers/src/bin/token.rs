//! Fuzzes the parsers of join tokens and ServiceAccount tokens.
#![no_main]
#![allow(dead_code, reason = "only the parsers of the included files are called")]

#[path = "../../checks/token.rs"]
mod checks;
#[path = "../../../../../controller/identity/src/account_token/encoding.rs"]
mod encoding;
#[path = "../../../../../controller/identity/src/account_token/error.rs"]
mod error;
#[path = "../../../../../controller/identity/src/account_token/signing.rs"]
mod signing;

use error::AccountTokenError;
use parsers::Bound;

parsers::target! {
    check: checks::check,
    bytes_max: 8 << 10,
    micros: Bound { base: 100_000, per_byte: 2 },
    memory: Bound { base: 2 << 20, per_byte: 100 },
}

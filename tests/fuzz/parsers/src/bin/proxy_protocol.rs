//! Fuzzes the ingress proxy's parser of PROXY protocol headers.
#![no_main]

#[path = "../../checks/proxy_protocol.rs"]
mod checks;
#[path = "../../../../../agent/ingress/src/proxy/proxy_protocol.rs"]
mod proxy_protocol;

use parsers::Bound;
use proxy_protocol::parse;

parsers::target! {
    check: checks::check,
    bytes_max: 8 << 10,
    micros: Bound { base: 100_000, per_byte: 2 },
    memory: Bound { base: 1 << 20, per_byte: 1 },
}

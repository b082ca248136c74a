//! Fuzzes the ingress proxy's rewriting of `:path` in HTTP/2 frames.
#![no_main]
#![allow(dead_code, reason = "only the parsers of the included files are called")]

#[path = "../../checks/http2_path.rs"]
mod checks;
#[path = "../../../../../agent/ingress/src/proxy/http2/path_escape.rs"]
mod path_escape;

#[path = "../../../../../agent/ingress/src/proxy"]
mod proxy {
    #[path = "routing/path.rs"]
    pub mod routing;
}

use parsers::Bound;
use path_escape::PathEscaper;

parsers::target! {
    check: checks::check,
    bytes_max: 128 << 10,
    micros: Bound { base: 100_000, per_byte: 10 },
    memory: Bound { base: 2 << 20, per_byte: 200 },
}

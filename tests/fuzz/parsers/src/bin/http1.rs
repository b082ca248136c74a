//! Fuzzes the ingress proxy's HTTP/1.1 engine and its path normalizer.
#![no_main]
#![allow(dead_code, reason = "only the parsers of the included files are called")]

#[path = "../../checks/http1.rs"]
mod checks;
#[path = "../../checks/ingress_path.rs"]
mod path_checks;

#[path = "../../../../../agent/ingress/src/proxy/http1/decode.rs"]
mod decode;
#[path = "../../../../../agent/ingress/src/proxy/http1/encode.rs"]
mod encode;
#[path = "../../../../../agent/ingress/src/proxy/http1/parse.rs"]
mod parse;
#[path = "../../../../../agent/ingress/src/proxy/routing/path.rs"]
mod path;
#[path = "../../../../../agent/ingress/src/proxy/http1/repair.rs"]
mod repair;

#[path = "../../../../../agent/ingress/src/proxy"]
mod proxy {
    pub mod head;
    pub mod hop_by_hop;
    pub mod message;
}

use parsers::Bound;
use path::*;

parsers::target! {
    check: |bytes| {
        checks::check(bytes);
        path_checks::check(bytes);
    },
    bytes_max: 128 << 10,
    micros: Bound { base: 100_000, per_byte: 4 },
    memory: Bound { base: 2 << 20, per_byte: 200 },
}

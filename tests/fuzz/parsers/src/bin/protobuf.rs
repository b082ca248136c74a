//! Fuzzes the protobuf and YAML bodies of the Kubernetes API.
#![no_main]

use parsers::Bound;

parsers::target! {
    check: kube_api::fuzz::protobuf::check,
    bytes_max: 8 << 20,
    micros: Bound { base: 2_000_000, per_byte: 5 },
    memory: Bound { base: 256 << 20, per_byte: 100 },
}

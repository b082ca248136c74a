//! Fuzzes the agent's parser of ARP frames.
#![no_main]
#![allow(dead_code, reason = "only the parsers of the included files are called")]

#[path = "../../../../../agent/src/network/load_balancer/arp.rs"]
mod arp;
#[path = "../../checks/arp.rs"]
mod checks;

mod network {
    pub mod plan {
        pub type Mac = [u8; 6];
    }
}

use arp::{ClusterTag, FRAME_BYTES, Frame, Intent};
use parsers::Bound;

parsers::target! {
    check: checks::check,
    bytes_max: 1514,
    micros: Bound { base: 100_000, per_byte: 1 },
    memory: Bound { base: 1 << 20, per_byte: 1 },
}

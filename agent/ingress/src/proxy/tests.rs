//! Tests of `proxy`.

mod attempts;
mod buffering;
mod connections;
mod end_to_end;
mod handshake;
pub(crate) mod harness;
mod raw;
mod retry;
mod slow_peers;
mod translation;
mod workers;

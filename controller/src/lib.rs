//! The controller process: its files, its startup and its listeners. The crates in the folders beside `src` do the work.
//!
//! Start at [`run::run`], which connects all components, or at [`setup`], which creates and joins clusters. The tests of this crate run
//! complete members, on real sockets and in the deterministic simulation.

pub mod directories;
mod metrics;
mod rest;
pub mod run;
mod runtime_thread;
pub mod setup;
pub mod storage_keys;

#[cfg(all(test, tokio_unstable))]
mod simulated_host;
#[cfg(all(test, tokio_unstable))] // .cargo/config.toml sets it, unless RUSTFLAGS say otherwise
mod simulation;
#[cfg(test)]
mod tests;

//! The controller process: the API server, Raft, the leader's loop, agent sessions, node leases and the certificate authority.
//!
//! The replicated state machine is in the crate `state`. Start at [`run::run`], which connects all components, or at [`setup`], which
//! creates and joins clusters.

mod admission;
mod aggregator;
mod api;
mod api_access;
mod audit;
mod automatic_https;
mod autoscale;
mod backup_records;
mod barrier;
mod clock;
pub mod directories;
mod events;
mod grpc_service;
mod leader_loop;
mod leader_task;
mod leases;
pub mod metrics;
mod node_calls;
mod process_metrics;
pub mod raft;
mod relay;
mod rest;
mod rollouts;
pub mod run;
mod runtime_thread;
pub mod security;
mod session;
pub mod setup;
#[cfg(test)]
mod simulated_host;
mod status_queue;
pub mod storage_keys;
pub mod store;
mod tunnel;
mod volume_operations;
mod watch;
mod why;

/// Runs CPU-intensive work off the threads that serve connections.
#[cfg(not(test))]
fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> tokio::task::JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
use simulated_host::blocking;

#[cfg(all(test, tokio_unstable))] // .cargo/config.toml sets it, unless RUSTFLAGS say otherwise
mod simulation;

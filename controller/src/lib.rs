//! The controller process: the API server, Raft, the leader's loop, agent sessions, node leases and the certificate authority.
//!
//! The replicated state machine is in the crate `state`. Start at [`run::run`], which connects all components, or at [`setup`], which
//! creates and joins clusters.

mod admission;
mod api;
mod audit;
mod autoscale;
mod backup_records;
mod barrier;
mod calls;
mod clock;
pub mod directories;
mod drive;
mod events;
mod figures;
mod leases;
pub mod metrics;
pub mod raft;
mod relay;
mod rest;
pub mod run;
pub mod security;
mod session;
pub mod setup;
#[cfg(test)]
mod simulated;
mod status;
pub mod storage_keys;
pub mod store;
mod thread;
mod watch;
mod why;

/// Runs CPU-intensive work off the threads that serve connections.
#[cfg(not(test))]
fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> tokio::task::JoinHandle<T> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
use simulated::blocking;

/// Formats an error with its chain of causes.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod setup_test;
#[cfg(all(test, tokio_unstable))] // .cargo/config.toml sets it, unless RUSTFLAGS say otherwise
mod simulation;
#[cfg(test)]
mod storage_keys_test;

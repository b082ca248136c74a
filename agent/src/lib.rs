//! The node agent. It receives the desired state through its session, writes it to the ledger, and reconciles it with one task
//! per pod.
//!
//! `run` starts everything, `session` communicates with the controllers, `pod_manager` manages the pods' actors (`pod`), and `calls`
//! executes client requests. `ledger` is the persistent state. `network` provides the pod network, and `ingress` supervises the
//! ingress proxy. The image store and the proxy itself are the crates `agent-image` and `agent-ingress`. The agent makes no
//! cluster-wide decisions, and leaves creating containers to the runtime.
//!
//! Invariants: the desired state is in the ledger before an actor receives it. Stopping the agent stops no container, unless the
//! machine is shutting down. Without a controller, the node keeps running its last desired state.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod apparmor;
pub mod auth;
pub mod backups;
mod calls;
mod cluster;
mod configs;
mod csi;
mod desired;
mod devices;
pub mod events;
mod gc;
mod health;
mod host;
mod ingress;
pub mod items;
mod kubelet;
mod kubelet_logs;
pub mod ledger;
mod metrics;
pub mod network;
mod network_reconciler;
pub mod nfs;
mod node;
pub mod node_conditions;
mod node_status;
pub mod pod;
mod pod_manager;
pub mod pressure;
pub mod run;
mod session;
pub mod settings;
mod shutdown;
mod subsystems;
mod usage;
pub mod volumes;
pub mod watchdog;

pub use host::checks;

#[cfg(test)]
mod tests;

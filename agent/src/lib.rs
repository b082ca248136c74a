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

mod account;
mod address;
mod calls;
mod cluster;
mod configs;
mod cri;
mod desired;
mod disk_usage;
mod durable;
pub mod events;
mod fs_util;
mod garbage;
mod halt;
mod health;
mod huge_pages;
pub mod identity;
mod idmap;
mod ingress;
pub mod join;
pub mod ledger;
mod link;
mod metrics;
pub mod network;
mod node;
mod node_status;
#[cfg(test)]
mod node_test;
pub mod objects;
pub mod pod;
mod pods;
pub mod pressure;
mod renew;
mod resolv_conf;
pub mod run;
mod session;
pub mod settings;
pub mod share;
mod subsystems;
mod thresholds;
pub mod volumes;
mod wiring;

use agent_image as image;

//! The node process: what is to run here comes by the session, is written to the ledger, and is made true by one task for
//! each pod.
//!
//! `run` starts everything, `session` speaks with the controllers, `pods` keeps the pods' actors (`pod`), `calls` carries
//! out what clients ask of a node. `ledger` is what outlives the process, `image` and `network` are what pods are made
//! from. It knows nothing of how the cluster decides, and builds no container itself: that is the runtime's.
//!
//! Always: what is desired is in the ledger before an actor hears of it; the end of the agent ends no container, unless that of
//! the machine comes next; without a controller the node goes on with what it knows.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod account;
mod address;
mod apart;
mod calls;
mod configs;
mod desired;
mod durable;
pub mod events;
mod garbage;
mod halt;
mod health;
mod huge_pages;
pub mod identity;
mod idmap;
pub mod image;
pub mod ingress;
pub mod join;
pub mod ledger;
mod limits;
mod link;
mod metrics;
pub mod network;
pub mod node;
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
#[cfg(test)]
#[path = "../runtime/oci/tests/skip/mod.rs"]
mod skip;
mod subsystems;
mod unverified;
pub mod volumes;
mod wiring;

//! Volume backups in restic's format, in S3 or a directory.
//!
//! The agent runs each job in a process of its own, whose entry point is [`worker::serve`]. `rustic_core` uploads the files.
//! This crate adds the storage (`store`, `backend`), restic's locks (`lock`) and consistent backups of changing files (`create`). It has
//! its own reader of the format (`index`, `pack`), which distrusts the repository and serves `verify`, `restore`, `prune` and `repair`.
//! Volumes are read and written only through `agent_transfer::tree`.
//!
//! docs/internals/volume-operations.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod budget;
mod capture;
mod confinement;
mod create;
mod error;
pub mod freezer;
mod index;
mod job;
mod key;
mod lock;
mod mirror;
mod node;
mod origin;
mod pack;
mod password;
pub mod protocol;
mod prune;
mod repair;
mod repository;
mod restore;
mod retention;
mod snapshots;
mod source;
mod store;
mod tracker;
mod usage;
mod verify;
pub mod worker;

#[cfg(test)]
mod tests;

//! Volume backups in restic's format, in S3 or a directory.
//!
//! The agent runs each job in a process of its own, whose entry point is [`worker::serve`]. `rustic_core` implements the repository format.
//! This crate adds the storage (`store`, `backend`), restic's locks (`lock`), consistent backups of changing files (`create`), and a
//! restore that distrusts the repository (`restore`). Volumes are read and written only through `agent_transfer::tree`.
//!
//! docs/internals/volume-operations.md explains the design.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backend;
mod capture;
mod create;
mod error;
mod job;
mod key;
mod lock;
mod node;
mod origin;
pub mod protocol;
mod repository;
mod restore;
mod retention;
mod snapshots;
mod source;
mod store;
mod tracker;
pub mod worker;

#[cfg(test)]
mod tests;

//! Integration tests of the container runtime. Most need root and a static busybox.
//!
//! Run them with `--test-threads 1`, as `tests/run` does: some tests count the descriptors of their process.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cli;
mod corpus;
mod engines;
mod library;
mod monitor;
mod support;

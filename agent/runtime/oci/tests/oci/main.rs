//! Integration tests of the container runtime. Most need root and a static busybox.
//!
//! Run them with nextest, which gives each test its own process, or with `--test-threads 1`: some tests count the descriptors of
//! their process.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cli;
mod corpus;
mod engines;
mod library;
mod monitor;
mod support;

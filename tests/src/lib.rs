//! The harness of the scenarios, which run real processes and containers.
//!
//! A [`Cluster`] runs the built binaries through `ctl dev up` in the test's own network namespace. Dropping it removes the cluster, also
//! after a panic, and any leaked resource fails the test. Clusters have unique names, so several tests can run concurrently on one machine.
//! Tests that need only a Namespace share one cluster through [`Cluster::shared`].

pub mod access;
pub mod browser;
pub mod cluster;
pub mod csi;
pub mod disk;
pub mod image;
pub mod kernel;
pub mod kubernetes;
pub mod leaks;
pub mod machine;
pub mod memory_cap;
pub mod power;
mod random;
pub mod registry;
pub mod rest;
pub mod s3;
mod timeouts;
pub mod tools;
pub mod webhook;

pub use access::Access;
pub use cluster::{Cluster, Output, Process};
pub use disk::SmallDisk;
pub use image::ImageRoot;
pub use machine::{SetOnDrop, can_run};
pub use memory_cap::MemoryCap;
pub use power::PowerCut;
pub use random::Random;
pub use testkit::{assert_faster_than, is_optimized, patient, wait_for, wait_until};
pub use timeouts::{patient_seconds, timeout_flag};
pub use tools::{Release, Tools};

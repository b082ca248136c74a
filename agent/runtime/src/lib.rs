//! The container runtime library: namespaces, cgroups, seccomp, mounts, security labels and lifecycle.
//!
//! Both the agent's pods and the `oci` command line use this library. It has no cluster concepts and depends on neither proto nor
//! tokio.
//!
//! - `spec` describes pods and containers.
//! - `sandbox` creates a pod's shared resources, `container` creates a container, and `exec` runs a process in one.
//! - `cgroup` limits, measures and kills processes.
//! - `inspect` reads the resulting state back from the kernel.
//! - `monitor` owns a pod's containers.
//!
//! Invariants: a failed call leaves no process, mount, cgroup or descriptor behind. A container gets no privilege that was not
//! requested. A setting that cannot be enforced is rejected.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod apparmor;
pub mod binary;
pub mod capability;
pub mod cgroup;
pub mod container;
pub mod container_id;
pub mod defaults;
pub mod exec;
pub mod hook_process;
pub mod inspect;
pub mod limits;
pub mod monitor;
pub mod rdt;
pub mod sandbox;
pub mod seccomp;
pub mod signal;
pub mod spec;
pub mod transient;

//! Tests that create real containers through the `runtime` library.

mod binary;
mod cgroup_v2;
mod container;
mod container_setup;
mod escapes;
mod seccomp;
mod selinux;
mod weakened;

//! Tests with the programs that the runtime works with: container engines and systemd.

mod containerd;
mod docker;
mod podman;
mod rootless;
mod systemd;

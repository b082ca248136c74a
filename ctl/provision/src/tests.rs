//! Tests with real files, ssh, sshd and sudo. The tests that need systemd and the programs are in tests/vm/cluster.

mod contexts;
mod hosts;
mod lab;

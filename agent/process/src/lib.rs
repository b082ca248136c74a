//! Starts, supervises and confines the agent's helper processes: the DNS server, the ingress proxy, the metrics server and the backup worker.
//!
//! The agent starts a [`Helper`], whose standard input is a control socket, and exchanges [`frame`]s with it. The helper enters its
//! [`Confinement`] before it reads untrusted input. Each helper defines its own messages and its handover.
//!
//! docs/internals/helper-processes.md explains the design.

mod confinement;
pub mod frame;
mod supervision;
pub mod syscalls;

pub use confinement::{Access, Capabilities, ConfineError, Confinement, Mount, open_canonical};
pub use supervision::{Helper, RestartTimer, control_listener, control_socket, disconnected, stop};

#[cfg(test)]
mod tests;

//! Bidirectional streams to pods: exec, attach and port forwarding, over WebSocket or SPDY.

pub(crate) mod exec;
pub(crate) mod log;
pub(crate) mod port_forward;
mod upgrade;
mod websocket;

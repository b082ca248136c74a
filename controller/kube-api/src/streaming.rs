//! Bidirectional streams to pods: exec, attach and port forwarding, over WebSocket or SPDY. Logs and watches can use a WebSocket too.

pub(crate) mod exec;
pub(crate) mod one_way;
pub(crate) mod port_forward;
mod upgrade;
mod websocket;

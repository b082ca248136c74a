//! Sockets, buffers and timers. All of them belong to one thread.

mod buffer;
mod socket;
mod timer;
mod wire;

pub(crate) use buffer::BUFFER_BYTES;
pub(crate) use socket::{Socket, Transport};
pub(crate) use timer::Timer;
pub(crate) use wire::Wire;

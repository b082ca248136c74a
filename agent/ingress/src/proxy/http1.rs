//! HTTP/1.1 towards clients and backends (RFC 9112).
//!
//! The task of a client's connection reads and writes the backend's socket itself. A small request therefore costs four system calls, and
//! no channel or second task. `httparse` splits heads into fields. No byte of framing is forwarded: each head and each chunk is parsed and
//! written anew.
//!
//! | file | job |
//! |---|---|
//! | `parse.rs`, `decode.rs` | parse heads and bodies; pure |
//! | `repair.rs` | repairs the invalid response heads that nginx tolerates; pure |
//! | `encode.rs` | writes heads and the framing of bodies; pure |
//! | `stream.rs` | sends and receives bodies on a socket |
//! | `server.rs`, `backend.rs` | the connections of clients and to backends |

mod backend;
mod decode;
mod encode;
mod parse;
mod repair;
mod server;
mod stream;

pub(crate) use backend::BackendConnection;
pub(crate) use server::{ClientConnection, Ending};
pub(crate) use stream::BodyStream;

#[cfg(test)]
mod tests;

#[cfg(test)]
#[path = "../../../../tests/fuzz/parsers/checks/http1.rs"]
mod fuzz;

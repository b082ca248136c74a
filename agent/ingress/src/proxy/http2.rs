//! HTTP/2 towards clients and backends (RFC 9113). The crate `h2` implements the protocol.
//!
//! | file | job |
//! |---|---|
//! | `convert.rs` | converts heads from and to the types of `h2`; pure |
//! | `stream.rs` | sends and receives the bodies of one stream |
//! | `server.rs`, `backend.rs` | the connections of clients and to backends |
//! | `batch.rs` | combines the writes to a client |

mod backend;
mod batch;
mod convert;
mod server;
mod stream;

pub(crate) use backend::{BackendConnection, BackendStream};
pub(crate) use server::serve;

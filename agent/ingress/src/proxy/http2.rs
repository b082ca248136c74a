//! HTTP/2 towards clients and backends (RFC 9113). The crate `h2` implements the protocol.
//!
//! | file | job |
//! |---|---|
//! | `convert.rs` | converts heads from and to the types of `h2`; pure |
//! | `stream.rs` | sends and receives the bodies of one stream |
//! | `server.rs`, `backend.rs` | the connections of clients and to backends |
//! | `window.rs` | sizes the flow-control window of a client's connection |
//! | `batch.rs` | combines the writes to a client |
//! | `path_escape.rs` | percent-encodes the characters of a path that `h2` refuses; pure |

mod backend;
mod batch;
mod convert;
mod path_escape;
mod server;
mod stream;
mod window;

pub(crate) use backend::{BackendConnection, BackendStream};
pub(crate) use server::serve;
pub(crate) use window::WINDOW_GROWTH_BYTES_MAX;

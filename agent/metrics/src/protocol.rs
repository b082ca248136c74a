//! The protocol between the agent and the server of the kubelet's port. Both run the same executable, so it has no versions.
//!
//! For each client, the agent sends two descriptors over the control socket: the client's connection and a new channel. On that channel
//! the agent sends [`Credentials`], and then answers each [`Request`] with a [`Response`]. Messages have a length prefix.

use std::io;

use prost::Message;
use tokio::net::UnixStream;

/// The size limit of a request or of credentials: a request head and a certificate chain fit.
pub const REQUEST_BYTES_MAX: usize = 128 << 10;
/// The size limit of a response. A node with 110 pods of ten containers each needs about a fifth.
pub(crate) const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The server's TLS configuration, PEM-encoded.
#[derive(Clone, Message)]
#[prost(skip_debug)]
pub struct Credentials {
    /// The serving certificate and its chain.
    #[prost(string, tag = "1")]
    pub certificate: String,
    /// Its key, which is not the key of the node's identity.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The CA of client certificates.
    #[prost(string, tag = "3")]
    pub ca: String,
}

/// A client's GET request.
#[derive(Message)]
#[prost(skip_debug)]
pub struct Request {
    /// The path and the query.
    #[prost(string, tag = "1")]
    pub target: String,
    /// The bearer token, if any.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The verified client certificate in DER, if any.
    #[prost(bytes = "vec", tag = "3")]
    pub certificate: Vec<u8>,
}

/// The response to a client.
#[derive(Message)]
pub struct Response {
    /// The HTTP status code.
    #[prost(uint32, tag = "1")]
    pub status: u32,
    /// The media type of the body.
    #[prost(string, tag = "2")]
    pub content_type: String,
    /// The body.
    #[prost(string, tag = "3")]
    pub body: String,
}

impl Response {
    /// A response with one line of text.
    pub fn error(status: http::StatusCode, message: &str) -> Self {
        Self {
            status: status.as_u16().into(),
            content_type: "text/plain; charset=utf-8".to_owned(),
            body: format!("{message}\n"),
        }
    }
}

/// Sends a message.
pub async fn send(channel: &mut UnixStream, message: impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    drop(message); // the peer may read slowly
    agent_process::frame::send(channel, &bytes, RESPONSE_BYTES_MAX).await
}

//! Outbound HTTP to servers outside the cluster: proxies, trusted roots, timeouts and `Retry-After`.
//!
//! [`HttpClient`] is asynchronous, and [`BlockingClient`] serves code without a runtime. Both verify servers with [`tls`] and select a proxy
//! with [`ProxySettings`]. The caller decides which failures to retry, because that depends on its protocol.

mod blocking;
mod client;
mod error;
mod proxy;
mod retry_after;
pub mod tls;
pub mod url;

pub use blocking::BlockingClient;
pub use client::{HttpClient, HttpRequest, HttpResponse};
pub use error::HttpError;
pub use proxy::{ProxySettings, Routing};
pub use retry_after::RetryAfter;

/// Reads the proxy variables and the machine's root certificates now. Call it before the process loses access to the file system.
pub fn preload() {
    ProxySettings::from_environment();
    tls::Roots::system();
}

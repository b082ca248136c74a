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

/// Timeout for establishing a connection on one route, including DNS, the proxy and the TLS handshake.
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Prepares [`BlockingClient`]s for the URLs in `servers`. Call it before the process loses access to files and Unix sockets.
/// It starts no thread.
pub fn preload(servers: &[&str]) {
    tls::Roots::system();
    let proxies = ProxySettings::from_environment();
    let servers = servers.iter().filter_map(|server| server.parse().ok());
    let urls = servers.flat_map(|server| {
        [
            proxies.select(&server, Routing::PreferProxy).map(|it| it.url),
            Some(server),
        ]
    });
    blocking::resolver::preload(urls.flatten());
}

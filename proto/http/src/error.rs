//! The failures of the asynchronous client. No message contains the credentials of a proxy.

use std::io;

use http::{StatusCode, Uri};

/// An HTTP request failed without a usable response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection to the server or its proxy failed.
    #[error("cannot reach {host}")]
    Connect {
        /// Host and port, followed by the proxy if there is one.
        host: String,
        /// Cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The TLS handshake failed, or the certificate is not trusted.
    #[error("TLS handshake with {host}{route} failed")]
    Tls {
        /// Names the proxy, which may have answered instead of the server. Empty for a direct connection.
        route: String,
        /// Host and port.
        host: String,
        /// Cause.
        source: io::Error,
    },
    /// The configured proxy refused the tunnel.
    #[error("the proxy {proxy} returned {status} for a tunnel to {host}")]
    Proxy {
        /// The proxy.
        proxy: String,
        /// The status of the proxy's response.
        status: StatusCode,
        /// Host and port.
        host: String,
    },
    /// The connection closed prematurely.
    #[error("the connection to {host} was interrupted")]
    ConnectionLost {
        /// Host and port.
        host: String,
        /// Cause.
        source: hyper::Error,
    },
    /// The response timed out or arrived too slowly.
    #[error("{host} took more than {seconds} s to respond")]
    Timeout {
        /// Host and port.
        host: String,
        /// The timeout.
        seconds: u64,
    },
    /// The response exceeds its size limit.
    #[error("the response of {host} exceeds the limit of {most} bytes")]
    TooLong {
        /// Host and port.
        host: String,
        /// The limit.
        most: u64,
    },
    /// The request exceeded the redirect limit.
    #[error("too many redirects for {url}")]
    TooManyRedirects {
        /// The original URL.
        url: Uri,
    },
    /// A URL is not a valid HTTP URL.
    #[error("`{url}` is not a valid HTTP URL")]
    InvalidUrl {
        /// The invalid URL.
        url: String,
    },
}

impl HttpError {
    /// Whether a handshake failure indicates a server without TLS: it sent non-TLS data or closed the connection. An untrusted
    /// certificate does not count.
    pub fn is_plain_http_server(&self) -> bool {
        let Self::Tls { source, .. } = self else {
            return false;
        };
        match source
            .get_ref()
            .and_then(|held| held.downcast_ref::<rustls::Error>())
        {
            Some(tls) => matches!(tls, rustls::Error::InvalidMessage(_)),
            None => matches!(
                source.kind(),
                io::ErrorKind::UnexpectedEof
                    | io::ErrorKind::ConnectionReset
                    | io::ErrorKind::ConnectionAborted
            ),
        }
    }

    /// Returns a function that converts a failure of the connection to `url`.
    pub fn connection_lost(url: &Uri) -> impl Fn(hyper::Error) -> Self + Copy {
        move |source| Self::ConnectionLost {
            host: crate::url::host(url),
            source,
        }
    }
}

//! The HTTP/1.1 client for registries. It uses TLS unless the URL's scheme is `http`, and honours the proxy environment variables. It
//! follows redirects, but never forwards credentials to another origin.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::uri::{Authority, PathAndQuery, Scheme, Uri};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower::ServiceExt;

/// Timeout for establishing a connection, including DNS, the proxy and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of redirects for one request.
const REDIRECTS_MAX: u32 = 10;
/// Connections kept for reuse: one for each concurrent layer, to the registry and to its blob storage.
const POOL_MAX: usize = 8;

/// An HTTP request failed without a usable response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection to the server or its proxy failed.
    #[error("cannot reach {host}")]
    Connect {
        /// Host and port.
        host: String,
        /// Cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The TLS handshake failed, or the certificate is not trusted.
    #[error("TLS handshake with {host} failed")]
    Tls {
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

/// A request that can be sent again.
#[derive(Clone, Debug)]
pub(crate) struct HttpRequest {
    pub method: Method,
    pub url: Uri,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpRequest {
    pub(crate) fn new(method: Method, url: Uri) -> Self {
        Self {
            method,
            url,
            headers: HeaderMap::new(),
            body: Bytes::new(),
        }
    }
}

/// A response with an unread body, and the URL that returned it.
pub(crate) struct HttpResponse {
    pub response: Response<Incoming>,
    pub url: Uri,
}

/// A client for one registry and the targets of its redirects.
pub(crate) struct HttpClient {
    tls: TlsConnector,
    proxies: Matcher,
    tcp: HttpConnector,
    /// Connections by origin, oldest first. Some may still be receiving a response.
    pool: Mutex<Vec<(String, Connection)>>,
    /// Timeout for a buffered response, or for the next part of a streamed one.
    pub response_timeout: Duration,
}

struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The forward proxy for plain HTTP requests, which receives the absolute URL.
    proxy: Option<Intercept>,
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl HttpClient {
    pub(crate) fn new(tls: rustls::ClientConfig, patience: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Self {
            tls: TlsConnector::from(Arc::new(tls)),
            proxies: Matcher::from_env(),
            tcp,
            pool: Mutex::default(),
            response_timeout: patience,
        }
    }

    /// Sends a request. Follows redirects only for read-only methods.
    pub(crate) async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let began = request.url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = match timeout(self.response_timeout, self.send_once(&request)).await {
                Ok(response) => response?,
                Err(_) => return Err(self.timeout_error(&request.url)),
            };
            let location = response.headers().get(LOCATION);
            let (Some(location), true, true) = (
                location,
                response.status().is_redirection(),
                matches!(request.method, Method::GET | Method::HEAD),
            ) else {
                let url = request.url;
                return Ok(HttpResponse { response, url });
            };
            let url = resolve_location(&request.url, location)?;
            // CVE-2020-15157: a registry's blob storage must not receive the registry's credentials.
            if !same_origin(&request.url, &url) {
                request.headers.remove(AUTHORIZATION);
            }
            request.url = url;
        }
        Err(HttpError::TooManyRedirects { url: began })
    }

    fn timeout_error(&self, url: &Uri) -> HttpError {
        HttpError::Timeout {
            host: host(url),
            seconds: self.response_timeout.as_secs(),
        }
    }

    async fn send_once(&self, request: &HttpRequest) -> Result<Response<Incoming>, HttpError> {
        let name = origin(&request.url);
        // A connection becomes ready only after its task has seen the end of the previous response.
        tokio::task::yield_now().await;
        if let Some(mut connection) = self.take_ready(&name)
            // The server may have just closed the pooled connection. In that case, open a new one.
            && let Ok(response) = connection.send(request).await
        {
            self.return_to_pool(name, connection);
            return Ok(response);
        }
        let connecting = timeout(CONNECT_TIMEOUT, self.connect(&request.url)).await;
        let mut connection = connecting.map_err(|_| HttpError::Connect {
            host: host(&request.url),
            source: io::Error::from(io::ErrorKind::TimedOut).into(),
        })??;
        let response = connection.send(request).await?;
        self.return_to_pool(name, connection);
        Ok(response)
    }

    fn take_ready(&self, origin: &str) -> Option<Connection> {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        pool.retain(|(_, connection)| !connection.sender.is_closed());
        let position = pool
            .iter()
            .position(|(name, connection)| name == origin && connection.sender.is_ready())?;
        Some(pool.remove(position).1)
    }

    fn return_to_pool(&self, origin: String, connection: Connection) {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        if pool.len() >= POOL_MAX {
            pool.remove(0);
        }
        pool.push((origin, connection));
    }

    async fn connect(&self, url: &Uri) -> Result<Connection, HttpError> {
        let secure = url.scheme() == Some(&Scheme::HTTPS);
        // Loopback addresses bypass the proxy, as in Go's `http.ProxyFromEnvironment`.
        let proxy = self
            .proxies
            .intercept(url)
            .filter(|_| !is_loopback(url.host().unwrap_or_default()));
        let first = proxy.as_ref().map_or(url, Intercept::uri);
        if !matches!(first.scheme_str(), Some("http" | "https")) {
            return Err(HttpError::InvalidUrl {
                url: first.to_string(),
            });
        }
        let stream = self.tcp.clone().oneshot(first.clone()).await;
        let stream = stream.map_err(|error| HttpError::Connect {
            host: host(first),
            source: error.into(),
        })?;
        let mut stream: Box<dyn Io> = Box::new(stream.into_inner());
        if let Some(proxy) = &proxy {
            if first.scheme() == Some(&Scheme::HTTPS) {
                stream = self.tls_handshake(stream, first).await?;
            }
            if secure {
                stream = open_tunnel(stream, proxy, url).await?;
            }
        }
        if secure {
            stream = self.tls_handshake(stream, url).await?;
        }
        let sender = http_handshake(stream, url).await?;
        let proxy = proxy.filter(|_| !secure);
        Ok(Connection { sender, proxy })
    }

    async fn tls_handshake(&self, stream: Box<dyn Io>, url: &Uri) -> Result<Box<dyn Io>, HttpError> {
        let name = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| HttpError::InvalidUrl { url: url.to_string() })?;
        match self.tls.connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(source) => Err(HttpError::Tls {
                host: host(url),
                source,
            }),
        }
    }

    /// Reads a response body. Fails if it exceeds `most` bytes.
    pub(crate) async fn read_body(&self, response: HttpResponse, most: u64) -> Result<Vec<u8>, HttpError> {
        let (bytes, whole) = self.read_body_prefix(response, most).await?;
        whole.map(|()| bytes)
    }

    /// Reads up to `most` bytes of a response body. The inner result reports whether the body is complete.
    pub(crate) async fn read_body_prefix(
        &self,
        answer: HttpResponse,
        most: u64,
    ) -> Result<(Vec<u8>, Result<(), HttpError>), HttpError> {
        let HttpResponse { response, url } = answer;
        let mut body = response.into_body();
        let mut bytes = Vec::new();
        let reading = async {
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|source| HttpError::ConnectionLost {
                    host: host(&url),
                    source,
                })?;
                let data = frame.into_data().unwrap_or_default();
                let left = usize::try_from(most).unwrap_or(usize::MAX) - bytes.len();
                bytes.extend_from_slice(data.get(..left.min(data.len())).unwrap_or_default());
                if data.len() > left {
                    return Ok(Err(HttpError::TooLong {
                        host: host(&url),
                        most,
                    }));
                }
            }
            Ok::<_, HttpError>(Ok(()))
        };
        let whole = timeout(self.response_timeout, reading).await;
        let whole = whole.map_err(|_| self.timeout_error(&url))??;
        Ok((bytes, whole))
    }
}

impl Connection {
    async fn send(&mut self, call: &HttpRequest) -> Result<Response<Incoming>, HttpError> {
        let invalid = || HttpError::InvalidUrl {
            url: call.url.to_string(),
        };
        let mut request = Request::new(Full::new(call.body.clone()));
        *request.method_mut() = call.method.clone();
        *request.headers_mut() = call.headers.clone();
        let path = call.url.path_and_query().cloned();
        *request.uri_mut() = match &self.proxy {
            Some(_) => call.url.clone(),
            None => Uri::from(path.unwrap_or(PathAndQuery::from_static("/"))),
        };
        let authority = HeaderValue::from_str(&host(&call.url)).map_err(|_| invalid())?;
        let agent = HeaderValue::from_static(concat!("bulkhead/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().insert(HOST, authority);
        request.headers_mut().insert(USER_AGENT, agent);
        if let Some(login) = self.proxy.as_ref().and_then(Intercept::basic_auth) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login.clone());
        }
        let response = self.sender.send_request(request).await;
        response.map_err(|source| HttpError::ConnectionLost {
            host: host(&call.url),
            source,
        })
    }
}

async fn http_handshake(stream: Box<dyn Io>, url: &Uri) -> Result<SendRequest<Full<Bytes>>, HttpError> {
    let broken = |source| HttpError::ConnectionLost {
        host: host(url),
        source,
    };
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    // The task exits once the sender and the last body are dropped. Connection errors reach the caller through the response.
    tokio::spawn(async move { drop(connection.with_upgrades().await) });
    Ok(sender)
}

/// Opens a CONNECT tunnel through a proxy (RFC 9110, 9.3.6).
async fn open_tunnel(stream: Box<dyn Io>, proxy: &Intercept, url: &Uri) -> Result<Box<dyn Io>, HttpError> {
    let port = url.port_u16().unwrap_or(443);
    let target = format!("{}:{port}", url.host().unwrap_or_default());
    let authority = Authority::try_from(&*target);
    let invalid = || HttpError::InvalidUrl { url: url.to_string() };
    let mut request = Request::new(Full::new(Bytes::new()));
    *request.method_mut() = Method::CONNECT;
    *request.uri_mut() = Uri::from(authority.map_err(|_| invalid())?);
    let name = HeaderValue::from_str(&target).map_err(|_| invalid())?;
    request.headers_mut().insert(HOST, name);
    if let Some(login) = proxy.basic_auth() {
        request.headers_mut().insert(PROXY_AUTHORIZATION, login.clone());
    }
    let broken = |source| HttpError::ConnectionLost {
        host: host(proxy.uri()),
        source,
    };
    let mut sender = http_handshake(stream, proxy.uri()).await?;
    let response = sender.send_request(request).await.map_err(broken)?;
    if !response.status().is_success() {
        return Err(HttpError::Proxy {
            proxy: host(proxy.uri()),
            status: response.status(),
            host: target,
        });
    }
    let stream = hyper::upgrade::on(response).await.map_err(broken)?;
    Ok(Box::new(TokioIo::new(stream)))
}

/// `SCHEME://HOST[:PORT]`.
pub(crate) fn origin(url: &Uri) -> String {
    format!("{}://{}", url.scheme_str().unwrap_or_default(), host(url))
}

/// Returns the URL's host and explicit port, without user information.
pub(crate) fn host(url: &Uri) -> String {
    let host = url.host().unwrap_or_default();
    match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    }
}

/// Whether two URLs have the same scheme, host and port.
pub(crate) fn same_origin(one: &Uri, other: &Uri) -> bool {
    let port = |url: &Uri| {
        let default = if url.scheme() == Some(&Scheme::HTTPS) {
            443
        } else {
            80
        };
        url.port_u16().unwrap_or(default)
    };
    let same_host = one
        .host()
        .unwrap_or_default()
        .eq_ignore_ascii_case(other.host().unwrap_or_default());
    one.scheme() == other.scheme() && same_host && port(one) == port(other)
}

/// Resolves a `Location` header, which may be relative (RFC 9110, 10.2.2).
fn resolve_location(base: &Uri, location: &HeaderValue) -> Result<Uri, HttpError> {
    let text = String::from_utf8_lossy(location.as_bytes()).into_owned();
    let scheme = base.scheme_str().unwrap_or_default();
    let directory = base
        .path()
        .rsplit_once('/')
        .map_or("", |(directory, _)| directory);
    let full = if text.starts_with("//") {
        format!("{scheme}:{text}")
    } else if text.starts_with('/') {
        format!("{scheme}://{}{text}", host(base))
    } else if text.contains("://") {
        text.clone()
    } else {
        format!("{scheme}://{}{directory}/{text}", host(base))
    };
    match full.parse::<Uri>() {
        Ok(url) if url.host().is_some() && matches!(url.scheme_str(), Some("http" | "https")) => Ok(url),
        _ => Err(HttpError::InvalidUrl { url: text }),
    }
}

/// Whether a host is `localhost` or a loopback address.
pub(crate) fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse();
    host == "localhost" || address.is_ok_and(|address: std::net::IpAddr| address.is_loopback())
}

/// Whether a handshake failure indicates a server without TLS: it sent non-TLS data or closed the connection. An untrusted
/// certificate does not count.
pub(crate) fn is_plain_http_server(error: &HttpError) -> bool {
    let HttpError::Tls { source, .. } = error else {
        return false;
    };
    match source
        .get_ref()
        .and_then(|held| held.downcast_ref::<rustls::Error>())
    {
        Some(tls) => matches!(tls, rustls::Error::InvalidMessage(_)),
        None => matches!(
            source.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted
        ),
    }
}

#[cfg(test)]
mod tests;

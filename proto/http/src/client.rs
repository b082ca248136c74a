//! The asynchronous HTTP/1.1 client. It uses TLS unless the URL's scheme is `http`.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::uri::{Authority, PathAndQuery, Uri};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower::ServiceExt;

use crate::proxy::{Proxy, log_route_change};
use crate::url::{host, host_name, is_https, is_supported, origin, port, resolve_location, same_origin};
use crate::{CONNECT_TIMEOUT, HttpError, ProxySettings, Routing};

/// Maximum number of redirects for one request.
const REDIRECTS_MAX: u32 = 10;
/// Connections kept for reuse: one for each concurrent layer of a pull, to the registry and to its blob storage.
const POOL_MAX: usize = 8;

/// A request that can be sent again.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are the parts of an HTTP message")]
pub struct HttpRequest {
    pub method: Method,
    pub url: Uri,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpRequest {
    /// Returns a request without headers or a body.
    pub fn new(method: Method, url: Uri) -> Self {
        Self {
            method,
            url,
            headers: HeaderMap::new(),
            body: Bytes::new(),
        }
    }
}

/// A response with an unread body, and the URL that returned it.
#[expect(missing_docs, reason = "the fields are the parts of an HTTP message")]
pub struct HttpResponse {
    pub response: Response<Incoming>,
    pub url: Uri,
}

/// A client for one server and the targets of its redirects.
pub struct HttpClient {
    tls: TlsConnector,
    /// The name that the server's certificate must have, if it is not the URL's host.
    pub server_name: Option<String>,
    /// Initially those of the environment.
    pub proxies: ProxySettings,
    routing: Routing,
    prefers_proxy: AtomicBool,
    tcp: HttpConnector,
    /// Connections by origin, oldest first. Some may still be receiving a response.
    pool: Mutex<Vec<(String, Connection)>>,
    /// Timeout for a buffered response, or for the next part of a streamed one.
    pub response_timeout: Duration,
}

struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// The forward proxy for plain HTTP requests, which receives the absolute URL.
    proxy: Option<Proxy>,
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

impl HttpClient {
    /// Creates a client. It opens no connection.
    pub fn new(tls: rustls::ClientConfig, routing: Routing, response_timeout: Duration) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        Self {
            tls: TlsConnector::from(Arc::new(tls)),
            server_name: None,
            proxies: ProxySettings::from_environment(),
            routing,
            prefers_proxy: AtomicBool::new(true),
            tcp,
            pool: Mutex::default(),
            response_timeout,
        }
    }

    /// Sends a request at most once, on its own connection, and reads a response of at most `most` bytes. Follows no redirect.
    pub async fn fetch(&self, request: &HttpRequest, most: u64) -> Result<Response<Bytes>, HttpError> {
        let exchange = async {
            let response = self.connect(&request.url).await?.send(request).await?;
            let (head, body) = response.into_parts();
            let (response, url) = (Response::new(body), request.url.clone());
            let body = self.read_body(HttpResponse { response, url }, most).await?;
            Ok(Response::from_parts(head, body.into()))
        };
        let response = timeout(self.response_timeout, exchange).await;
        response.map_err(|_| self.timeout_error(&request.url))?
    }

    /// Sends a request on a pooled connection, and again if that connection fails. Follows redirects only for read-only methods, and
    /// never forwards credentials to another origin.
    pub async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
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

    /// Returns the error for a response that exceeds `response_timeout`.
    pub fn timeout_error(&self, url: &Uri) -> HttpError {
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
        let mut connection = self.connect(&request.url).await?;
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
        let proxy = self.proxies.select(url, self.routing);
        let attempt = |is_proxied: bool| self.connect_in_time(url, proxy.as_ref().filter(|_| is_proxied));
        if proxy.is_none() || self.routing == Routing::RequireProxy {
            return attempt(true).await;
        }
        let prefers_proxy = self.prefers_proxy.load(Ordering::Relaxed);
        let first = match attempt(prefers_proxy).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        let connection = match attempt(!prefers_proxy).await {
            Ok(connection) => connection,
            Err(second) => {
                let (proxied, direct) = if prefers_proxy {
                    (first, second)
                } else {
                    (second, first)
                };
                // The proxy is the configured route, so report its failure unless the direct route reached the server.
                return Err(if matches!(direct, HttpError::Tls { .. }) {
                    direct
                } else {
                    proxied
                });
            }
        };
        log_route_change(!prefers_proxy, &first);
        self.prefers_proxy.store(!prefers_proxy, Ordering::Relaxed);
        Ok(connection)
    }

    async fn connect_in_time(&self, url: &Uri, proxy: Option<&Proxy>) -> Result<Connection, HttpError> {
        // A pull has mirrors, and an optional proxy has the direct route. The last resort gets more time, for example for a slow resolver.
        let is_last_resort =
            self.routing == Routing::PreferProxy && self.proxies.select(url, self.routing).is_none();
        let limit = if is_last_resort {
            self.response_timeout
        } else {
            CONNECT_TIMEOUT
        };
        let connection = timeout(limit, self.connect_through(url, proxy)).await;
        connection.map_err(|_| HttpError::Connect {
            host: host(url) + &proxy.map(Proxy::route).unwrap_or_default(),
            source: io::Error::from(io::ErrorKind::TimedOut).into(),
        })?
    }

    async fn connect_through(&self, url: &Uri, proxy: Option<&Proxy>) -> Result<Connection, HttpError> {
        let secure = is_https(url);
        let first = proxy.map_or(url, |proxy| &proxy.url);
        if !is_supported(first) {
            return Err(HttpError::InvalidUrl {
                url: first.to_string(),
            });
        }
        let stream = self.tcp.clone().oneshot(first.clone()).await;
        let stream = stream.map_err(|error| HttpError::Connect {
            host: host(url) + &proxy.map(Proxy::route).unwrap_or_default(),
            source: error.into(),
        })?;
        let mut stream: Box<dyn Io> = Box::new(stream.into_inner());
        if let Some(proxy) = proxy {
            if is_https(first) {
                stream = self.tls_handshake(stream, first, host_name(first), None).await?;
            }
            if secure {
                stream = open_tunnel(stream, proxy, url).await?;
            }
        }
        if secure {
            let name = self.server_name.as_deref().unwrap_or(host_name(url));
            stream = self.tls_handshake(stream, url, name, proxy).await?;
        }
        let sender = http_handshake(stream, url).await?;
        let proxy = proxy.filter(|_| !secure).cloned();
        Ok(Connection { sender, proxy })
    }

    async fn tls_handshake(
        &self,
        stream: Box<dyn Io>,
        url: &Uri,
        name: &str,
        proxy: Option<&Proxy>,
    ) -> Result<Box<dyn Io>, HttpError> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| HttpError::InvalidUrl { url: url.to_string() })?;
        match self.tls.connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(source) => Err(HttpError::Tls {
                route: proxy.map(Proxy::route).unwrap_or_default(),
                host: host(url),
                source,
            }),
        }
    }

    /// Reads a response body. Fails if it exceeds `most` bytes.
    pub async fn read_body(&self, response: HttpResponse, most: u64) -> Result<Vec<u8>, HttpError> {
        let (bytes, whole) = self.read_body_prefix(response, most).await?;
        whole.map(|()| bytes)
    }

    /// Reads up to `most` bytes of a response body. The inner result reports whether the body is complete.
    pub async fn read_body_prefix(
        &self,
        answer: HttpResponse,
        most: u64,
    ) -> Result<(Vec<u8>, Result<(), HttpError>), HttpError> {
        let HttpResponse { response, url } = answer;
        let mut body = response.into_body();
        let mut bytes = Vec::new();
        let reading = async {
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(HttpError::connection_lost(&url))?;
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
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        if let Some(login) = self.proxy.as_ref().and_then(Proxy::authorization) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, login);
        }
        let response = self.sender.send_request(request).await;
        response.map_err(HttpError::connection_lost(&call.url))
    }
}

async fn http_handshake(stream: Box<dyn Io>, url: &Uri) -> Result<SendRequest<Full<Bytes>>, HttpError> {
    let broken = HttpError::connection_lost(url);
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    // The task exits once the sender and the last body are dropped. Connection errors reach the caller through the response.
    tokio::spawn(async move { drop(connection.with_upgrades().await) });
    Ok(sender)
}

/// Opens a CONNECT tunnel through a proxy (RFC 9110, 9.3.6).
async fn open_tunnel(stream: Box<dyn Io>, proxy: &Proxy, url: &Uri) -> Result<Box<dyn Io>, HttpError> {
    let port = port(url);
    let target = format!("{}:{port}", url.host().unwrap_or_default());
    let authority = Authority::try_from(&*target);
    let invalid = || HttpError::InvalidUrl { url: url.to_string() };
    let mut request = Request::new(Full::new(Bytes::new()));
    *request.method_mut() = Method::CONNECT;
    *request.uri_mut() = Uri::from(authority.map_err(|_| invalid())?);
    let name = HeaderValue::from_str(&target).map_err(|_| invalid())?;
    request.headers_mut().insert(HOST, name);
    if let Some(login) = proxy.authorization() {
        request.headers_mut().insert(PROXY_AUTHORIZATION, login);
    }
    let broken = HttpError::connection_lost(&proxy.url);
    let mut sender = http_handshake(stream, &proxy.url).await?;
    let response = sender.send_request(request).await.map_err(broken)?;
    if !response.status().is_success() {
        return Err(HttpError::Proxy {
            proxy: host(&proxy.url),
            status: response.status(),
            host: target,
        });
    }
    let stream = hyper::upgrade::on(response).await.map_err(broken)?;
    Ok(Box::new(TokioIo::new(stream)))
}

#[cfg(test)]
mod tests;

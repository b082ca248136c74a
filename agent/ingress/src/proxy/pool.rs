//! Opens and pools connections to backends.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rpc::unverified_tls;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::connection::HEADERS_MAX;
use super::replay::AttemptBody;
use super::table::HttpVersion;

/// Log filters depend on this name, so it does not follow the module path.
const LOG_TARGET: &str = "agent::ingress::proxy::pods";

/// How long a pod may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an idle HTTP/1 connection is reused. Servers close theirs after two seconds or more, and a request sent at that moment is lost.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of idle HTTP/1 connections to one pod.
const IDLE_PER_POD_MAX: usize = 64;
/// How long an HTTP/2 connection without a new request stays in the pool.
const HTTP2_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of concurrent requests on one HTTP/2 connection. Servers should allow this many (RFC 9113, 6.5.2); further requests
/// could wait behind long streams.
const STREAMS_MAX: usize = 100;
/// Response bytes that the proxy buffers for one slow client.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The flow-control window of an HTTP/2 connection. It covers the windows of all streams, because a few slow clients would otherwise stall
/// every response on the connection.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * (STREAMS_MAX as u32 + 1);
/// The size limit of a response head, in both HTTP versions. In HTTP/1 this is also the size of the buffers.
const HEAD_BYTES_MAX: u32 = 128 << 10;

/// The address of a backend and the way to connect to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) is_secure: bool,
    /// The TLS server name of a backend outside the cluster.
    pub(super) name: Option<Arc<str>>,
}

/// Whether a request may use a connection from the pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    Pooled,
    Never,
}

/// Counts a request against the streams of its HTTP/2 connection until it is dropped.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamSlot(Arc<()>);

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connectors for HTTP/1.1 and HTTP/2. Pods mostly have self-signed certificates, so TLS encrypts but does not authenticate them.
static TLS_CONNECTORS: LazyLock<[TlsConnector; 2]> = LazyLock::new(|| {
    ["http/1.1", "h2"].map(|protocol| {
        let mut config = unverified_tls::client_config();
        config.alpn_protocols = vec![protocol.into()];
        TlsConnector::from(Arc::new(config))
    })
});

/// The connection pool.
#[derive(Default)]
pub(super) struct ConnectionPool(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    /// HTTP/1 connections without a request.
    idle: BTreeMap<Target, Vec<(Instant, http1::SendRequest<AttemptBody>)>>,
    shared: BTreeMap<Target, Vec<Http2Connection>>,
}

/// An HTTP/2 connection.
struct Http2Connection {
    sender: http2::SendRequest<AttemptBody>,
    /// Each request in progress holds a clone.
    slots: StreamSlot,
    used: Instant,
}

/// Why there is no response.
pub(super) enum SendError {
    /// No connection was established.
    Unreachable(String),
    /// Sending the request again is safe.
    Retryable(hyper::Error),
    /// The pod may have processed the request.
    MaybeProcessed(hyper::Error),
}

impl ConnectionPool {
    /// Sends a request, and returns the head of its response.
    pub(super) async fn send(
        self: &Arc<Self>,
        pod: &Target,
        protocol: HttpVersion,
        reuse: Reuse,
        request: Request<AttemptBody>,
    ) -> Result<(Response<Incoming>, Option<StreamSlot>), SendError> {
        match protocol {
            HttpVersion::Http1 => Ok((self.send_http1(pod, reuse, request).await?, None)),
            HttpVersion::Http2 => self.send_http2(pod, reuse, request).await,
        }
    }

    async fn send_http1(
        self: &Arc<Self>,
        pod: &Target,
        reuse: Reuse,
        request: Request<AttemptBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let idle = (reuse == Reuse::Pooled)
            .then(|| self.lock().take_idle(pod))
            .flatten();
        // RFC 9112, 9.3.1: a server may close an idle connection while a request is on its way.
        let may_repeat = idle.is_some() && request.method().is_safe();
        let mut sender = match idle {
            Some(sender) => sender,
            None => connect_http1(pod).await.map_err(SendError::Unreachable)?,
        };
        let response = sender.try_send_request(request).await.map_err(|mut error| {
            let (is_unsent, error) = (error.take_message().is_some(), error.into_error());
            match is_unsent || (may_repeat && is_closed(&error)) {
                true => SendError::Retryable(error),
                false => SendError::MaybeProcessed(error),
            }
        })?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            self.return_to_pool(pod.clone(), sender);
        }
        Ok(response)
    }

    /// Returns a connection to the pool after its response has been read.
    fn return_to_pool(self: &Arc<Self>, pod: Target, mut sender: http1::SendRequest<AttemptBody>) {
        let pods = self.clone();
        tokio::spawn(async move {
            if sender.ready().await.is_ok() {
                let mut state = pods.lock();
                let idle = state.idle.entry(pod).or_default();
                if idle.len() < IDLE_PER_POD_MAX {
                    idle.push((Instant::now(), sender));
                }
            }
        });
    }

    async fn send_http2(
        &self,
        pod: &Target,
        reuse: Reuse,
        request: Request<AttemptBody>,
    ) -> Result<(Response<Incoming>, Option<StreamSlot>), SendError> {
        let pooled = (reuse == Reuse::Pooled)
            .then(|| self.lock().take_stream(pod))
            .flatten();
        let (mut sender, slot) = match pooled {
            Some(pooled) => pooled,
            None => {
                let sender = connect_http2(pod).await.map_err(SendError::Unreachable)?;
                let slot = StreamSlot::default();
                self.lock()
                    .shared
                    .entry(pod.clone())
                    .or_default()
                    .push(Http2Connection {
                        sender: sender.clone(),
                        slots: slot.clone(),
                        used: Instant::now(),
                    });
                (sender, slot)
            }
        };
        let mut error = match sender.try_send_request(request).await {
            Ok(response) => return Ok((response, Some(slot))),
            Err(error) => error,
        };
        let (is_unsent, error) = (error.take_message().is_some(), error.into_error());
        if !is_unsent && !is_unprocessed(&error) {
            return Err(SendError::MaybeProcessed(error));
        }
        if let Some(shared) = self.lock().shared.get_mut(pod) {
            shared.retain(|shared| !Arc::ptr_eq(&shared.slots.0, &slot.0));
        }
        Err(SendError::Retryable(error))
    }

    /// Removes connections from the pool that were idle for too long.
    pub(super) fn expire(&self) {
        let mut state = self.lock();
        state.idle.retain(|_, idle| {
            idle.retain(|(since, _)| since.elapsed() < HTTP1_IDLE_TIMEOUT);
            !idle.is_empty()
        });
        state.shared.retain(|_, shared| {
            shared.retain(|shared| !shared.sender.is_closed() && shared.used.elapsed() < HTTP2_IDLE_TIMEOUT);
            !shared.is_empty()
        });
    }

    /// Removes the connections to these addresses from the pool. Requests in progress continue.
    pub(super) fn close(&self, addresses: &BTreeSet<SocketAddr>) {
        if !addresses.is_empty() {
            let mut state = self.lock();
            state.idle.retain(|pod, _| !addresses.contains(&pod.address));
            state.shared.retain(|pod, _| !addresses.contains(&pod.address));
        }
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        // A panic cannot leave the pool inconsistent: each change is one insertion or removal.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PoolState {
    /// Takes the most recently used idle connection.
    fn take_idle(&mut self, pod: &Target) -> Option<http1::SendRequest<AttemptBody>> {
        let idle = self.idle.get_mut(pod)?;
        while let Some((since, sender)) = idle.pop() {
            if since.elapsed() < HTTP1_IDLE_TIMEOUT && sender.is_ready() {
                return Some(sender);
            }
        }
        None
    }

    /// Reserves a stream on the first HTTP/2 connection that has one free.
    fn take_stream(&mut self, pod: &Target) -> Option<(http2::SendRequest<AttemptBody>, StreamSlot)> {
        let mut all = self.shared.get_mut(pod)?.iter_mut();
        let shared = all
            .find(|shared| !shared.sender.is_closed() && Arc::strong_count(&shared.slots.0) <= STREAMS_MAX)?;
        shared.used = Instant::now();
        Some((shared.sender.clone(), shared.slots.clone()))
    }
}

/// Returns whether the pod guarantees that it has not processed a request (RFC 9113, 8.7).
///
/// h2 reports a received GOAWAY only for streams above its last stream identifier.
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
    cause.is_some_and(|cause| {
        cause.is_remote() && (cause.is_go_away() || cause.reason() == Some(h2::Reason::REFUSED_STREAM))
    })
}

/// Returns whether the pod closed or reset an HTTP/1 connection instead of responding.
fn is_closed(error: &hyper::Error) -> bool {
    error.is_incomplete_message() || error.source().is_some_and(|cause| cause.is::<io::Error>())
}

async fn connect(pod: &Target, protocol: HttpVersion) -> Result<TokioIo<Box<dyn Stream>>, String> {
    let connecting = async {
        let stream = TcpStream::connect(pod.address).await?;
        stream.set_nodelay(true)?;
        if !pod.is_secure {
            return Ok(Box::new(stream) as Box<dyn Stream>);
        }
        let [http1, http2] = &*TLS_CONNECTORS;
        let connector = if protocol == HttpVersion::Http1 {
            http1
        } else {
            http2
        };
        let name = pod
            .name
            .as_deref()
            .and_then(|name| ServerName::try_from(name.to_owned()).ok());
        let name = name.unwrap_or_else(|| ServerName::IpAddress(pod.address.ip().into()));
        Ok(Box::new(connector.connect(name, stream).await?) as Box<dyn Stream>)
    };
    let connected: io::Result<_> = timeout(CONNECT_TIMEOUT, connecting)
        .await
        .map_err(|_| "the connection timed out".to_owned())?;
    connected.map(TokioIo::new).map_err(|error| error.to_string())
}

async fn connect_http1(pod: &Target) -> Result<http1::SendRequest<AttemptBody>, String> {
    let stream = connect(pod, HttpVersion::Http1).await?;
    let mut builder = http1::Builder::new();
    // Field names are case-insensitive, but some programs compare them exactly. nginx keeps their case too.
    builder.preserve_header_case(true).title_case_headers(true);
    builder
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEAD_BYTES_MAX as usize);
    let (sender, connection) = builder
        .handshake(stream)
        .await
        .map_err(|error| error.to_string())?;
    let pod = pod.address;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(target: LOG_TARGET, %pod, %error, "a connection to a pod failed");
        }
    });
    Ok(sender)
}

async fn connect_http2(pod: &Target) -> Result<http2::SendRequest<AttemptBody>, String> {
    let stream = connect(pod, HttpVersion::Http2).await?;
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEAD_BYTES_MAX);
    let (sender, connection) = builder
        .handshake(stream)
        .await
        .map_err(|error| error.to_string())?;
    let pod = pod.address;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(target: LOG_TARGET, %pod, %error, "a connection to a pod failed");
        }
    });
    Ok(sender)
}

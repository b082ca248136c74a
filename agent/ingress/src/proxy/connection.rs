//! Accepts and serves client connections.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::Server;
use super::body::{Activity, TrackedStream};
use super::client_limits::Connection;

/// Log filters depend on this name, so it does not follow the module path.
const LOG_TARGET: &str = "agent::ingress::proxy::visitor";

/// How long a connection stays open without a complete request head. It exceeds the keep-alive time of browsers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may leave pending data unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a closing connection without a request may stay open.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a request's header fields. In HTTP/1 it includes the request line.
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// The maximum number of header fields in an HTTP/1 message. hyper's default of 100 is below what nginx accepts.
pub(super) const HEADERS_MAX: usize = 1_000;
/// Concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 256;
/// The delay after a failed `accept`, which could fail again immediately.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The client of a connection.
#[derive(Clone)]
pub(super) struct ClientInfo {
    pub(super) address: IpAddr,
    pub(super) is_secure: bool,
    pub(super) connection: Arc<Connection>,
}

/// Returns once a connection has had no request for `IDLE_TIMEOUT`.
async fn wait_until_idle(connection: &Connection) {
    loop {
        connection.activity.idle_for(IDLE_TIMEOUT).await;
        if connection.is_idle() {
            return;
        }
        connection.activity.touch();
    }
}

/// A stream with or without TLS. The trait object makes the HTTP code compile once.
trait ClientStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ClientStream for T {}

/// Returns when the proxy starts to drain.
async fn wait_for_drain(draining: &mut watch::Receiver<bool>) {
    drop(draining.wait_for(|draining| *draining).await);
}

impl Server {
    /// Accepts connections on a port until the proxy drains.
    pub(super) async fn accept_connections(self: &Arc<Self>, port: TcpListener, is_secure: bool) {
        let mut draining = self.draining.subscribe();
        loop {
            let accepted = tokio::select! {
                biased;
                () = wait_for_drain(&mut draining) => return,
                accepted = port.accept() => accepted,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(target: LOG_TARGET, %error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let Some(client) = self.clients.admit(address.ip()) else {
                tracing::debug!(target: LOG_TARGET, %address, "closed a connection above the limits");
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = client.evicted() => tracing::debug!(target: LOG_TARGET, %address, "evicted a connection at the limit"),
                    () = server.serve(stream, address, is_secure, client.clone()) => {}
                }
            });
            // Yield, so that an evicted connection can close, and the new connection can read its request before a burst of further
            // connections evicts it.
            tokio::task::yield_now().await;
        }
    }

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        is_secure: bool,
        client: Arc<Connection>,
    ) {
        if let Err(error) = stream.set_nodelay(true) {
            return tracing::debug!(target: LOG_TARGET, %address, %error, "a client disconnected");
        }
        let activity = Activity::new();
        let stream = TrackedStream::new(stream, activity.clone());
        let wire: Box<dyn ClientStream> = match is_secure {
            false => Box::new(stream),
            true => match timeout(HANDSHAKE_TIMEOUT, self.tls.accept(stream)).await {
                Ok(Ok(stream)) => Box::new(stream),
                Ok(Err(error)) => {
                    return tracing::debug!(target: LOG_TARGET, %address, %error, "the TLS handshake with a client failed");
                }
                Err(_) => return,
            },
        };
        let client_info = ClientInfo {
            address: address.ip().to_canonical(),
            is_secure,
            connection: client.clone(),
        };
        let requested = Arc::new(Notify::new());
        let (server, notify) = (self.clone(), requested.clone());
        let service = service_fn(move |request| {
            notify.notify_one();
            let (server, client_info) = (server.clone(), client_info.clone());
            async move { Ok::<_, Infallible>(server.handle_request(request, client_info).await) }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http1()
            .max_buf_size(HEAD_BYTES_MAX as usize)
            .max_headers(HEADERS_MAX)
            .preserve_header_case(true);
        builder
            .http2()
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX);
        let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(wire), service));
        let mut draining = self.draining.subscribe();
        let handed_over = async {
            wait_for_drain(&mut draining).await;
            // Wait for the connection's first request before closing it. Clients retry when a reused connection closes, but not when a new
            // one does.
            tokio::select! {
                () = requested.notified() => {}
                () = sleep(CLOSE_TIMEOUT) => {}
            }
        };
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = activity.write_blocked_for(WRITE_TIMEOUT) => return, // the client does not read, so a graceful close is impossible
            () = wait_until_idle(&client) => {
                connection.as_mut().graceful_shutdown();
                match timeout(CLOSE_TIMEOUT, connection).await {
                    Ok(ended) => ended,
                    Err(_) => return,
                }
            }
            () = handed_over => {
                // Requests in progress are completed.
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection => ended,
                    () = activity.write_blocked_for(WRITE_TIMEOUT) => return,
                    () = wait_until_idle(&client) => return,
                }
            }
        };
        if let Err(error) = ended {
            tracing::debug!(target: LOG_TARGET, %address, %error, "a client connection failed");
        }
    }
}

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
use super::clients::Connection;
use super::flow::{Felt, Pulse};

/// How long a connection stays open without a complete request head. It exceeds the keep-alive time of browsers.
const IDLE_MAX: Duration = Duration::from_secs(75);
/// How long a TLS handshake may take.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// How long a client may leave pending data unread.
const STUCK_MAX: Duration = Duration::from_secs(60);
/// How long a closing connection without a request may stay open.
const LEAVE_MAX: Duration = Duration::from_secs(5);
/// The size of a request's header fields; in HTTP/1 including the request line.
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Header fields of an HTTP/1 message. hyper's default of 100 is below what nginx accepts.
pub(super) const FIELDS_MAX: usize = 1_000;
/// Concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 256;
/// The delay after a failed `accept`, which could fail again immediately.
const PAUSE: Duration = Duration::from_millis(100);

/// The client of a connection.
#[derive(Clone)]
pub(super) struct Visitor {
    pub(super) address: IpAddr,
    pub(super) is_secure: bool,
    pub(super) connection: Arc<Connection>,
}

/// Returns once a connection has had no request for `IDLE_MAX`.
async fn idle(connection: &Connection) {
    loop {
        connection.pulse.silent(IDLE_MAX).await;
        if connection.is_idle() {
            return;
        }
        connection.pulse.beat();
    }
}

/// A stream with or without TLS. The trait object makes the HTTP code compile once.
trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// Returns when the proxy starts to drain.
async fn told(leaves: &mut watch::Receiver<bool>) {
    drop(leaves.wait_for(|leaves| *leaves).await);
}

impl Server {
    /// Accepts connections on a port until the proxy drains.
    pub(super) async fn take(self: &Arc<Self>, port: TcpListener, is_secure: bool) {
        let mut leaves = self.leaves.subscribe();
        loop {
            let accepted = tokio::select! {
                biased;
                () = told(&mut leaves) => return,
                accepted = port.accept() => accepted,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let Some(client) = self.clients.admit(address.ip()) else {
                tracing::debug!(%address, "closed a connection above the limits");
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = client.evicted() => tracing::debug!(%address, "evicted a connection at the limit"),
                    () = server.serve(stream, address, is_secure, client.clone()) => {}
                }
            });
            // Lets the evicted connection close, and lets this one read its request before a burst of others evicts it.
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
            return tracing::debug!(%address, %error, "a client disconnected");
        }
        let pulse = Pulse::new();
        let stream = Felt::new(stream, pulse.clone());
        let wire: Box<dyn Wire> = match is_secure {
            false => Box::new(stream),
            true => match timeout(HANDSHAKE_MAX, self.tls.accept(stream)).await {
                Ok(Ok(stream)) => Box::new(stream),
                Ok(Err(error)) => {
                    return tracing::debug!(%address, %error, "the TLS handshake with a client failed");
                }
                Err(_) => return,
            },
        };
        let visitor = Visitor {
            address: address.ip().to_canonical(),
            is_secure,
            connection: client.clone(),
        };
        let requested = Arc::new(Notify::new());
        let (server, notify) = (self.clone(), requested.clone());
        let service = service_fn(move |request| {
            notify.notify_one();
            let (server, visitor) = (server.clone(), visitor.clone());
            async move { Ok::<_, Infallible>(server.answer(request, visitor).await) }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http1()
            .max_buf_size(HEAD_BYTES_MAX as usize)
            .max_headers(FIELDS_MAX)
            .preserve_header_case(true);
        builder
            .http2()
            .max_header_list_size(HEAD_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX);
        let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(wire), service));
        let mut leaves = self.leaves.subscribe();
        let handed_over = async {
            told(&mut leaves).await;
            // Clients retry when a reused connection closes, but not when a new one does.
            tokio::select! {
                () = requested.notified() => {}
                () = sleep(LEAVE_MAX) => {}
            }
        };
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = pulse.stuck(STUCK_MAX) => return, // the client does not read, so a graceful close is impossible
            () = idle(&client) => {
                connection.as_mut().graceful_shutdown();
                match timeout(LEAVE_MAX, connection).await {
                    Ok(ended) => ended,
                    Err(_) => return,
                }
            }
            () = handed_over => {
                // Requests in progress are completed.
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection => ended,
                    () = pulse.stuck(STUCK_MAX) => return,
                    () = idle(&client) => return,
                }
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%address, %error, "a client connection failed");
        }
    }
}

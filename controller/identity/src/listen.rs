//! TLS listeners: they accept connections, authenticate their clients, and close them when the credentials become invalid.
//!
//! A listener never stops accepting. `connections.rs` decides which connection is closed at a limit.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use daemon::connection_pool::{Slot, raise_backlog};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustls::server::Acceptor;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;
use tonic::{Request, Status};

use crate::connections::{ConnectionCounts, ConnectionPermit, Connections};
use crate::member_certificate::ServerTls;
use crate::principal::{Authenticated, Identity};
use crate::revocations::RevocationList;
use crate::trust::TrustChanges;

/// The time limit for a TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The data that is read from a refused client, within [`HANDSHAKE_TIMEOUT`]. HTTP/2 lets it send 64 KiB before the server's first frame.
const DISCARDED_BYTES_MAX: u64 = 128 * 1024;
/// Established connections that wait for the server to take them.
const HANDOVER_MAX: usize = 32;
/// The pause after a failed accept, for example when no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A connection is closed at this age, so that its peer reconnects with its renewed certificate.
pub const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60 * 60);

/// The time between refusing an expired certificate and closing its connection, so that the error reaches the client. The client then
/// reconnects with its new certificate. A timer cannot detect the expiry, because the wall clock can be stepped.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
/// TCP keepalive, which detects a peer that has disappeared.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10));
/// The lifetime of a connection without valid credentials. It can only join, renew a node's certificate or present a token.
const ANONYMOUS_AGE_MAX: Duration = Duration::from_secs(60);

/// The connection of a request, stored in the request's extensions.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The client's identity.
    pub authenticated: Arc<Authenticated>,
    /// The client's address.
    pub address: SocketAddr,
    /// Set if the connection has no certificate.
    pub anonymous: Option<Arc<AnonymousConnection>>,
    /// Closes the connection after a last response: its certificate has expired, or the client does not read its responses.
    pub dismissed: Arc<Notify>,
}

/// A connection without a certificate. It is anonymous and short-lived until a bearer token identifies its client.
#[derive(Debug)]
pub struct AnonymousConnection {
    counts: ConnectionCounts,
    place: Mutex<ConnectionSlot>,
    until: watch::Sender<Instant>,
}

/// The limit that a connection counts against. Dropping the value releases the connection's slot.
#[derive(Debug)]
enum ConnectionSlot {
    Unauthenticated { _slot: Slot },
    Authenticated { _counted: ConnectionPermit },
}

impl Caller {
    /// Returns this caller with the identity of a bearer token. The connection then counts against the first bearer's limit and stays
    /// open while any token that it presented is valid. Returns `None` if that bearer has reached a connection limit.
    pub fn with_bearer(&self, bearer: Authenticated, now: u64) -> Option<Self> {
        if let Some(stranger) = &self.anonymous {
            stranger.authenticate(&bearer, now)?;
        }
        Some(Self {
            authenticated: Arc::new(bearer),
            address: self.address,
            anonymous: self.anonymous.clone(),
            dismissed: self.dismissed.clone(),
        })
    }
}

impl AnonymousConnection {
    fn authenticate(&self, bearer: &Authenticated, now: u64) -> Option<()> {
        let mut place = self.place.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*place, ConnectionSlot::Unauthenticated { .. }) {
            let counted = self.counts.admit(&bearer.identity)?;
            *place = ConnectionSlot::Authenticated { _counted: counted };
        }
        drop(place);
        // The token in a Secret does not expire. Each of its requests extends the deadline.
        let left = Duration::from_secs(bearer.not_after.saturating_sub(now));
        let until = Instant::now() + left.min(crate::ca::ADMIN_CERT_LIFETIME);
        self.until.send_if_modified(|known| {
            let later = until > *known;
            *known = until.max(*known);
            later
        });
        Some(())
    }
}

/// Resolves at the deadline of a connection without a certificate.
async fn wait_for_deadline(mut until: watch::Receiver<Instant>) {
    loop {
        let end = *until.borrow_and_update();
        tokio::select! {
            biased;
            Ok(()) = until.changed() => {}
            () = tokio::time::sleep_until(end) => return,
        }
    }
}

/// One accepted connection.
pub struct Connection {
    stream: TlsStream<TcpStream>,
    caller: Caller,
    /// Resolves when the connection must be closed, for example after a revocation. The set has one future, and polls it only after a
    /// wake-up instead of at each read.
    end: FuturesUnordered<CloseSignal>,
    /// The connection's slot in a limit. `None` without a certificate: the [`AnonymousConnection`] then holds the slot.
    _place: Option<ConnectionSlot>,
}

/// Resolves when a connection must be closed.
type CloseSignal = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Returns the identity of a request's client. Fails if its certificate is expired or revoked.
pub fn identity_of<T>(request: &Request<T>) -> Result<Identity, Status> {
    identity_in(request.extensions())
}

/// As [`identity_of`], for layers that see the request's extensions only.
pub fn identity_in(extensions: &tonic::Extensions) -> Result<Identity, Status> {
    let caller = extensions
        .get::<Caller>()
        .ok_or_else(|| Status::unauthenticated("no TLS connection"))?;
    match caller.authenticated.valid_identity(host::clock::unix_now()) {
        Ok(identity) => Ok(identity.clone()),
        Err(ended) => {
            caller.dismissed.notify_one();
            Err(Status::unauthenticated(ended.to_string()))
        }
    }
}

/// Accepts connections until the stream is dropped. At most `connections_max` connections of authenticated clients are open at a
/// time. A connection is closed when its certificate is revoked or its CA is retired.
pub fn accept(
    listener: TcpListener,
    tls: ServerTls,
    connections_max: usize,
    revoked: RevocationList,
) -> ReceiverStream<io::Result<Connection>> {
    raise_backlog(&listener);
    let (sender, receiver) = mpsc::channel(HANDOVER_MAX);
    let port = ListenerState {
        connections: Connections::new(connections_max, tls.client_auth),
        tls,
        revoked,
    };
    tokio::spawn(run(listener, Arc::new(port), sender));
    ReceiverStream::new(receiver)
}

/// The state that the connections of one listener share.
struct ListenerState {
    tls: ServerTls,
    revoked: RevocationList,
    connections: Connections,
}

async fn run(listener: TcpListener, port: Arc<ListenerState>, sender: mpsc::Sender<io::Result<Connection>>) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = sender.closed() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(cause) => {
                tracing::warn!(error = %cause, "failed to accept a connection");
                port.connections.shed();
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let slot = port.connections.silent.enter(address.ip());
        let (port, sender) = (port.clone(), sender.clone());
        tokio::spawn(async move {
            match port.establish(stream, address, slot).await {
                Ok(connection) => {
                    if sender.send(Ok(connection)).await.is_err() {
                        tracing::debug!(%address, "the listener has ended");
                    }
                }
                Err(cause) => tracing::debug!(%address, error = %cause, "refused a connection"),
            }
        });
        // Lets the new task read its ClientHello before later connections can evict it.
        tokio::task::yield_now().await;
    }
}

impl ListenerState {
    async fn establish(&self, stream: TcpStream, address: SocketAddr, slot: Slot) -> io::Result<Connection> {
        // Subscribed before the handshake, so that a CA which is retired during the handshake is noticed.
        let trusted = self.tls.trust.changes();
        let handshake = self.handshake(stream, address, slot);
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        self.admit(stream, address, trusted)
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        silent: Slot,
    ) -> io::Result<TlsStream<TcpStream>> {
        stream.set_nodelay(true)?;
        // Detects a client that only receives and whose machine has failed.
        SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
        let hello = unless_evicted(silent, LazyConfigAcceptor::new(Acceptor::default(), stream)).await?;
        let config = self.tls.configs.select(&hello.client_hello()).clone();
        let handshaking = self.connections.handshaking.enter(address.ip());
        let finish = async {
            match hello.into_stream(config).into_fallible().await {
                Ok(stream) => Ok(stream),
                Err((cause, stream)) => {
                    close_after_alert(stream).await;
                    Err(cause)
                }
            }
        };
        unless_evicted(handshaking, finish).await
    }

    /// Identifies the client, counts its connection, and decides when the connection must be closed.
    fn admit(
        &self,
        stream: TlsStream<TcpStream>,
        address: SocketAddr,
        trusted: TrustChanges,
    ) -> io::Result<Connection> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let mut authenticated = match chain.first() {
            None => Authenticated::anonymous(),
            Some(leaf) => Authenticated::from_certificate(leaf).map_err(io::Error::other)?,
        };
        authenticated.revoked = self.revoked.includes(&authenticated);
        let mut caller = Caller {
            authenticated: Arc::new(authenticated),
            address,
            anonymous: None,
            dismissed: Arc::default(),
        };
        let dismissed = close_after_dismissal(caller.dismissed.clone());
        let (place, end): (Option<ConnectionSlot>, CloseSignal) =
            match caller.authenticated.valid_identity(host::clock::unix_now()) {
                Ok(Identity::Anonymous) => {
                    let slot = self.connections.unauthenticated.enter(address.ip());
                    let (until, deadline) = watch::channel(Instant::now() + ANONYMOUS_AGE_MAX);
                    let end = either(either(wait_for_deadline(deadline), slot.evicted()), dismissed);
                    caller.anonymous = Some(Arc::new(AnonymousConnection {
                        counts: self.connections.authenticated.clone(),
                        place: Mutex::new(ConnectionSlot::Unauthenticated { _slot: slot }),
                        until,
                    }));
                    (None, Box::pin(end))
                }
                Ok(identity) => {
                    let counted = self.connections.authenticated.admit(identity);
                    let too_many = || io::Error::other(format!("{identity} has reached a connection limit"));
                    let counted = counted.ok_or_else(too_many)?;
                    if matches!(identity, Identity::Member(_) | Identity::Node(_)) {
                        self.connections.prefer(address.ip());
                    }
                    let refused = either(
                        self.revoked.clone().wait_for(caller.authenticated.clone()),
                        trusted.wait_until_untrusted(chain.to_vec()),
                    );
                    let place = ConnectionSlot::Authenticated { _counted: counted };
                    (Some(place), Box::pin(either(refused, dismissed)))
                }
                // A revoked or expired certificate must not use up the connections of the current owner of its name.
                Err(_) => {
                    let slot = self.connections.unauthenticated.enter(address.ip());
                    let end = either(tokio::time::sleep(ANONYMOUS_AGE_MAX), slot.evicted());
                    (
                        Some(ConnectionSlot::Unauthenticated { _slot: slot }),
                        Box::pin(end),
                    )
                }
            };
        Ok(Connection {
            stream,
            caller,
            end: FuturesUnordered::from_iter([end]),
            _place: place,
        })
    }
}

/// Runs one step of a handshake, and fails if the connection is evicted from its pool meanwhile.
async fn unless_evicted<T>(slot: Slot, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::select! {
        biased;
        done = step => done,
        () = slot.evicted() => Err(io::Error::other("newer connections took the place of this handshake")),
    }
}

/// Discards a refused client's data until it disconnects. In TLS 1.3 a client sends its request before it learns that its certificate was
/// refused. Closing at once would reset the connection, and the client would report that instead of the alert (RFC 9112, 9.6).
async fn close_after_alert(mut stream: TcpStream) {
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(
            &mut (&mut stream).take(DISCARDED_BYTES_MAX),
            &mut tokio::io::sink(),
        )
        .await
    };
    if let Err(cause) = drain.await {
        tracing::debug!(error = %cause, "a refused client did not close its connection cleanly");
    }
}

async fn close_after_dismissal(dismissed: Arc<Notify>) {
    dismissed.notified().await;
    tokio::time::sleep(CLOSE_DELAY).await;
}

async fn either(one: impl Future<Output = ()>, other: impl Future<Output = ()>) {
    tokio::select! {
        () = one => {}
        () = other => {}
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl Connection {
    /// Whether the handshake negotiated HTTP/2 (RFC 7301).
    pub fn is_http2(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(b"h2")
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.end.poll_next_unpin(cx).is_ready() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    /// A server whose write is blocked stops reading, so a pending write must also check whether the connection must be closed.
    fn check_if_pending<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_pending() {
            self.check(cx)?;
        }
        written
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.check_if_pending(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.check_if_pending(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_flush(cx);
        self.check_if_pending(cx, written)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.check_if_pending(cx, written)
    }
}

#[cfg(test)]
mod tests {
    use daemon::connection_pool::{Limits, Pool};

    use super::*;
    use crate::connections::PER_IDENTITY_MAX;
    use crate::member_certificate::ClientAuth;

    fn counts() -> ConnectionCounts {
        ConnectionCounts::new(2 * PER_IDENTITY_MAX, ClientAuth::Optional)
    }

    fn pool_of_one() -> Pool {
        Pool::new(Limits {
            total: 1,
            per_source: 1,
        })
    }

    fn bearer(name: &str, not_after: u64) -> Authenticated {
        Authenticated {
            identity: Identity::User {
                name: name.to_owned(),
                groups: Vec::new(),
            },
            not_after,
            ..Authenticated::anonymous()
        }
    }

    #[tokio::test]
    async fn token_connection_counts_for_first_bearer_and_lasts_until_expiry() {
        let (counts, pool) = (counts(), pool_of_one());
        let of = |name: &str| counts.count(name);
        let slot = pool.enter([127, 0, 0, 1].into());
        let evicted = slot.evicted();
        let begun = Instant::now();
        let (until, end) = watch::channel(begun);
        let caller = Caller {
            authenticated: Arc::new(Authenticated::anonymous()),
            address: ([127, 0, 0, 1], 1).into(),
            anonymous: Some(Arc::new(AnonymousConnection {
                place: Mutex::new(ConnectionSlot::Unauthenticated { _slot: slot }),
                counts: counts.clone(),
                until,
            })),
            dismissed: Arc::default(),
        };
        let known = caller.with_bearer(bearer("robot", 101), 100).unwrap();
        assert_eq!(known.authenticated.identity, bearer("robot", 0).identity);
        assert_eq!(of("robot"), 1);
        let _newer = pool.enter([127, 0, 0, 1].into());
        assert!(futures_util::FutureExt::now_or_never(evicted).is_none());
        // A token that expires earlier does not shorten the connection's lifetime.
        caller.with_bearer(bearer("other", 100), 100).unwrap();
        assert_eq!((of("robot"), of("other")), (1, 0));
        wait_for_deadline(end).await;
        assert!(begun.elapsed() >= Duration::from_secs(1));
        drop((caller, known));
        assert_eq!(of("robot"), 0);
    }

    #[test]
    fn bearer_at_connection_limit_is_rejected_on_a_new_connection() {
        let counts = counts();
        let robot = bearer("robot", 200);
        let taken: Vec<_> = (0..PER_IDENTITY_MAX)
            .map(|_| counts.admit(&robot.identity).unwrap())
            .collect();
        let stranger = AnonymousConnection {
            place: Mutex::new(ConnectionSlot::Unauthenticated {
                _slot: pool_of_one().enter([127, 0, 0, 1].into()),
            }),
            counts: counts.clone(),
            until: watch::channel(Instant::now()).0,
        };
        assert!(stranger.authenticate(&robot, 100).is_none());
        drop(taken);
        stranger.authenticate(&robot, 100).unwrap();
    }
}

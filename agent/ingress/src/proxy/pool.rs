//! Opens and pools the connections of one thread to backends.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use rpc::unverified_tls;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::message::{Peer, PeerError, Request, Response};
use super::net::{Socket, Transport};
use super::routing::HttpVersion;
use super::{http1, http2};

/// How long a pod may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an HTTP/1 connection may be idle to count as fresh. Servers close theirs after two seconds or more, and a request that is sent
/// at that moment is lost.
const FRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle HTTP/1 connection stays in the pool.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an HTTP/2 connection without a new request stays in the pool.
const HTTP2_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Connectors for HTTP/1.1 and HTTP/2. Pods mostly have self-signed certificates, so TLS encrypts but does not authenticate them.
static TLS_CONNECTORS: LazyLock<[TlsConnector; 2]> = LazyLock::new(|| {
    ["http/1.1", "h2"].map(|protocol| {
        let mut config = unverified_tls::client_config();
        config.alpn_protocols = vec![protocol.into()];
        TlsConnector::from(Arc::new(config))
    })
});

/// The address of a backend and the way to connect to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    pub(crate) is_secure: bool,
    /// The TLS server name of a backend outside the cluster.
    pub(crate) name: Option<Arc<str>>,
}

/// Which pooled connections a request may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reuse {
    /// The request has no body, and it is sent again if the backend closes the connection instead of responding.
    Any,
    /// The request cannot be sent again, so it avoids HTTP/1 connections that the backend may be about to close.
    Fresh,
    Never,
}

/// The connection pool of a thread.
pub(crate) struct Pool {
    targets: RefCell<BTreeMap<Target, Rc<Shelf>>>,
    /// The maximum number of idle HTTP/1 connections. One backend may have half of them.
    idle_max: usize,
    /// Each idle HTTP/1 connection has a clone, so the reference count gives their number.
    idle_count: Rc<()>,
}

/// The pooled connections to one target.
#[derive(Default)]
pub(crate) struct Shelf {
    /// The most recently used connection is the last.
    http1: RefCell<Vec<IdleConnection>>,
    /// The connections, and when each last began a request.
    http2: RefCell<Vec<(http2::BackendConnection, Instant)>>,
}

struct IdleConnection {
    connection: Box<http1::BackendConnection>,
    since: Instant,
    _counted: Rc<()>,
}

/// A connection that is ready for a request.
pub(crate) enum Connection {
    /// The shelf is dropped when its pod is removed. The connection is then closed after its request.
    Http1(Box<http1::BackendConnection>, Weak<Shelf>),
    Http2(http2::BackendConnection),
}

/// A backend that has been sent the head of a request.
pub(crate) enum Backend {
    Http1(Box<http1::BackendConnection>, Weak<Shelf>),
    Http2(Box<http2::BackendStream>),
}

impl Pool {
    pub(crate) fn new(idle_max: usize) -> Self {
        Self {
            targets: RefCell::default(),
            idle_max,
            idle_count: Rc::default(),
        }
    }

    /// Takes the most recently used HTTP/1 connection, or the first HTTP/2 connection that has a free stream.
    pub(crate) fn take(
        &self,
        target: &Target,
        version: HttpVersion,
        reuse: Reuse,
        now: Instant,
    ) -> Option<Connection> {
        let idle_max = match reuse {
            Reuse::Any => HTTP1_IDLE_TIMEOUT,
            Reuse::Fresh => FRESH_TIMEOUT,
            Reuse::Never => return None,
        };
        let targets = self.targets.borrow();
        let shelf = targets.get(target)?;
        match version {
            HttpVersion::Http1 => {
                let connection = shelf.take_http1(now, idle_max)?;
                Some(Connection::Http1(connection, Rc::downgrade(shelf)))
            }
            HttpVersion::Http2 => shelf.take_http2(now).map(Connection::Http2),
        }
    }

    /// Opens a connection.
    pub(crate) async fn connect(
        &self,
        target: &Target,
        version: HttpVersion,
    ) -> Result<Connection, PeerError> {
        let shelf = Rc::downgrade(self.targets.borrow_mut().entry(target.clone()).or_default());
        let socket = timeout(CONNECT_TIMEOUT, open_socket(target, version)).await;
        let socket = socket.map_err(io::Error::from)??;
        if version == HttpVersion::Http1 {
            let connection = Box::new(http1::BackendConnection::new(socket));
            return Ok(Connection::Http1(connection, shelf));
        }
        let connection = http2::BackendConnection::start(socket, target.address).await?;
        if let Some(shelf) = shelf.upgrade() {
            shelf
                .http2
                .borrow_mut()
                .push((connection.clone(), Instant::now()));
        }
        Ok(Connection::Http2(connection))
    }

    /// Ends an exchange. An HTTP/1 connection is pooled if both messages were complete, and is closed otherwise.
    pub(crate) fn release(&self, backend: Backend) {
        if let Backend::Http1(mut connection, shelf) = backend
            && connection.finish()
            && let Some(shelf) = shelf.upgrade()
        {
            let mut idle = shelf.http1.borrow_mut();
            if Rc::strong_count(&self.idle_count) <= self.idle_max && idle.len() < self.idle_max / 2 {
                idle.push(IdleConnection {
                    connection,
                    since: Instant::now(),
                    _counted: self.idle_count.clone(),
                });
            }
        }
    }

    /// Removes the connections that were idle for too long, or that their backend has closed.
    pub(crate) fn expire(&self, now: Instant) {
        self.targets.borrow_mut().retain(|_, shelf| {
            let (mut http1, mut http2) = (shelf.http1.borrow_mut(), shelf.http2.borrow_mut());
            http1.retain_mut(|idle| now - idle.since < HTTP1_IDLE_TIMEOUT && idle.connection.is_silent());
            http2.retain_mut(|(connection, used)| now - *used < HTTP2_IDLE_TIMEOUT && connection.is_open());
            !http1.is_empty() || !http2.is_empty() || Rc::weak_count(shelf) > 0
        });
    }

    /// Removes the connections to these addresses. Requests in progress continue.
    pub(crate) fn close(&self, addresses: &BTreeSet<SocketAddr>) {
        let mut targets = self.targets.borrow_mut();
        targets.retain(|target, _| !addresses.contains(&target.address));
    }
}

impl Shelf {
    fn take_http1(&self, now: Instant, idle_max: Duration) -> Option<Box<http1::BackendConnection>> {
        let mut all = self.http1.borrow_mut();
        loop {
            let mut idle = all.pop_if(|idle| now - idle.since < idle_max)?;
            // The pod's node may have failed meanwhile. That must not delay the request much longer than a new connection would.
            let is_fresh = now - idle.since < FRESH_TIMEOUT;
            if idle.connection.is_silent()
                && (is_fresh || idle.connection.limit_delivery(CONNECT_TIMEOUT).is_ok())
            {
                return Some(idle.connection);
            }
        }
    }

    fn take_http2(&self, now: Instant) -> Option<http2::BackendConnection> {
        self.http2.borrow_mut().iter_mut().find_map(|(connection, used)| {
            (connection.has_free_stream() && connection.is_open()).then(|| {
                *used = now;
                connection.clone()
            })
        })
    }
}

impl Connection {
    /// Queues the head of a request. After [`PeerError::Http2`], the backend has not received it.
    pub(crate) fn send_head(self, request: &Request) -> Result<Backend, PeerError> {
        // A rewrite of a route builds these from the text of a manifest.
        let mut text = request
            .head
            .target
            .bytes()
            .chain(request.head.host.authority.bytes());
        if request.head.target.is_empty() || text.any(|byte| byte <= b' ' || byte == 0x7f) {
            return Err(PeerError::Invalid("the URL is malformed"));
        }
        Ok(match self {
            Self::Http1(mut connection, shelf) => {
                connection.send_head(request);
                Backend::Http1(connection, shelf)
            }
            Self::Http2(connection) => Backend::Http2(Box::new(connection.send_head(request)?)),
        })
    }
}

impl Backend {
    /// Returns the head of the final response.
    pub(crate) fn poll_head(&mut self, context: &mut Context<'_>) -> Poll<Result<Response, PeerError>> {
        match self {
            Self::Http1(connection, _) => connection.poll_head(context),
            Self::Http2(stream) => stream.poll_head(context),
        }
    }

    pub(crate) fn peer(&mut self) -> &mut dyn Peer {
        match self {
            Self::Http1(connection, _) => &mut connection.stream,
            Self::Http2(stream) => &mut **stream,
        }
    }
}

/// Opens a TCP connection to a pod, for bytes that are forwarded unchanged.
pub(crate) async fn connect_plain(address: SocketAddr) -> io::Result<Socket> {
    let transport = timeout(CONNECT_TIMEOUT, open_transport(address)).await?;
    transport.map(Socket::Plain)
}

async fn open_transport(address: SocketAddr) -> io::Result<Transport> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(Transport::backend(stream))
}

async fn open_socket(target: &Target, version: HttpVersion) -> io::Result<Socket> {
    let transport = open_transport(target.address).await?;
    if !target.is_secure {
        return Ok(Socket::Plain(transport));
    }
    let [http1, http2] = &*TLS_CONNECTORS;
    let connector = match version {
        HttpVersion::Http1 => http1,
        HttpVersion::Http2 => http2,
    };
    let name = target.name.as_deref();
    let name = name.and_then(|name| ServerName::try_from(name.to_owned()).ok());
    let name = name.unwrap_or_else(|| ServerName::IpAddress(target.address.ip().into()));
    let stream = connector.connect(name, transport).await?;
    Ok(Socket::Tls(Box::new(stream.into())))
}

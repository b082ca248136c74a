//! Serves one client connection: reads its PROXY protocol header, terminates or passes through TLS, and selects the HTTP version.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustls::server::Acceptor;
use socket2::SockRef;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::LazyConfigAcceptor;

use super::client_limits::Connection;
use super::forward::STREAM_IDLE_TIMEOUT;
use super::head::ClientInfo;
use super::http1::{BodyStream, ClientConnection, Ending};
use super::net::{Socket, Timer, Transport};
use super::pump::{PumpError, Pumps};
use super::routing::{Pods, PortProtocol, Table};
use super::tls::{Hello, HelloReader};
use super::worker::{Load, Worker};
use super::{challenges, http2, pool, proxy_protocol};

/// How long a connection stays open without a complete request head. It exceeds the keep-alive time of browsers.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a closing connection without a request may stay open.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the PROXY protocol header and the TLS handshake may take together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of one read before the protocol of a connection is known. It fits a usual ClientHello.
const READ_AHEAD_BYTES: usize = 2 << 10;

/// A connection that was accepted and admitted.
pub(crate) struct Accepted {
    pub(crate) peer: SocketAddr,
    /// The port that the listening socket stands for.
    pub(crate) port: u16,
    pub(crate) connection: Arc<Connection>,
    pub(crate) load: Load,
}

/// The state that the requests of one connection share.
pub(crate) struct Session {
    pub(crate) worker: Rc<Worker>,
    pub(crate) info: ClientInfo,
    pub(crate) connection: Arc<Connection>,
    _load: Load,
}

/// The use of a connection after its handshakes.
enum Service {
    Http,
    /// The bytes go unchanged to one of these pods.
    Passthrough(Box<Pods>),
}

/// The reason why a connection ends before its first request.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    ProxyProtocol(#[from] proxy_protocol::HeaderError),
    #[error("the connection is above the limits")]
    AboveLimits,
    #[error("no listener has this address and port")]
    NoListener,
    #[error("the connection only validates an ACME challenge")]
    Validated,
}

/// Starts the task of a connection. An idle HTTP/1 connection consists mostly of this task, so rare and large futures are boxed.
pub(crate) fn spawn(worker: Rc<Worker>, stream: TcpStream, accepted: Accepted) {
    let address = accepted.peer;
    let opening = Box::pin(open(worker, stream, accepted));
    spawn_local(async move {
        let (session, socket, service) = match opening.await {
            Ok(opened) => opened,
            Err(error) => {
                return tracing::debug!(%address, %error, "closed a connection before its first request");
            }
        };
        tokio::select! {
            biased;
            () = session.connection.evicted() => {
                tracing::debug!(%address, "evicted a connection at the limit");
            }
            () = serve(&session, socket, service) => {}
        }
    });
}

async fn serve(session: &Session, socket: Socket, service: Service) {
    let address = &session.info.peer;
    if let Service::Passthrough(pods) = service {
        if let Err(error) = Box::pin(pass_through(session, socket, *pods)).await {
            tracing::debug!(%address, %error, "a TLS connection to a pod failed");
        }
        return;
    }
    let mut client = ClientConnection::new(session, socket);
    if client.serve().await == Ending::Http2
        && let Err(error) = Box::pin(http2::serve(session, client.wire())).await
    {
        tracing::debug!(%address, %error, "a client connection failed");
    }
}

/// Completes the handshakes of a connection.
async fn open(
    worker: Rc<Worker>,
    mut stream: TcpStream,
    accepted: Accepted,
) -> Result<(Session, Socket, Service), OpenError> {
    stream.set_nodelay(true)?;
    let (deadline, mut read_ahead) = (Instant::now() + HANDSHAKE_TIMEOUT, BytesMut::new());
    let table = worker.server.table.load();
    let info = ClientInfo {
        peer: accepted.peer,
        local: destination(&stream, accepted.port, &table)?,
        is_secure: false,
        is_tls_offloaded: false,
        server_name: None,
    };
    let protocol = table.protocol(info.local).ok_or(OpenError::NoListener)?;
    let has_header = table.settings.proxy_protocol.contains(info.peer.ip());
    drop(table);
    let mut session = Session {
        worker,
        info,
        connection: accepted.connection,
        _load: accepted.load,
    };
    if has_header {
        let header = read_proxy_header(&mut stream, &mut read_ahead);
        let header = session.limit(deadline, header).await?;
        session.adopt(header)?;
    }
    if protocol == PortProtocol::TlsOrPassthrough {
        let name = read_server_name(&mut stream, &mut read_ahead);
        let name = session.limit(deadline, name).await?;
        let pods = session
            .worker
            .server
            .table
            .load()
            .passthrough(session.info.local, &name);
        if let Some(pods) = pods {
            let socket = Socket::Plain(Transport::client(stream, read_ahead.freeze()));
            return Ok((session, socket, Service::Passthrough(Box::new(pods))));
        }
    }
    let transport = Transport::client(stream, read_ahead.freeze());
    let socket = match protocol {
        PortProtocol::Plain => Socket::Plain(transport),
        PortProtocol::Tls | PortProtocol::TlsOrPassthrough => {
            session.terminate_tls(transport, deadline).await?
        }
    };
    Ok((session, socket, Service::Http))
}

impl Session {
    /// Runs a step of the handshakes until the deadline, or until the connection is evicted.
    async fn limit<T>(
        &self,
        deadline: Instant,
        step: impl Future<Output = Result<T, OpenError>>,
    ) -> Result<T, OpenError> {
        tokio::select! {
            biased;
            () = self.connection.evicted() => Err(OpenError::AboveLimits),
            finished = timeout_at(deadline, step) => finished.map_err(io::Error::from)?,
        }
    }

    /// Makes the source in a PROXY protocol header the client, also for the limits.
    fn adopt(&mut self, header: proxy_protocol::Header) -> Result<(), OpenError> {
        self.info.is_tls_offloaded = header.is_tls_offloaded;
        if let Some(source) = header.source {
            self.info.peer = source;
            self.connection = self
                .worker
                .server
                .admit(source.ip())
                .ok_or(OpenError::AboveLimits)?;
        }
        Ok(())
    }

    async fn terminate_tls(&mut self, transport: Transport, deadline: Instant) -> Result<Socket, OpenError> {
        let (server, local) = (self.worker.server.clone(), self.info.local);
        let handshake = async {
            let start = LazyConfigAcceptor::new(Acceptor::default(), transport).await?;
            let config = server.tls.config(local, &start.client_hello());
            Ok(start.into_stream(config).await?)
        };
        let stream = self.limit(deadline, handshake).await?;
        let (_, tls) = stream.get_ref();
        if tls.alpn_protocol() == Some(challenges::ALPN) {
            return Err(OpenError::Validated); // RFC 8737, 4
        }
        self.info.is_secure = true;
        self.info.server_name = tls.server_name().map(|name| name.to_ascii_lowercase().into());
        Ok(Socket::Tls(Box::new(stream.into())))
    }
}

/// Returns the address that a client connected to. The ports of a Gateway's own address reach the proxy's sockets through DNAT.
fn destination(stream: &TcpStream, port: u16, table: &Table) -> io::Result<SocketAddr> {
    // The call fails for a connection that netfilter does not track. Such a connection was not redirected.
    if table.has_own_addresses()
        && let Ok(original) = SockRef::from(stream).original_dst_v4()
        && let Some(original) = original.as_socket()
        && table.is_own_address(original.ip())
    {
        return Ok(original);
    }
    Ok(SocketAddr::new(stream.local_addr()?.ip().to_canonical(), port))
}

/// Removes the header from the start of the connection. The bytes after it stay in `received`.
async fn read_proxy_header(
    stream: &mut TcpStream,
    received: &mut BytesMut,
) -> Result<proxy_protocol::Header, OpenError> {
    loop {
        read_more(stream, received).await?;
        if let Some(header) = proxy_protocol::parse(received)? {
            received.advance(header.length);
            return Ok(header);
        }
    }
}

/// Returns the server name of the ClientHello, which stays in `received`.
async fn read_server_name(stream: &mut TcpStream, received: &mut BytesMut) -> Result<String, OpenError> {
    let (mut reader, mut known) = (HelloReader::default(), 0);
    loop {
        if let Hello::ServerName(name) = reader.read(&received[known..]) {
            return Ok(name);
        }
        known = received.len();
        read_more(stream, received).await?;
    }
}

async fn read_more(stream: &mut TcpStream, received: &mut BytesMut) -> io::Result<()> {
    received.reserve(READ_AHEAD_BYTES);
    match stream.read_buf(received).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Connects a client with the first pod that accepts a connection. For the limits, that counts as one request in progress.
async fn pass_through(session: &Session, client: Socket, pods: Pods) -> Result<(), PumpError> {
    let Some(_admitted) = session.connection.begin_request(0) else {
        return Ok(());
    };
    for pod in pods.iter() {
        match pool::connect_plain(*pod).await {
            Ok(backend) => {
                let (mut client, mut backend) = (BodyStream::opaque(client), BodyStream::opaque(backend));
                let (mut pumps, mut timer) = (Pumps::default(), Timer::default());
                return pumps
                    .tunnel(&mut client, &mut backend, &mut timer, STREAM_IDLE_TIMEOUT)
                    .await;
            }
            Err(error) => tracing::debug!(%pod, %error, "cannot connect to a pod"),
        }
    }
    Ok(())
}

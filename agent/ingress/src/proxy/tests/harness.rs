//! A proxy, backends and clients on loopback.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderMap, HeaderValue, UPGRADE};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use proto::v1::{Ingress, Secret};
use rpc::v1::{Desired, Item};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::proxy::client_limits::Limits;
use crate::proxy::routing::TableBuilder;
use crate::proxy::routing::tests::ingress;
use crate::proxy::worker::{WorkerThread, spawn_worker};
use crate::proxy::{Server, Spool};

/// The largest request body that the proxies of tests buffer.
pub(crate) const BUFFERED_BYTES_MAX: u64 = 33 << 20;

pub(crate) type Body = http_body_util::combinators::BoxBody<Bytes, Infallible>;

pub(crate) fn text(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).boxed()
}

/// A backend that describes the request, echoes its body, or upgrades to an echo protocol.
async fn backend_handler(
    name: &'static str,
    mut request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    if request.headers().contains_key(UPGRADE) {
        let spoken = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(spoken.await.unwrap());
            let mut word = [0; 4];
            stream.read_exact(&mut word).await.unwrap();
            stream.write_all(&word).await.unwrap();
        });
        let mut response = Response::new(text(""));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        return Ok(response);
    }
    let description = format!(
        "{name} {:?} {} {}",
        request.version(),
        request.uri().path_and_query().unwrap(),
        request
            .headers()
            .get("x-forwarded-for")
            .map_or("", |value| value.to_str().unwrap()),
    );
    if request.uri().path() != "/echo" {
        return Ok(Response::new(text(description)));
    }
    // Echoes frame by frame and ends with trailers, as gRPC does.
    let body = request
        .into_body()
        .map_err(|_| unreachable!("test clients always complete their bodies"));
    let trailers: HeaderMap = [("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]
        .into_iter()
        .collect();
    Ok(Response::new(
        body.with_trailers(async { Some(Ok(trailers)) }).boxed(),
    ))
}

/// Starts a backend and returns its port.
pub(crate) async fn start_backend(name: &'static str) -> u16 {
    start_backend_with_tls(name, None).await
}

pub(crate) async fn start_backend_with_tls(name: &'static str, secure: Option<TlsAcceptor>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let secure = secure.clone();
            tokio::spawn(async move {
                match secure {
                    Some(secure) => serve(name, secure.accept(stream).await.unwrap()).await,
                    None => serve(name, stream).await,
                }
            });
        }
    });
    port
}

async fn serve(name: &'static str, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let service = service_fn(|request| backend_handler(name, request));
    let builder = auto::Builder::new(TokioExecutor::new());
    // An error means that the peer has disconnected.
    let ended = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    drop(ended.await);
}

/// Returns a port without a listener.
pub(crate) fn closed_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

/// A proxy with one worker, on a thread of its own.
pub(crate) struct TestProxy {
    pub(crate) server: Arc<Server>,
    builder: TableBuilder,
    pub(crate) http_address: SocketAddr,
    pub(crate) https_address: SocketAddr,
    _thread: WorkerThread,
}

impl TestProxy {
    pub(crate) fn start(items: Vec<Item>, secrets: Vec<Secret>) -> Self {
        let ports = [0, 1].map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [plain, secure] = [0, 1].map(|index: usize| ports[index].local_addr().unwrap());
        for port in &ports {
            port.set_nonblocking(true).unwrap();
        }
        let server = Server::new(Limits::new(None), 1, Spool::with_body_limit(BUFFERED_BYTES_MAX)).unwrap();
        let thread = spawn_worker(&server, &ports.map(OwnedFd::from)).unwrap();
        let mut proxy = Self {
            server,
            builder: TableBuilder::default(),
            http_address: plain,
            https_address: secure,
            _thread: thread,
        };
        proxy.apply(items, secrets);
        proxy
    }

    pub(crate) fn apply(&mut self, items: Vec<Item>, secrets: Vec<Secret>) {
        let message = Desired {
            items,
            secrets,
            ..Desired::default()
        };
        self.server.apply(&mut self.builder, message);
    }

    pub(crate) async fn connect(&self) -> hyper::client::conn::http1::SendRequest<Body> {
        let stream = TcpStream::connect(self.http_address).await.unwrap();
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection.with_upgrades());
        sender
    }

    pub(crate) async fn get(&self, host: &str, path: &str) -> (StatusCode, String) {
        let response = self.connect().await.send_request(get_request(host, path)).await;
        read_response(response.unwrap()).await
    }
}

pub(crate) fn get_request(host: &str, path: &str) -> Request<Body> {
    let request = Request::builder().uri(path).header(HOST, host);
    request.body(text("")).unwrap()
}

pub(crate) async fn read_response(response: Response<Incoming>) -> (StatusCode, String) {
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

/// Returns an Ingress without TLS that has these annotations.
pub(crate) fn http_ingress(name: &str, path: &str, service: &str, annotations: &[(&str, &str)]) -> Ingress {
    let mut ingress = ingress(name, "a.example.com", path, service);
    let annotations = annotations
        .iter()
        .map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), (*value).to_owned()));
    ingress.metadata.as_mut().unwrap().annotations = annotations.collect();
    ingress
}

/// Opens a TLS connection that trusts only this certificate.
pub(crate) async fn connect_tls(
    proxy: &TestProxy,
    host: &'static str,
    trusted: &Secret,
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(&trusted.data["tls.crt"]).unwrap())
        .unwrap();
    let provider = Arc::new(rpc::tls::crypto_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(proxy.https_address).await.unwrap();
    let name = ServerName::try_from(host).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

pub(crate) async fn listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

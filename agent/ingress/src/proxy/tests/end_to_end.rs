//! Runs the proxy between real clients and backends on loopback.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daemon::runtime_thread::RuntimeThread;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONNECTION, HOST, HeaderMap, HeaderValue, LOCATION, UPGRADE};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use proto::v1::{Ingress, Secret};
use rpc::v1::{Desired, Item};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::proxy::client_limits::Limits;
use crate::proxy::table::TableBuilder;
use crate::proxy::table::tests::{certificate, ingress, ingress_item, service};
use crate::proxy::{Server, spawn_worker};

type Body = http_body_util::combinators::BoxBody<Bytes, Infallible>;

fn text(text: impl Into<Bytes>) -> Body {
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
async fn start_backend(name: &'static str) -> u16 {
    start_backend_with_tls(name, None).await
}

async fn start_backend_with_tls(name: &'static str, secure: Option<TlsAcceptor>) -> u16 {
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
fn closed_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

struct TestProxy {
    server: Arc<Server>,
    builder: TableBuilder,
    http_address: SocketAddr,
    https_address: SocketAddr,
    _thread: RuntimeThread,
}

impl TestProxy {
    fn start(items: Vec<Item>, secrets: Vec<Secret>) -> Self {
        let ports = [0, 1].map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [plain, secure] = [0, 1].map(|index: usize| ports[index].local_addr().unwrap());
        for port in &ports {
            port.set_nonblocking(true).unwrap();
        }
        let server = Server::new(Limits::new(None)).unwrap();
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

    fn apply(&mut self, items: Vec<Item>, secrets: Vec<Secret>) {
        let message = Desired {
            items,
            secrets,
            ..Desired::default()
        };
        self.server.apply(&mut self.builder, message);
    }

    async fn connect(&self) -> hyper::client::conn::http1::SendRequest<Body> {
        let stream = TcpStream::connect(self.http_address).await.unwrap();
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection.with_upgrades());
        sender
    }

    async fn get(&self, host: &str, path: &str) -> (StatusCode, String) {
        let response = self.connect().await.send_request(get_request(host, path)).await;
        read_response(response.unwrap()).await
    }
}

fn get_request(host: &str, path: &str) -> Request<Body> {
    let request = Request::builder().uri(path).header(HOST, host);
    request.body(text("")).unwrap()
}

async fn read_response(response: Response<Incoming>) -> (StatusCode, String) {
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

/// Returns an Ingress without TLS that has these annotations.
pub(crate) fn http_ingress(name: &str, path: &str, service: &str, annotations: &[(&str, &str)]) -> Ingress {
    let mut ingress = ingress(name, "a.example.com", path, service);
    ingress.spec.as_mut().unwrap().tls.clear();
    let annotations = annotations
        .iter()
        .map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), (*value).to_owned()));
    ingress.metadata.as_mut().unwrap().annotations = annotations.collect();
    ingress
}

#[tokio::test]
async fn request_reaches_a_live_pod_with_the_client_address() {
    let web = start_backend("web").await;
    let proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[])),
            ingress_item(&http_ingress(
                "small",
                "/small",
                "web",
                &[("rewrite-target", "/x")],
            )),
            service("web", "", &[closed_port(), web, closed_port()]),
        ],
        Vec::new(),
    );
    for _ in 0..3 {
        let response = proxy.get("A.example.com:80", "/p?q=1").await;
        assert_eq!(
            response,
            (StatusCode::OK, "web HTTP/1.1 /p?q=1 127.0.0.1".to_owned())
        );
    }
    assert_eq!(
        proxy.get("a.example.com", "/small/thing?q=1").await.1,
        "web HTTP/1.1 /x?q=1 127.0.0.1"
    );
    assert_eq!(proxy.get("other.example.com", "/").await.0, StatusCode::NOT_FOUND);
    assert_eq!(
        proxy.get("a.example.com", "/small/../p").await.0,
        StatusCode::BAD_REQUEST
    );
}

#[tokio::test]
async fn keep_alive_connection_survives_endpoint_changes() {
    let (old, new) = (start_backend("old").await, start_backend("new").await);
    let mut proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[])),
            service("web", "", &[old]),
        ],
        Vec::new(),
    );
    let mut client = proxy.connect().await;
    let ask = async |client: &mut hyper::client::conn::http1::SendRequest<Body>| {
        client.ready().await.unwrap();
        let response = client
            .send_request(get_request("a.example.com", "/"))
            .await
            .unwrap();
        read_response(response).await.1
    };
    assert!(ask(&mut client).await.starts_with("old"));
    proxy.apply(vec![service("web", "", &[new])], Vec::new());
    assert!(ask(&mut client).await.starts_with("new"));
    proxy.apply(vec![service("web", "", &[])], Vec::new());
    assert!(ask(&mut client).await.contains("no backend is available"));
}

#[tokio::test]
async fn bodies_are_streamed_with_their_trailers() {
    let echo = start_backend("echo").await;
    let proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[])),
            service("web", "kubernetes.io/h2c", &[echo]),
        ],
        Vec::new(),
    );
    let stream = TcpStream::connect(proxy.http_address).await.unwrap();
    let (mut client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let (pieces, receiver) = tokio::sync::mpsc::channel(1);
    let body = StreamBody::new(tokio_stream::wrappers::ReceiverStream::new(receiver));
    let request = Request::builder()
        .uri("http://a.example.com/echo")
        .body(body)
        .unwrap();
    let mut response = client.send_request(request).await.unwrap();
    for piece in ["one", "two"] {
        let data = Frame::data(Bytes::from(piece));
        pieces.send(Ok::<_, Infallible>(data)).await.unwrap();
        let back = response.frame().await.unwrap().unwrap();
        assert_eq!(back.into_data().unwrap(), piece, "before the next one is sent");
    }
    drop(pieces);
    let trailers = response.frame().await.unwrap().unwrap().into_trailers().unwrap();
    assert_eq!(trailers["grpc-status"], "0");
}

#[tokio::test]
async fn upgraded_connection_is_bidirectional() {
    let echo = start_backend("echo").await;
    let proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[])),
            service("web", "", &[echo]),
        ],
        Vec::new(),
    );
    let mut request = get_request("a.example.com", "/socket");
    let headers = request.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let response = proxy.connect().await.send_request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(response.headers()[UPGRADE], "websocket");
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    stream.write_all(b"ping").await.unwrap();
    let mut word = [0; 4];
    stream.read_exact(&mut word).await.unwrap();
    assert_eq!(&word, b"ping");
}

#[tokio::test]
async fn size_limits_and_timeouts_are_enforced() {
    let echo = start_backend("echo").await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[("proxy-body-size", "10")])),
            ingress_item(&http_ingress(
                "slow",
                "/slow",
                "slow",
                &[("proxy-read-timeout", "1")],
            )),
            service("web", "", &[echo]),
            service("slow", "", &[silent.local_addr().unwrap().port()]),
        ],
        Vec::new(),
    );
    let mut large = get_request("a.example.com", "/echo");
    *large.body_mut() = text("more than ten bytes");
    let response = proxy.connect().await.send_request(large).await.unwrap();
    assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(
        proxy.get("a.example.com", "/slow").await.0,
        StatusCode::GATEWAY_TIMEOUT
    );
    let mut wordy = get_request("a.example.com", "/");
    let long = HeaderValue::from_str(&"x".repeat(100 << 10)).unwrap();
    wordy.headers_mut().insert("x-long", long);
    let response = proxy.connect().await.send_request(wordy).await.unwrap();
    assert_eq!(response.status(), StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
}

/// Opens a TLS connection that trusts only this certificate.
async fn connect_tls(
    proxy: &TestProxy,
    host: &'static str,
    trusted: &Secret,
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(&trusted.data["tls.crt"]).unwrap())
        .unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(proxy.https_address).await.unwrap();
    let name = ServerName::try_from(host).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

#[tokio::test]
async fn backend_tls_follows_app_protocol_or_annotation() {
    let own = certificate("own", &["pod.invalid"]);
    let certificates = vec![CertificateDer::from_pem_slice(&own.data["tls.crt"]).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&own.data["tls.key"]).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(certificates, key)
        .unwrap();
    config.alpn_protocols = vec!["h2".into(), "http/1.1".into()];
    let web = start_backend_with_tls("web", Some(TlsAcceptor::from(Arc::new(config)))).await;
    let proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[])),
            ingress_item(&http_ingress(
                "rpc",
                "/rpc",
                "other",
                &[("backend-protocol", "GRPCS")],
            )),
            service("web", "https", &[web]),
            service("other", "", &[web]),
        ],
        Vec::new(),
    );
    for (path, version) in [("/", "HTTP/1.1"), ("/rpc", "HTTP/2.0"), ("/", "HTTP/1.1")] {
        let (status, description) = proxy.get("a.example.com", path).await;
        assert_eq!(
            (status, description),
            (StatusCode::OK, format!("web {version} {path} 127.0.0.1"))
        );
    }
}

#[tokio::test]
async fn certificate_rotation_affects_only_new_connections() {
    let web = start_backend("web").await;
    let first = certificate("tls", &["a.example.com"]);
    let mut proxy = TestProxy::start(
        vec![
            ingress_item(&ingress("web", "a.example.com", "/", "web")),
            service("web", "", &[web]),
        ],
        Vec::new(),
    );
    // An issuer may validate the host over HTTP before the certificate exists.
    assert_eq!(proxy.get("a.example.com", "/").await.0, StatusCode::OK);
    proxy.apply(Vec::new(), vec![first.clone()]);
    let mut plain = proxy.connect().await;
    let sent = plain.send_request(get_request("a.example.com:80", "/p?q"));
    let sent = sent.await.unwrap();
    assert_eq!(sent.status(), StatusCode::PERMANENT_REDIRECT);
    assert_eq!(sent.headers()[LOCATION], "https://a.example.com/p?q");

    let stream = connect_tls(&proxy, "a.example.com", &first).await.unwrap();
    let (mut client, connection) = hyper::client::conn::http1::handshake::<_, Body>(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let response = client
        .send_request(get_request("a.example.com", "/"))
        .await
        .unwrap();
    assert_eq!(read_response(response).await.0, StatusCode::OK);

    let second = certificate("tls", &["a.example.com"]);
    proxy.apply(Vec::new(), vec![second.clone()]);
    client.ready().await.unwrap();
    let response = client
        .send_request(get_request("a.example.com", "/"))
        .await
        .unwrap();
    assert_eq!(read_response(response).await.0, StatusCode::OK);
    assert!(connect_tls(&proxy, "a.example.com", &first).await.is_err());
    connect_tls(&proxy, "a.example.com", &second).await.unwrap();
    let other = connect_tls(&proxy, "other.example.com", &second).await;
    assert!(other.is_err(), "the certificate is not valid for another host");
}

#[tokio::test]
async fn draining_proxy_closes_idle_connections() {
    let web = start_backend("web").await;
    let proxy = TestProxy::start(
        vec![
            ingress_item(&http_ingress("web", "/", "web", &[])),
            service("web", "", &[web]),
        ],
        Vec::new(),
    );
    let mut client = proxy.connect().await;
    let response = client
        .send_request(get_request("a.example.com", "/"))
        .await
        .unwrap();
    assert_eq!(read_response(response).await.0, StatusCode::OK);
    proxy.server.draining.send_replace(true);
    let drained = proxy.server.clients.drained();
    let all = tokio::time::timeout(Duration::from_secs(5), drained).await;
    assert!(all.is_ok(), "an idle connection ends at once");
}

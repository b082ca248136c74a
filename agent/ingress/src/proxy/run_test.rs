//! Runs the proxy between real clients and backends on loopback.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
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
use service::runtime_thread::Apart;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::clients::Limits;
use super::table::TableBuilder;
use super::table_test::{certificate, ingress, service, told};
use super::{Server, begin};

type Body = http_body_util::combinators::BoxBody<Bytes, Infallible>;

fn text(text: impl Into<Bytes>) -> Body {
    Full::new(text.into()).boxed()
}

/// A backend that describes the request, echoes its body, or upgrades to an echo protocol.
async fn program(name: &'static str, mut request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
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
    let said = format!(
        "{name} {:?} {} {}",
        request.version(),
        request.uri().path_and_query().unwrap(),
        request
            .headers()
            .get("x-forwarded-for")
            .map_or("", |value| value.to_str().unwrap()),
    );
    if request.uri().path() != "/echo" {
        return Ok(Response::new(text(said)));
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
async fn pod(name: &'static str) -> u16 {
    pod_with(name, None).await
}

async fn pod_with(name: &'static str, secure: Option<TlsAcceptor>) -> u16 {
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
    let service = service_fn(|request| program(name, request));
    let builder = auto::Builder::new(TokioExecutor::new());
    // An error means that the peer has disconnected.
    let ended = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    drop(ended.await);
}

/// Returns a port without a listener.
fn dead() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

struct Entrance {
    server: Arc<Server>,
    builder: TableBuilder,
    plain: SocketAddr,
    secure: SocketAddr,
    _thread: Apart,
}

impl Entrance {
    fn open(items: Vec<Item>, secrets: Vec<Secret>) -> Self {
        let ports = [0, 1].map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [plain, secure] = [0, 1].map(|index: usize| ports[index].local_addr().unwrap());
        for port in &ports {
            port.set_nonblocking(true).unwrap();
        }
        let server = Server::new(Limits::new(None)).unwrap();
        let thread = begin(&server, &ports.map(OwnedFd::from)).unwrap();
        let mut entrance = Self {
            server,
            builder: TableBuilder::default(),
            plain,
            secure,
            _thread: thread,
        };
        entrance.tell(items, secrets);
        entrance
    }

    fn tell(&mut self, items: Vec<Item>, secrets: Vec<Secret>) {
        let message = Desired {
            items,
            secrets,
            ..Desired::default()
        };
        self.server.apply(&mut self.builder, message);
    }

    async fn visitor(&self) -> hyper::client::conn::http1::SendRequest<Body> {
        let stream = TcpStream::connect(self.plain).await.unwrap();
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection.with_upgrades());
        sender
    }

    async fn get(&self, host: &str, path: &str) -> (StatusCode, String) {
        let response = self.visitor().await.send_request(asking(host, path)).await;
        read(response.unwrap()).await
    }
}

fn asking(host: &str, path: &str) -> Request<Body> {
    let request = Request::builder().uri(path).header(HOST, host);
    request.body(text("")).unwrap()
}

async fn read(response: Response<Incoming>) -> (StatusCode, String) {
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

/// Returns an Ingress without TLS that has these annotations.
pub(super) fn plain(name: &str, path: &str, service: &str, annotations: &[(&str, &str)]) -> Ingress {
    let mut ingress = ingress(name, "a.example.com", path, service);
    ingress.spec.as_mut().unwrap().tls.clear();
    let annotations = annotations
        .iter()
        .map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), (*value).to_owned()));
    ingress.metadata.as_mut().unwrap().annotations = annotations.collect();
    ingress
}

#[tokio::test]
async fn a_request_goes_to_a_pod_that_is_there_and_says_who_asks() {
    let web = pod("web").await;
    let entrance = Entrance::open(
        vec![
            told(&plain("web", "/", "web", &[])),
            told(&plain("small", "/small", "web", &[("rewrite-target", "/x")])),
            service("web", "", &[dead(), web, dead()]),
        ],
        Vec::new(),
    );
    for _ in 0..3 {
        let answer = entrance.get("A.example.com:80", "/p?q=1").await;
        assert_eq!(
            answer,
            (StatusCode::OK, "web HTTP/1.1 /p?q=1 127.0.0.1".to_owned())
        );
    }
    assert_eq!(
        entrance.get("a.example.com", "/small/thing?q=1").await.1,
        "web HTTP/1.1 /x?q=1 127.0.0.1"
    );
    assert_eq!(
        entrance.get("other.example.com", "/").await.0,
        StatusCode::NOT_FOUND
    );
    assert_eq!(
        entrance.get("a.example.com", "/small/../p").await.0,
        StatusCode::BAD_REQUEST
    );
}

#[tokio::test]
async fn a_change_of_pods_costs_a_kept_connection_nothing() {
    let (old, new) = (pod("old").await, pod("new").await);
    let mut entrance = Entrance::open(
        vec![told(&plain("web", "/", "web", &[])), service("web", "", &[old])],
        Vec::new(),
    );
    let mut visitor = entrance.visitor().await;
    let ask = async |visitor: &mut hyper::client::conn::http1::SendRequest<Body>| {
        visitor.ready().await.unwrap();
        let response = visitor.send_request(asking("a.example.com", "/")).await.unwrap();
        read(response).await.1
    };
    assert!(ask(&mut visitor).await.starts_with("old"));
    entrance.tell(vec![service("web", "", &[new])], Vec::new());
    assert!(ask(&mut visitor).await.starts_with("new"));
    entrance.tell(vec![service("web", "", &[])], Vec::new());
    assert!(ask(&mut visitor).await.contains("no backend is available"));
}

#[tokio::test]
async fn what_is_said_by_and_by_comes_through_by_and_by_with_its_trailers() {
    let echo = pod("echo").await;
    let entrance = Entrance::open(
        vec![
            told(&plain("web", "/", "web", &[])),
            service("web", "kubernetes.io/h2c", &[echo]),
        ],
        Vec::new(),
    );
    let stream = TcpStream::connect(entrance.plain).await.unwrap();
    let (mut visitor, connection) =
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
    let mut response = visitor.send_request(request).await.unwrap();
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
async fn what_is_no_http_any_more_goes_both_ways() {
    let echo = pod("echo").await;
    let entrance = Entrance::open(
        vec![told(&plain("web", "/", "web", &[])), service("web", "", &[echo])],
        Vec::new(),
    );
    let mut request = asking("a.example.com", "/socket");
    let headers = request.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let response = entrance.visitor().await.send_request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(response.headers()[UPGRADE], "websocket");
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    stream.write_all(b"ping").await.unwrap();
    let mut word = [0; 4];
    stream.read_exact(&mut word).await.unwrap();
    assert_eq!(&word, b"ping");
}

#[tokio::test]
async fn what_is_too_much_or_too_slow_is_refused() {
    let echo = pod("echo").await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let entrance = Entrance::open(
        vec![
            told(&plain("web", "/", "web", &[("proxy-body-size", "10")])),
            told(&plain("slow", "/slow", "slow", &[("proxy-read-timeout", "1")])),
            service("web", "", &[echo]),
            service("slow", "", &[silent.local_addr().unwrap().port()]),
        ],
        Vec::new(),
    );
    let mut large = asking("a.example.com", "/echo");
    *large.body_mut() = text("more than ten bytes");
    let response = entrance.visitor().await.send_request(large).await.unwrap();
    assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(
        entrance.get("a.example.com", "/slow").await.0,
        StatusCode::GATEWAY_TIMEOUT
    );
    let mut wordy = asking("a.example.com", "/");
    let long = HeaderValue::from_str(&"x".repeat(100 << 10)).unwrap();
    wordy.headers_mut().insert("x-long", long);
    let response = entrance.visitor().await.send_request(wordy).await.unwrap();
    assert_eq!(response.status(), StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
}

/// Opens a TLS connection that trusts only this certificate.
async fn secure(
    entrance: &Entrance,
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
    let stream = TcpStream::connect(entrance.secure).await.unwrap();
    let name = ServerName::try_from(host).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

#[tokio::test]
async fn pods_are_spoken_to_by_tls_where_their_service_or_the_ingress_says_so() {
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
    let web = pod_with("web", Some(TlsAcceptor::from(Arc::new(config)))).await;
    let entrance = Entrance::open(
        vec![
            told(&plain("web", "/", "web", &[])),
            told(&plain("rpc", "/rpc", "other", &[("backend-protocol", "GRPCS")])),
            service("web", "https", &[web]),
            service("other", "", &[web]),
        ],
        Vec::new(),
    );
    for (path, version) in [("/", "HTTP/1.1"), ("/rpc", "HTTP/2.0"), ("/", "HTTP/1.1")] {
        let (status, said) = entrance.get("a.example.com", path).await;
        assert_eq!(
            (status, said),
            (StatusCode::OK, format!("web {version} {path} 127.0.0.1"))
        );
    }
}

#[tokio::test]
async fn a_changed_certificate_is_shown_to_the_next_and_disturbs_nobody() {
    let web = pod("web").await;
    let first = certificate("tls", &["a.example.com"]);
    let mut entrance = Entrance::open(
        vec![
            told(&ingress("web", "a.example.com", "/", "web")),
            service("web", "", &[web]),
        ],
        Vec::new(),
    );
    // An issuer may validate the host over HTTP before the certificate exists.
    assert_eq!(entrance.get("a.example.com", "/").await.0, StatusCode::OK);
    entrance.tell(Vec::new(), vec![first.clone()]);
    let mut plain = entrance.visitor().await;
    let sent = plain.send_request(asking("a.example.com:80", "/p?q"));
    let sent = sent.await.unwrap();
    assert_eq!(sent.status(), StatusCode::PERMANENT_REDIRECT);
    assert_eq!(sent.headers()[LOCATION], "https://a.example.com/p?q");

    let stream = secure(&entrance, "a.example.com", &first).await.unwrap();
    let (mut visitor, connection) = hyper::client::conn::http1::handshake::<_, Body>(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let answer = visitor.send_request(asking("a.example.com", "/")).await.unwrap();
    assert_eq!(read(answer).await.0, StatusCode::OK);

    let second = certificate("tls", &["a.example.com"]);
    entrance.tell(Vec::new(), vec![second.clone()]);
    visitor.ready().await.unwrap();
    let answer = visitor.send_request(asking("a.example.com", "/")).await.unwrap();
    assert_eq!(read(answer).await.0, StatusCode::OK);
    assert!(secure(&entrance, "a.example.com", &first).await.is_err());
    secure(&entrance, "a.example.com", &second).await.unwrap();
    let other = secure(&entrance, "other.example.com", &second).await;
    assert!(other.is_err(), "the certificate is not valid for another host");
}

#[tokio::test]
async fn who_leaves_answers_what_was_asked_and_takes_nobody_new() {
    let web = pod("web").await;
    let entrance = Entrance::open(
        vec![told(&plain("web", "/", "web", &[])), service("web", "", &[web])],
        Vec::new(),
    );
    let mut visitor = entrance.visitor().await;
    let answer = visitor.send_request(asking("a.example.com", "/")).await.unwrap();
    assert_eq!(read(answer).await.0, StatusCode::OK);
    entrance.server.leaves.send_replace(true);
    let drained = entrance.server.clients.drained();
    let all = tokio::time::timeout(Duration::from_secs(5), drained).await;
    assert!(all.is_ok(), "an idle connection ends at once");
}

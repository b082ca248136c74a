//! Clients and backends that send and expect exact bytes.

use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::harness::{TestProxy, http_ingress, listener};
use super::retry::start_annotated_proxy;
use crate::proxy::routing::tests::{ingress_item, service};

pub(super) const STREAMING: &[(&str, &str)] = &[("proxy-request-buffering", "off")];
pub(super) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// A proxy, and the socket of its only backend.
pub(super) struct Site {
    pub(super) proxy: SocketAddr,
    pub(super) backend: TcpListener,
}

/// One end of a connection.
pub(super) struct Peer(pub(super) BufReader<TcpStream>);

/// Returns a request for the site. `rest` begins after `Host`.
pub(super) fn message(start: &str, rest: &str) -> String {
    format!("{start} HTTP/1.1\r\nHost: a.example.com\r\n{rest}")
}

impl Site {
    /// Runs the proxy on the test's runtime, which must be a local one.
    pub(super) async fn start() -> Self {
        Self::annotated(&[]).await
    }

    pub(super) async fn annotated(annotations: &[(&str, &str)]) -> Self {
        let (backend, port) = listener().await;
        let proxy = start_annotated_proxy(service("web", "", &[port]), annotations).await;
        Self { proxy, backend }
    }

    pub(super) async fn start_on_thread() -> (TestProxy, Self) {
        let (backend, port) = listener().await;
        let ingress = ingress_item(&http_ingress("web", "/", "web", &[]));
        let running = TestProxy::start(vec![ingress, service("web", "", &[port])], Vec::new());
        let proxy = running.http_address;
        (running, Self { proxy, backend })
    }

    /// Connects a client, which sends `text`.
    pub(super) async fn client(&self, text: &str) -> Peer {
        let mut client = Peer::new(TcpStream::connect(self.proxy).await.unwrap());
        client.send(text).await;
        client
    }

    /// Accepts a connection from the proxy, and reads the head of its first request.
    pub(super) async fn accept(&self) -> (Peer, String) {
        let mut backend = Peer::new(self.backend.accept().await.unwrap().0);
        let head = backend.head().await;
        (backend, head)
    }

    /// Returns a client and a backend that have completed one exchange.
    pub(super) async fn used_pair(&self) -> (Peer, Peer) {
        let mut client = self.client(&message("GET /", "\r\n")).await;
        let (mut backend, _) = self.accept().await;
        backend.send(OK).await;
        client.expect_response("200", "ok").await;
        (client, backend)
    }
}

impl Peer {
    pub(super) fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    pub(super) async fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).await.unwrap();
    }

    pub(super) async fn head(&mut self) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(
                self.0.read_line(&mut head).await.unwrap(),
                0,
                "closed after {head:?}"
            );
        }
        head
    }

    pub(super) async fn expect(&mut self, text: &str) {
        let mut received = vec![0; text.len()];
        self.0.read_exact(&mut received).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&received), text);
    }

    /// Reads a response whose body begins with `body`, and returns its head.
    pub(super) async fn expect_response(&mut self, status: &str, body: &str) -> String {
        let head = self.head().await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        self.expect(body).await;
        head
    }

    /// Returns everything until the other end closes or resets the connection.
    pub(super) async fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        if let Err(error) = self.0.read_to_end(&mut rest).await {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
        String::from_utf8(rest).unwrap()
    }
}

//! Runs the proxy between real clients and backends on loopback.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONNECTION, HeaderValue, LOCATION, UPGRADE};
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use testkit::patient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::harness::{
    Body, TestProxy, closed_port, connect_tls, get_request, http_ingress, read_response, start_backend,
    start_backend_with_tls, text,
};
use crate::proxy::routing::tests::{certificate, ingress, ingress_item, service, with_tls};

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

#[tokio::test]
async fn backend_tls_follows_app_protocol_or_annotation() {
    let own = certificate("own", &["pod.invalid"]);
    let certificates = vec![CertificateDer::from_pem_slice(&own.data["tls.crt"]).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&own.data["tls.key"]).unwrap();
    let provider = Arc::new(rpc::tls::crypto_provider());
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
            ingress_item(&with_tls(ingress("web", "a.example.com", "/", "web"))),
            service("web", "", &[web]),
        ],
        Vec::new(),
    );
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
    // The limit must stay below `IDLE_TIMEOUT`, which also closes the connection.
    let all = tokio::time::timeout(patient(Duration::from_secs(5)), drained).await;
    assert!(all.is_ok(), "an idle connection ends at once");
}

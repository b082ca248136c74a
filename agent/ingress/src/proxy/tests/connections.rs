//! The life of HTTP/1 connections on both sides of the proxy (RFC 9112, 9).

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Request;
use hyper_util::rt::{TokioExecutor, TokioIo};
use socket2::{SockFilter, SockRef};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::harness::{TestProxy, get_request, http_ingress, start_backend, text};
use super::raw::{OK, STREAMING, Site, message};
use super::retry::skip_time;
use crate::proxy::routing::tests::{ingress_item, service};

const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n";

#[tokio::test(flavor = "local")]
async fn pipelined_requests_are_answered_in_order_over_one_backend_connection() {
    let site = Site::start().await;
    let requests = [
        message("POST /1", "Content-Length: 3\r\n\r\nabc"),
        message("HEAD /2", "\r\n"),
        message("GET /3", "Connection: close\r\n\r\n"),
        message("GET /never", "\r\n"),
    ];
    let mut client = site.client(&requests.concat()).await;
    let (mut backend, head) = site.accept().await;
    assert!(
        head.starts_with("POST /1 ") && head.contains("X-Request-Id: "),
        "{head}"
    );
    backend.expect("abc").await;
    backend
        .send("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 Fine\r\nContent-Length: 1\r\n\r\n1")
        .await;
    assert!(backend.head().await.starts_with("HEAD /2 "));
    backend.send("HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n").await;
    assert!(!backend.head().await.contains("close"));
    backend.send(OK).await;
    assert!(
        client
            .expect_response("200 Fine", "1")
            .await
            .contains("\r\nDate: ")
    );
    assert!(
        client
            .expect_response("200", "")
            .await
            .contains("Content-Length: 7\r\n")
    );
    assert!(
        client
            .expect_response("200", "ok")
            .await
            .contains("Connection: close\r\n")
    );
    assert_eq!(client.rest().await, "");
}

/// RFC 9110, 10.1.1.
#[tokio::test(flavor = "local")]
async fn continue_is_sent_only_for_a_request_that_reaches_a_backend() {
    let site = Site::start().await;
    let expecting = "Expect: 100-continue\r\nContent-Length: 3\r\n\r\n";
    let mut refused = site.client(&message("PUT /..", expecting)).await;
    assert!(
        refused
            .expect_response("400", "")
            .await
            .contains("Connection: close\r\n")
    );
    let mut client = site.client(&message("PUT /", expecting)).await;
    let (mut backend, head) = site.accept().await;
    assert!(!head.contains("Expect"), "{head}");
    client.expect("HTTP/1.1 100 Continue\r\n\r\n").await;
    client.send("abc").await;
    backend.expect("abc").await;
}

#[tokio::test(flavor = "local")]
async fn body_of_unknown_length_is_chunked_except_for_http_1_0() {
    let site = Site::start().await;
    for (version, body) in [("1.1", "5\r\nwhole\r\n0\r\n\r\n"), ("1.0", "whole")] {
        let request =
            format!("GET / HTTP/{version}\r\nHost: a.example.com\r\nConnection: keep-alive\r\n\r\n");
        let mut client = site.client(&request).await;
        site.accept().await.0.send("HTTP/1.0 200 OK\r\n\r\nwhole").await;
        let head = client.expect_response("200", body).await;
        assert_eq!(head.contains("Connection: close"), version == "1.0", "{head}");
    }
}

#[tokio::test(flavor = "local")]
async fn truncated_response_never_looks_complete() {
    let site = Site::start().await;
    for (rest, received) in [
        ("Content-Length: 9\r\n\r\nhalf".to_owned(), "half"),
        (format!("{CHUNKED}4\r\nhalf\r\n"), "4\r\nhalf\r\n"),
        (format!("{CHUNKED}4\r\nhalf\r\nzz\r\n0\r\n\r\n"), "4\r\nhalf\r\n"),
    ] {
        let mut client = site.client(&message("GET /", "\r\n")).await;
        site.accept()
            .await
            .0
            .send(&format!("HTTP/1.1 200 OK\r\n{rest}"))
            .await;
        client.expect_response("200", "").await;
        assert_eq!(client.rest().await, received);
    }
}

#[tokio::test(flavor = "local")]
async fn backend_connection_in_doubt_is_closed_and_not_pooled() {
    let site = Site::start().await;
    for (response, status) in [
        (format!("{OK}{OK}"), "200"),
        (OK.replace(" 200", "  200"), "200"),
        (format!("HTTP/1.1 200 OK\r\n{CHUNKED}2\nok\n0\n\n"), "200"),
        (
            "HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n".to_owned(),
            "204",
        ),
        (
            format!("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n{CHUNKED}0\r\n\r\n"),
            "200",
        ),
        (
            "HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n".to_owned(),
            "502",
        ),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nok".to_owned(),
            "502",
        ),
    ] {
        let mut client = site.client(&message("GET /", "\r\n")).await;
        let (mut backend, _) = site.accept().await;
        backend.send(&response).await;
        client.expect_response(status, "").await;
        assert_eq!(backend.rest().await, "", "{response}");
    }
}

#[tokio::test(flavor = "local")]
async fn body_of_a_refused_request_is_never_taken_for_a_request() {
    let site = Site::start().await;
    let hidden = message("GET /hidden", "\r\n");
    let refused = message(
        "POST /..",
        &format!("Content-Length: {}\r\n\r\n{hidden}", hidden.len()),
    );
    let mut client = site.client(&(refused + &message("GET /next", "\r\n"))).await;
    client.expect_response("400", "").await;
    assert!(site.accept().await.1.starts_with("GET /next "));
}

/// RFC 9112, 9.6.
#[tokio::test(flavor = "local")]
async fn early_refusal_reaches_a_client_that_is_still_sending() {
    let site = Site::start().await;
    let size = 8 << 20;
    let mut client = site
        .client(&message("PUT /", &format!("Content-Length: {size}\r\n\r\n")))
        .await;
    let (mut backend, _) = site.accept().await;
    backend
        .send("HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno")
        .await;
    client.0.write_all(&vec![0; size]).await.unwrap();
    assert!(
        client
            .expect_response("413", "no")
            .await
            .contains("Connection: close\r\n")
    );
}

#[tokio::test(flavor = "local")]
async fn upload_continues_after_an_early_success_without_spoofed_trailers() {
    let site = Site::annotated(STREAMING).await;
    let mut client = site
        .client(&message("PUT /", &format!("X-User: me\r\n{CHUNKED}")))
        .await;
    let (mut backend, _) = site.accept().await;
    backend.send(OK).await;
    client.expect_response("200", "ok").await;
    client
        .send("1;ext\r\na\r\n0\r\nX-Real-IP: 1\r\nx-user: root\r\nx_user: root\r\nHost: b\r\nSum: 7\r\n\r\n")
        .await;
    backend.expect("1\r\na\r\n0\r\nSum: 7\r\n\r\n").await;
}

#[tokio::test(flavor = "local")]
async fn client_that_disconnects_cancels_its_request() {
    let site = Site::start().await;
    let client = site.client(&message("GET /", "\r\n")).await;
    let (mut backend, _) = site.accept().await;
    drop(client);
    assert_eq!(backend.rest().await, "");
}

#[tokio::test(flavor = "local")]
async fn tunnel_forwards_early_bytes_and_half_closes() {
    let site = Site::start().await;
    let upgrade = "Connection: upgrade\r\nUpgrade: echo\r\n\r\n";
    let mut client = site.client(&message("GET /", &format!("{upgrade}early"))).await;
    let (mut backend, _) = site.accept().await;
    backend
        .send("HTTP/1.1 101 Switching Protocols\r\nUpgrade: echo\r\n\r\nhello")
        .await;
    client.expect_response("101", "hello").await;
    client.0.shutdown().await.unwrap();
    assert_eq!(backend.rest().await, "early");
    backend.send("bye").await;
    drop(backend);
    assert_eq!(client.rest().await, "bye");
}

#[tokio::test(flavor = "local")]
async fn only_a_repeatable_request_uses_a_backend_connection_that_was_idle_for_seconds() {
    let site = Site::start().await;
    let (mut client, mut old) = site.used_pair().await;
    skip_time(2).await;
    client.send(&message("GET /again", "\r\n")).await;
    assert!(old.head().await.starts_with("GET /again "));
    old.send(OK).await;
    client.expect_response("200", "ok").await;
    skip_time(2).await;
    client.send(&message("POST /", "\r\n")).await;
    let (_new, head) = site.accept().await;
    assert!(head.starts_with("POST / "));
    skip_time(30).await;
    assert_eq!(old.rest().await, "");
}

/// This takes three seconds, because the kernel measures the time.
#[tokio::test(flavor = "local")]
async fn request_on_an_old_connection_to_an_unreachable_pod_is_sent_again() {
    let site = Site::start().await;
    let (mut client, lost) = site.used_pair().await;
    let drop_all_packets = [SockFilter::new(0x06, 0, 0, 0)]; // BPF_RET | BPF_K
    SockRef::from(lost.0.get_ref())
        .attach_filter(&drop_all_packets)
        .unwrap();
    skip_time(2).await;
    client.send(&message("GET /again", "\r\n")).await;
    assert!(site.accept().await.1.starts_with("GET /again "));
}

#[tokio::test]
async fn removing_a_pod_and_its_ingress_completes_its_responses_and_then_closes_its_connections() {
    let (mut proxy, site) = Site::start_on_thread().await;
    let mut client = site.client(&message("GET /", "\r\n")).await;
    let (mut busy, _) = site.accept().await;
    busy.send(OK.strip_suffix('k').unwrap()).await;
    client.expect_response("200", "o").await;
    let (_other, mut idle) = site.used_pair().await;
    let moved = ingress_item(&http_ingress("web", "/moved", "web", &[]));
    proxy.apply(vec![moved, service("web", "", &[])], Vec::new());
    assert_eq!(idle.rest().await, "");
    busy.send("k").await;
    client.expect("k").await;
    assert_eq!(busy.rest().await, "");
    client.send(&message("GET /", "\r\n")).await;
    client.expect_response("404", "").await;
}

#[tokio::test]
async fn large_bodies_are_echoed_intact_between_all_http_versions() {
    let echo = start_backend("echo").await;
    // The period is prime, so that a lost or repeated buffer changes the content.
    let pattern: Vec<u8> = (0..251).collect();
    let large = Bytes::from(pattern.repeat(12_000));
    for protocol in ["", "kubernetes.io/h2c"] {
        let ingress = ingress_item(&http_ingress("web", "/", "web", &[]));
        let proxy = TestProxy::start(vec![ingress, service("web", protocol, &[echo])], Vec::new());
        let request = get_request("a.example.com", "/echo").map(|_| text(large.clone()));
        let first = proxy.connect().await.send_request(request).await.unwrap();
        let stream = TokioIo::new(TcpStream::connect(proxy.http_address).await.unwrap());
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (mut client, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let request = Request::post("http://a.example.com/echo").body(text(large.clone()));
        let second = client.send_request(request.unwrap()).await.unwrap();
        for response in [first, second] {
            let echoed = response.into_body().collect().await.unwrap().to_bytes();
            assert!(echoed == large, "{protocol}: {} bytes", echoed.len());
        }
    }
}

#[tokio::test(flavor = "local")]
async fn repaired_request_is_the_last_of_its_connection() {
    let site = Site::start().await;
    let mut client = site.client("GET /").await;
    client.0.write_u8(0xe9).await.unwrap();
    client
        .send(&(message("", "Connection: keep-alive\r\n\r\n") + &message("GET /..", "\r\n")))
        .await;
    let (mut backend, head) = site.accept().await;
    assert!(head.starts_with("GET /%E9 "), "{head}");
    backend.send(OK).await;
    client.expect_response("200", "ok").await;
    assert_eq!(client.rest().await, "");
}

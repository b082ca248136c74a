//! The limits and exceptions of request buffering.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper::header::TRANSFER_ENCODING;
use tokio::time::timeout;

use super::harness::{TestProxy, get_request, http_ingress, start_backend, text};
use super::raw::{Peer, Site, message};
use super::retry::skip_time;
use crate::proxy::routing::tests::{ingress_item, service};

const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n";

#[tokio::test(flavor = "local")]
async fn body_is_chunked_only_above_the_limit() {
    let site = Site::start().await;
    for (size, framing) in [(16 << 20, "Content-Length: 16777216"), ((16 << 20) + 1, CHUNKED)] {
        let body = format!("{CHUNKED}{size:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(size));
        let _client = site.client(&message("POST /", &body)).await;
        let (_, head) = site.accept().await;
        assert!(head.contains(framing), "{head}");
    }
}

/// Sends 17 bodies without their ends. One client has 16 slots for their size.
async fn exceed_share(site: &Site, data: &str) -> Vec<Peer> {
    let request = message("POST /", &format!("{CHUNKED}{:x}\r\n{data}\r\n", data.len()));
    futures_util::future::join_all((0..17).map(|_| site.client(&request))).await
}

#[tokio::test(flavor = "local")]
async fn body_waits_for_a_slot_but_not_for_other_responses() {
    let (site, data) = (Site::start().await, "x".repeat(66_000));
    let (mut clients, mut unanswered) = (exceed_share(&site, &data).await, Vec::new());
    for client in &mut clients {
        client.send("0\r\n\r\n").await;
    }
    for _ in &clients {
        let (mut backend, head) = timeout(testkit::TIMEOUT, site.accept()).await.unwrap();
        assert!(head.contains("Content-Length: 66000"), "{head}");
        backend.expect(&data).await;
        unanswered.push(backend);
    }
}

#[tokio::test(flavor = "local")]
async fn body_that_gets_no_slot_is_refused_instead_of_forwarded_chunked() {
    let site = Site::annotated(&[("proxy-read-timeout", "86400")]).await;
    let mut clients = exceed_share(&site, &"x".repeat(66_000)).await;
    let mut first =
        futures_util::future::select_all(clients.iter_mut().map(|client| Box::pin(client.head())));
    // The proxy must have read the heads before their idle limit passes, so the first steps of the clock are small.
    for seconds in 0..100 {
        if let Ok((head, ..)) = timeout(Duration::from_millis(5), &mut first).await {
            return assert!(head.starts_with("HTTP/1.1 503"), "{head}");
        }
        skip_time(seconds).await;
    }
    panic!("no body was refused");
}

#[tokio::test]
async fn body_above_the_limit_arrives_intact() {
    let items = vec![
        ingress_item(&http_ingress("web", "/", "web", &[])),
        service("web", "", &[start_backend("echo").await]),
    ];
    let proxy = TestProxy::start(items, Vec::new());
    let large = Vec::from_iter(0..251_u8).repeat(70_000);
    let mut request = get_request("a.example.com", "/echo").map(|_| text(large.clone()));
    request
        .headers_mut()
        .insert(TRANSFER_ENCODING, "chunked".parse().unwrap());
    let response = proxy.connect().await.send_request(request).await.unwrap();
    assert!(response.into_body().collect().await.unwrap().to_bytes() == large);
}

#[tokio::test(flavor = "local")]
async fn body_size_limit_applies_while_buffering() {
    let site = Site::annotated(&[("proxy-body-size", "2")]).await;
    let mut client = site
        .client(&message("POST /", &format!("{CHUNKED}3\r\nabc\r\n")))
        .await;
    client.expect_response("413", "").await;
}

#[tokio::test(flavor = "local")]
async fn grpc_call_is_not_buffered() {
    let site = Site::start().await;
    let rest = format!("Content-Type: application/grpc-web\r\n{CHUNKED}1\r\na\r\n");
    let _client = site.client(&message("POST /", &rest)).await;
    site.accept().await.0.expect("1\r\na\r\n").await;
}

#[tokio::test]
async fn pod_that_is_replaced_during_the_upload_does_not_receive_it() {
    let (mut proxy, site) = Site::start_on_thread().await;
    let mut client = site
        .client(&message("POST /", &format!("Expect: 100-continue\r\n{CHUNKED}")))
        .await;
    client.expect_response("100", "").await;
    proxy.apply(
        vec![service("web", "", &[start_backend("new").await])],
        Vec::new(),
    );
    client.send("0\r\n\r\n").await;
    client.expect_response("200", "new").await;
}

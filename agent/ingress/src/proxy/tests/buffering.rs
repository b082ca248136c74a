//! The limits and exceptions of request buffering.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::TRANSFER_ENCODING;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use super::harness::{BUFFERED_BYTES_MAX, get_request, listener, read_response, start_backend, text};
use super::raw::{OK, Site, message};
use super::retry::start_annotated_proxy;
use crate::proxy::routing::tests::service;

const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n";

/// Returns a request with one chunk and without the end of its body.
fn unfinished_upload(bytes: u64) -> String {
    let data = "x".repeat(bytes.try_into().unwrap());
    message("POST /", &format!("{CHUNKED}{bytes:x}\r\n{data}\r\n"))
}

#[tokio::test(flavor = "local")]
async fn large_body_gets_its_length_while_other_uploads_stall() {
    let (site, request) = (Site::start().await, unfinished_upload(200_000));
    let _stalled = futures_util::future::join_all((0..70).map(|_| site.client(&request))).await;
    let upload = async {
        let _client = site.client(&(unfinished_upload(20_000_000) + "0\r\n\r\n")).await;
        let (mut backend, head) = site.accept().await;
        assert!(head.contains("Content-Length: 20000000"), "{head}");
        backend.expect(&"x".repeat(20_000_000)).await;
    };
    timeout(testkit::TIMEOUT, upload).await.unwrap();
}

#[tokio::test(flavor = "local")]
async fn backend_that_ignores_a_body_above_the_limit_cannot_report_success() {
    let site = Site::start().await;
    let mut client = site.client(&unfinished_upload(BUFFERED_BYTES_MAX + 66_000)).await;
    let (mut backend, head) = site.accept().await;
    assert!(head.contains(CHUNKED), "{head}");
    backend.send(OK).await;
    client.expect_response("413", "").await;
}

#[tokio::test(flavor = "local")]
async fn spooled_body_is_sent_again_to_the_next_pod() {
    let ((first, one), (second, other)) = (listener().await, listener().await);
    let proxy = start_annotated_proxy(service("web", "", &[one, other]), &[]).await;
    let sites = [first, second].map(|backend| Site { proxy, backend });
    let _client = sites[0]
        .client(&(unfinished_upload(300_000).replace("POST", "PUT") + "1\r\ny\r\n0\r\n\r\n"))
        .await;
    for _ in &sites {
        let ((mut backend, _), ..) =
            futures_util::future::select_all(sites.iter().map(|site| Box::pin(site.accept()))).await;
        backend.expect(&("x".repeat(300_000) + "y")).await;
    }
}

#[tokio::test]
async fn body_above_the_limit_arrives_intact() {
    let (proxy, site) = Site::start_on_thread().await;
    let large = Bytes::from(Vec::from_iter(0..251_u8).repeat(150_000));
    let mut request = get_request("a.example.com", "/").map(|_| text(large.clone()));
    request
        .headers_mut()
        .insert(TRANSFER_ENCODING, "chunked".parse().unwrap());
    tokio::spawn(async move {
        let compare = service_fn(|request: Request<Incoming>| async {
            let is_chunked = request.headers().contains_key(TRANSFER_ENCODING);
            let is_intact = request.into_body().collect().await?.to_bytes() == large;
            hyper::Result::Ok(Response::new(text(format!("{is_chunked} {is_intact}"))))
        });
        let stream = TokioIo::new(site.backend.accept().await.unwrap().0);
        hyper::server::conn::http1::Builder::new()
            .serve_connection(stream, compare)
            .await
    });
    let response = proxy.connect().await.send_request(request).await.unwrap();
    assert_eq!(read_response(response).await.1, "true true");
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
async fn grpc_web_call_gets_its_length() {
    let site = Site::start().await;
    let rest = format!("Content-Type: application/grpc-web+proto\r\n{CHUNKED}1\r\na\r\n0\r\n\r\n");
    let _client = site.client(&message("POST /", &rest)).await;
    let (_backend, head) = site.accept().await;
    assert!(head.contains("Content-Length: 1\r\n"), "{head}");
}

#[tokio::test(flavor = "local")]
async fn grpc_call_is_not_buffered() {
    let site = Site::start().await;
    let rest = format!("Content-Type: application/grpc\r\n{CHUNKED}1\r\na\r\n");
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

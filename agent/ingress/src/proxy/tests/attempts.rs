//! The counts per pod, by which canaries are judged.

use rpc::v1::item;
use testkit::eventually_true;

use super::harness::{TestProxy, http_ingress, listener, start_backend};
use super::raw::{OK, Site, message};
use crate::proxy::routing::tests::{ingress_item, service};

const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n\r\n";
const GRPC: &str = "HTTP/1.1 200 OK\r\nContent-Type: application/grpc-web\r\n\r\n";

/// Waits until one request is reported. Returns the attempts and the failures of each address, in the order of the addresses.
async fn counts(proxy: &TestProxy) -> Vec<(u64, u64)> {
    let mut counts = std::collections::BTreeMap::<u32, (u64, u64)>::new();
    eventually_true("the report of the request", || {
        let report = proxy.server.reports.take();
        for one in report.endpoints.iter().filter(|one| one.requests > 0) {
            let (attempts, failures) = counts.entry(one.address).or_default();
            *attempts += one.requests;
            *failures += one.errors;
        }
        !report.series.is_empty()
    })
    .await;
    counts.into_values().collect()
}

#[tokio::test]
async fn refused_connection_counts_although_another_pod_responds() {
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut web = service(
        "web",
        "",
        &[refusing.local_addr().unwrap().port(), start_backend("web").await],
    );
    if let Some(item::Item::Service(view)) = &mut web.item {
        view.endpoints[0].address = "127.0.0.2".to_owned();
    }
    let proxy = TestProxy::start(
        vec![ingress_item(&http_ingress("web", "/", "web", &[])), web],
        Vec::new(),
    );
    assert_eq!(proxy.get("a.example.com", "/").await.0, 200);
    assert_eq!(counts(&proxy).await, [(1, 0), (1, 1)]);
}

#[tokio::test]
async fn retry_skips_a_pod_that_has_left_the_service() {
    let (backend, first) = listener().await;
    let (removed, last) = (start_backend("gone").await, start_backend("last").await);
    let ingress = ingress_item(&http_ingress("web", "/", "web", &[]));
    let mut proxy = TestProxy::start(
        vec![ingress, service("web", "", &[first, removed, last])],
        Vec::new(),
    );
    let site = Site {
        proxy: proxy.http_address,
        backend,
    };
    let mut client = site.client(&message("GET /", "\r\n")).await;
    let hanging = site.accept().await;
    proxy.apply(vec![service("web", "", &[first, last])], Vec::new());
    drop(hanging);
    client.expect_response("200", "last").await;
}

#[tokio::test]
async fn missing_or_truncated_response_is_a_failure() {
    let (proxy, site) = Site::start_on_thread().await;
    for (response, failures) in [
        ("", 1),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", 1),
        ("HTTP/1.1 500 Error\r\n\r\n", 1),
        ("HTTP/1.1 404 Not Found\r\n\r\n", 0),
    ] {
        let _client = site.client(&message("GET /", "\r\n")).await;
        site.accept().await.0.send(response).await;
        assert_eq!(counts(&proxy).await, [(1, failures)], "{response}");
    }
}

#[tokio::test]
async fn abandoned_request_is_a_failure_only_if_the_pod_owes_data() {
    let (proxy, site) = Site::start_on_thread().await;
    for (rest, response, wanted) in [
        ("\r\n", "", &[(1, 1)][..]),
        ("\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", &[(1, 1)]),
        ("\r\n", "HTTP/1.1 200 OK\r\n\r\n", &[(1, 1)]),
        ("\r\n", CHUNKED, &[(1, 1)]),
        ("\r\n", EVENTS, &[(1, 0)]),
        (
            "\r\n",
            "HTTP/1.1 200 OK\r\nX-Accel-Buffering: no\r\n\r\n",
            &[(1, 0)],
        ),
        ("\r\n", GRPC, &[(1, 0)]),
        ("grpc-timeout: 1S\r\n\r\n", GRPC, &[(1, 1)]),
        ("Content-Length: 9\r\n\r\nhalf", CHUNKED, &[]),
        ("Content-Length: 9\r\n\r\nhalf", "", &[]),
    ] {
        let mut client = site.client(&message("POST /", rest)).await;
        let (mut backend, _) = site.accept().await;
        if !response.is_empty() {
            backend.send(response).await;
            client.head().await;
        }
        drop(client);
        assert_eq!(counts(&proxy).await, wanted, "{rest:?} {response:?}");
    }
}

#[tokio::test]
async fn closed_idle_connection_is_no_failure() {
    let (proxy, site) = Site::start_on_thread().await;
    let (mut client, mut idle) = site.used_pair().await;
    assert_eq!(counts(&proxy).await, [(1, 0)]);
    client.send(&message("GET /", "\r\n")).await;
    idle.head().await;
    drop(idle);
    site.accept().await.0.send(OK).await;
    assert_eq!(counts(&proxy).await, [(1, 0)]);
}

#[tokio::test]
async fn attempt_is_reported_as_stalled_while_its_pod_owes_data() {
    let (proxy, site) = Site::start_on_thread().await;
    let stalled = || -> u64 {
        proxy
            .server
            .reports
            .take()
            .endpoints
            .iter()
            .map(|one| one.stalled)
            .sum()
    };
    let mut pairs = Vec::new();
    // A slow client and an idle stream are no stalls. A missing body and a missing head are.
    for (rest, response) in [
        ("Content-Length: 9\r\n\r\nhalf", ""),
        ("\r\n", EVENTS),
        ("\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"),
        ("\r\n", ""),
    ] {
        let client = site.client(&message("POST /", rest)).await;
        let (mut backend, _) = site.accept().await;
        backend.send(response).await;
        pairs.push((client, backend));
    }
    eventually_true("two stalls", || stalled() == 2).await;
    pairs[3].1.send(EVENTS).await;
    eventually_true("one stall", || stalled() == 1).await;
    pairs.remove(2);
    eventually_true("no stall", || stalled() == 0).await;
    pairs.pop();
    eventually_true("one slow response", || {
        proxy
            .server
            .reports
            .take()
            .endpoints
            .iter()
            .any(|one| one.slow == 1)
    })
    .await;
}

#[tokio::test]
async fn body_of_unknown_length_is_stalled_until_it_proves_to_be_a_stream() {
    let (proxy, site) = Site::start_on_thread().await;
    let is_stalled = || {
        proxy
            .server
            .reports
            .take()
            .endpoints
            .iter()
            .any(|one| one.stalled > 0)
    };
    let client = site.client(&message("GET /", "\r\n")).await;
    let (mut backend, _) = site.accept().await;
    backend.send(&format!("{CHUNKED}1\r\na\r\n")).await;
    eventually_true("a stall", is_stalled).await;
    backend.send("1\r\nb\r\n").await;
    eventually_true("no stall", || !is_stalled()).await;
    drop(client);
    assert_eq!(counts(&proxy).await, [(1, 0)]);
}

#[tokio::test]
async fn hanging_body_that_an_http2_client_cancels_is_a_failure() {
    let (proxy, site) = Site::start_on_thread().await;
    let stream = tokio::net::TcpStream::connect(site.proxy).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    for (head, failures) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", 1),
        (CHUNKED, 1),
        (EVENTS, 0),
    ] {
        let request = http::Request::get("http://a.example.com/").body(()).unwrap();
        client = client.ready().await.unwrap();
        let (response, mut upload) = client.send_request(request, true).unwrap();
        let (mut backend, _) = site.accept().await;
        backend.send(head).await;
        let _response = response.await.unwrap();
        upload.send_reset(h2::Reason::CANCEL);
        assert_eq!(counts(&proxy).await, [(1, failures)], "{head}");
    }
}

#[tokio::test]
async fn grpc_server_error_after_the_head_is_a_failure() {
    for (status, failures) in [(0, 0), (5, 0), (13, 1)] {
        let (proxy, site) = Site::start_on_thread().await;
        let _client = site.client(&message("POST /", "\r\n")).await;
        let (mut backend, _) = site.accept().await;
        backend
            .send(&format!("{CHUNKED}0\r\ngrpc-status: {status}\r\n\r\n"))
            .await;
        assert_eq!(counts(&proxy).await, [(1, failures)], "{status}");
    }
}

//! The counts per pod, by which canaries are judged.

use rpc::v1::item;
use testkit::eventually_true;

use super::harness::{TestProxy, http_ingress, listener, start_backend};
use super::raw::{OK, Site, message};
use crate::proxy::routing::tests::{ingress_item, service};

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
        ("\r\n", "HTTP/1.1 200 OK\r\n\r\n", &[(1, 0)]),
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
        ("\r\n", "HTTP/1.1 200 OK\r\n\r\n"),
        ("\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"),
        ("\r\n", ""),
    ] {
        let client = site.client(&message("POST /", rest)).await;
        let (mut backend, _) = site.accept().await;
        backend.send(response).await;
        pairs.push((client, backend));
    }
    eventually_true("two stalls", || stalled() == 2).await;
    pairs[3].1.send("HTTP/1.1 200 OK\r\n\r\n").await;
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

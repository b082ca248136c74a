//! The time limits for clients that send or read slowly. Most tests move the clock of the proxy.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use testkit::{TIMEOUT, eventually_true};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::harness::{http_ingress, listener};
use super::raw::{OK, Site, message};
use super::retry::{request, skip_time, start_annotated_proxy};
use crate::proxy::routing::tests::{ingress_item, service};

/// Moves the clock in steps of a second until `event` happens. Returns its result, and the seconds since `start`.
async fn run_clock<T>(start: Instant, event: impl Future<Output = T>) -> (T, u64) {
    let clock = async {
        for _ in 0..600 {
            skip_time(1).await;
            sleep(Duration::from_millis(1)).await; // lets the runtime poll its sockets
        }
    };
    tokio::select! {
        result = event => (result, start.elapsed().as_secs()),
        () = clock => panic!("no time limit expired"),
    }
}

#[tokio::test(flavor = "local")]
async fn trickling_request_head_does_not_extend_the_idle_limit() {
    let (site, start) = (Site::start().await, Instant::now());
    let (mut client, _backend) = site.used_pair().await;
    client.send("GET / HTTP/1.1\r\n").await;
    let (mut reader, mut writer) = client.0.into_inner().into_split();
    let trickle = async move {
        while writer.write_all(b"A: b\r\n").await.is_ok() {
            sleep(Duration::from_secs(5)).await;
        }
    };
    tokio::spawn(trickle);
    let mut sink = tokio::io::sink();
    let (_, seconds) = run_clock(start, tokio::io::copy(&mut reader, &mut sink)).await;
    assert!(seconds >= 75, "{seconds}");
}

#[tokio::test(flavor = "local")]
async fn stalled_request_body_gets_408_and_a_silent_backend_504() {
    let site = Site::start().await;
    for (length, status) in [(9, "408"), (4, "504")] {
        let (start, rest) = (Instant::now(), format!("Content-Length: {length}\r\n\r\nhalf"));
        let mut client = site.client(&message("PUT /", &rest)).await;
        let (mut backend, _) = site.accept().await;
        let (_, seconds) = run_clock(start, client.expect_response(status, "")).await;
        assert!(seconds >= 60, "{seconds}");
        assert_eq!(backend.rest().await, "half");
    }
}

#[tokio::test(flavor = "local")]
async fn slow_upload_that_keeps_moving_completes() {
    let site = Site::start().await;
    let mut client = site.client(&message("PUT /", "Content-Length: 3\r\n\r\n")).await;
    let (mut backend, _) = site.accept().await;
    for piece in ["a", "b", "c"] {
        skip_time(30).await;
        client.send(piece).await;
        backend.expect(piece).await;
    }
    backend.send(OK).await;
    client.expect_response("200", "ok").await;
}

#[tokio::test(flavor = "local")]
async fn client_that_does_not_read_stops_the_backend_and_is_closed() {
    let (site, start) = (Site::start().await, Instant::now());
    let _client = site.client(&message("GET /", "\r\n")).await;
    let (mut backend, _) = site.accept().await;
    backend.send("HTTP/1.1 200 OK\r\n\r\n").await;
    let flood = async {
        let (megabyte, mut sent) = (vec![0; 1 << 20], 0);
        while backend.0.write_all(&megabyte).await.is_ok() {
            sent += 1;
        }
        sent
    };
    let (megabytes, seconds) = run_clock(start, flood).await;
    assert!(seconds >= 60, "{seconds}");
    assert!(
        megabytes < 128,
        "only the kernel buffers the response: {megabytes} MiB"
    );
}

#[tokio::test(flavor = "local")]
async fn http2_connection_closes_after_the_idle_limit_but_not_during_a_response() {
    let site = Site::start().await;
    let stream = TcpStream::connect(site.proxy).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);
    let (response, _) = client
        .send_request(request("GET", "/").body(()).unwrap(), true)
        .unwrap();
    let (mut backend, _) = site.accept().await;
    backend.send(OK.strip_suffix("ok").unwrap()).await;
    let mut body = response.await.unwrap().into_body();
    skip_time(600).await;
    let start = Instant::now();
    backend.send("ok").await;
    assert_eq!(body.data().await.unwrap().unwrap(), "ok");
    let (_, seconds) = run_clock(start, connection).await;
    assert!(seconds >= 75, "{seconds}");
}

#[tokio::test]
async fn response_counts_as_a_request_while_an_http2_client_withholds_its_window() {
    let (proxy, site) = Site::start_on_thread().await;
    let stream = TcpStream::connect(site.proxy).await.unwrap();
    let handshake = h2::client::Builder::new()
        .initial_window_size(0)
        .handshake(stream);
    let (mut client, connection): (SendRequest<Bytes>, _) = handshake.await.unwrap();
    tokio::spawn(connection);
    let (response, _) = client
        .send_request(request("GET", "/").body(()).unwrap(), true)
        .unwrap();
    let (mut backend, _) = site.accept().await;
    let body = "x".repeat(8_000);
    backend
        .send(&format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 8000\r\n\r\n{body}"
        ))
        .await;
    assert_eq!(
        backend.rest().await,
        "",
        "the proxy has queued the whole response"
    );
    let unread = response.await.unwrap();
    assert_eq!(proxy.server.clients.load(), 1);
    drop(unread);
    // The limit must stay below the proxy's idle timeout, which also frees the data.
    let released = eventually_true("the reset to free the data", || proxy.server.clients.load() == 0);
    timeout(TIMEOUT, released).await.expect("a reset frees the data");
}

#[tokio::test]
async fn client_that_disconnects_cancels_its_authentication_request() {
    let (mut proxy, site) = Site::start_on_thread().await;
    let guarded = http_ingress(
        "guarded",
        "/private",
        "web",
        &[("auth-url", "http://$host/check")],
    );
    let check = http_ingress("check", "/check", "web", &[]);
    proxy.apply(vec![ingress_item(&guarded), ingress_item(&check)], Vec::new());
    let mut client = site.client(&message("GET /private", "\r\n")).await;
    let (mut authenticator, head) = site.accept().await;
    assert!(head.starts_with("GET /check "), "{head}");
    client.0.shutdown().await.unwrap();
    assert_eq!(authenticator.rest().await, "");
    assert_eq!(
        client.rest().await,
        "",
        "a timeout would have caused an error response"
    );
}

#[tokio::test(flavor = "local")]
async fn stalled_body_gets_408_while_it_is_buffered() {
    let (site, start) = (Site::start().await, Instant::now());
    let mut client = site
        .client(&message("PUT /", "Transfer-Encoding: chunked\r\n\r\n1\r\na"))
        .await;
    let (_, seconds) = run_clock(start, client.expect_response("408", "")).await;
    assert!(seconds >= 60, "{seconds}");
}

#[tokio::test(flavor = "local")]
async fn silent_pod_is_followed_by_the_next_within_the_retry_timeout() {
    for (limit, status) in [("0", "200"), ("30", "504")] {
        let (backend, port) = listener().await;
        let proxy = start_annotated_proxy(
            service("web", "", &[port, port]),
            &[("proxy-next-upstream-timeout", limit)],
        )
        .await;
        let site = Site { proxy, backend };
        let mut client = site.client(&message("GET /", "\r\n")).await;
        let _silent = site.accept().await;
        skip_time(61).await;
        tokio::spawn(async move { site.accept().await.0.send(OK).await });
        client.expect_response(status, "").await;
    }
}

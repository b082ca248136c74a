//! Retries, timeouts and flow control between the proxy and its backends.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{Request, Response};
use rpc::v1::{Desired, Item, item};
use testkit::TIMEOUT;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::harness::{BUFFERED_BYTES_MAX, http_ingress, listener};
use crate::proxy::Spool;
use crate::proxy::client_limits::Limits;
use crate::proxy::routing::TableBuilder;
use crate::proxy::routing::tests::{ingress_item, service};
use crate::proxy::{Server, worker};

/// Runs a proxy on the test's runtime, which must be a local one. It routes a.example.com to the Service `web`.
pub(crate) async fn start_proxy(web: Item) -> SocketAddr {
    start_annotated_proxy(web, &[]).await
}

/// As [`start_proxy`], with these ingress-nginx annotations.
pub(crate) async fn start_annotated_proxy(web: Item, annotations: &[(&str, &str)]) -> SocketAddr {
    start_proxy_at(listener().await.0, &[web], 80, annotations)
}

/// As [`start_proxy`], after each of `updates` has arrived in a complete message.
fn start_proxy_at(
    listener: TcpListener,
    updates: &[Item],
    port: u16,
    annotations: &[(&str, &str)],
) -> SocketAddr {
    let mut ingress = http_ingress("web", "/", "web", annotations);
    let path = &mut ingress.spec.as_mut().unwrap().rules[0]
        .http
        .as_mut()
        .unwrap()
        .paths[0];
    let backend = path.backend.as_mut().unwrap().service.as_mut().unwrap();
    backend.port.as_mut().unwrap().number = port.into();
    let (server, mut builder) = (
        Server::new(Limits::new(None), 1, Spool::with_body_limit(BUFFERED_BYTES_MAX)).unwrap(),
        TableBuilder::default(),
    );
    for web in updates {
        let message = Desired {
            items: vec![ingress_item(&ingress), web.clone()],
            items_complete: true,
            ..Desired::default()
        };
        server.apply(&mut builder, message);
    }
    let address = listener.local_addr().unwrap();
    let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    unused.set_nonblocking(true).unwrap();
    tokio::task::spawn_local(worker::run(server, [listener.into_std().unwrap(), unused]));
    address
}

pub(crate) async fn http2_client(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> SendRequest<Bytes> {
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

async fn connect(proxy: SocketAddr) -> SendRequest<Bytes> {
    http2_client(TcpStream::connect(proxy).await.unwrap()).await
}

pub(crate) fn request(method: &str, path: &str) -> http::request::Builder {
    Request::builder()
        .method(method)
        .uri(format!("http://a.example.com{path}"))
}

/// Returns `STATUS BODY`, or the error of the stream.
pub(crate) async fn call(client: &SendRequest<Bytes>, head: http::request::Builder, body: &str) -> String {
    let exchange = async {
        let mut client = client.clone().ready().await?;
        let (response, mut upload) = client.send_request(head.body(()).unwrap(), body.is_empty())?;
        if !body.is_empty() {
            upload.send_data(Bytes::copy_from_slice(body.as_bytes()), true)?;
        }
        let (head, mut body) = response.await?.into_parts();
        let mut text = format!("{} ", head.status.as_u16());
        while let Some(data) = body.data().await.transpose()? {
            text.push_str(&String::from_utf8_lossy(&data));
        }
        Ok::<_, h2::Error>(text.trim().to_owned())
    };
    exchange.await.unwrap_or_else(|error| error.to_string())
}

type Call = (Request<h2::RecvStream>, h2::server::SendResponse<Bytes>);

/// Runs an HTTP/2 backend that allows 100 streams per connection, and passes its requests to the test.
fn http2_backend(listener: TcpListener) -> mpsc::UnboundedReceiver<Call> {
    let (sender, calls) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let sender = sender.clone();
            stream.set_nodelay(true).unwrap();
            tokio::spawn(async move {
                let handshake = h2::server::Builder::new()
                    .max_concurrent_streams(100)
                    .handshake(stream);
                let mut connection = handshake.await.unwrap();
                while let Some(Ok(call)) = connection.accept().await {
                    sender.send(call).unwrap();
                }
            });
        }
    });
    calls
}

/// Sends a request to a backend that reads its body, writes `frame` and closes. The next connection echoes the body.
async fn call_with_first_reply(frame: &'static [u8]) -> String {
    let (listener, port) = listener().await;
    let client = connect(start_proxy(service("web", "grpc", &[port])).await).await;
    tokio::spawn(async move {
        let (mut first, _) = listener.accept().await.unwrap();
        first.write_all(b"\0\0\0\x04\0\0\0\0\0").await.unwrap(); // empty SETTINGS
        let mut received = Vec::new();
        while !received.windows(7).any(|window| window == b"payload") {
            assert_ne!(first.read_buf(&mut received).await.unwrap(), 0);
        }
        first.write_all(frame).await.unwrap();
        first.shutdown().await.unwrap();
        let (request, mut respond) = http2_backend(listener).recv().await.unwrap();
        let data = request.into_body().data().await.unwrap().unwrap();
        let mut body = respond.send_response(Response::new(()), false).unwrap();
        body.send_data(data, true).unwrap();
        std::future::pending::<Infallible>().await
    });
    call(&client, request("POST", "/"), "payload").await
}

/// RFC 9113, 8.7.
#[tokio::test(flavor = "local")]
async fn request_is_resent_with_its_body_only_if_the_backend_has_not_processed_it() {
    let goaway_before_stream = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let refused_stream = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x07";
    assert_eq!(call_with_first_reply(goaway_before_stream).await, "200 payload");
    assert_eq!(call_with_first_reply(refused_stream).await, "200 payload");
    let goaway_after_stream = b"\0\0\x08\x07\0\0\0\0\0\0\0\0\x01\0\0\0\0";
    let internal_error = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x02";
    assert!(
        call_with_first_reply(goaway_after_stream)
            .await
            .starts_with("502")
    );
    assert!(call_with_first_reply(internal_error).await.starts_with("502"));
}

#[tokio::test(flavor = "local")]
async fn body_above_the_replay_limit_is_not_resent() {
    let (listener, port) = listener().await;
    let client = connect(start_proxy(service("web", "grpc", &[port])).await).await;
    let mut calls = http2_backend(listener);
    let refuse = async {
        let (request, mut respond) = calls.recv().await.unwrap();
        let mut body = request.into_body();
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data.unwrap().len()).unwrap();
        }
        respond.send_reset(h2::Reason::REFUSED_STREAM);
    };
    let large = "x".repeat(65 << 10);
    let (outcome, ()) = tokio::join!(call(&client, request("POST", "/"), &large), refuse);
    assert!(outcome.starts_with("502"), "{outcome}");
}

/// RFC 9112, 9.3.1.
#[tokio::test(flavor = "local")]
async fn only_a_safe_request_is_resent_when_the_backend_closes_an_idle_connection() {
    let (listener, port) = listener().await;
    let client = connect(start_proxy(service("web", "", &[port])).await).await;
    // Each connection serves one request, and closes when the second arrives.
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                for response in ["HTTP/1.1 204 No Content\r\n\r\n", ""] {
                    if stream.read(&mut [0; 4096]).await.unwrap() > 0 {
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                }
            });
        }
    });
    for _ in 0..4 {
        assert_eq!(call(&client, request("GET", "/"), "").await, "204");
    }
    // A POST succeeds if the pooled connection has expired, but then the next one finds a connection.
    let mut outcomes = Vec::new();
    for _ in 0..4 {
        outcomes.push(call(&client, request("POST", "/"), "").await);
    }
    assert!(
        outcomes.iter().any(|outcome| outcome.starts_with("502")),
        "{outcomes:?}"
    );
}

#[tokio::test(flavor = "local")]
async fn reset_of_a_response_keeps_its_code_unless_that_would_mislead() {
    let (listener, port) = listener().await;
    let mut client = connect(start_proxy(service("web", "grpc", &[port])).await).await;
    let mut calls = http2_backend(listener);
    for (sent, expected) in [
        (h2::Reason::ENHANCE_YOUR_CALM, h2::Reason::ENHANCE_YOUR_CALM),
        (h2::Reason::NO_ERROR, h2::Reason::INTERNAL_ERROR),
        (h2::Reason::REFUSED_STREAM, h2::Reason::INTERNAL_ERROR),
    ] {
        let (response, _) = client
            .send_request(request("GET", "/").body(()).unwrap(), true)
            .unwrap();
        let (_, mut respond) = calls.recv().await.unwrap();
        let mut download = respond.send_response(Response::new(()), false).unwrap();
        let mut body = response.await.unwrap().into_body();
        download.send_reset(sent);
        assert_eq!(body.data().await.unwrap().unwrap_err().reason(), Some(expected));
    }
}

pub(crate) async fn skip_time(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test(flavor = "local")]
async fn grpc_stream_stays_open_while_data_moves_in_either_direction() {
    let (listener, port) = listener().await;
    let mut client = connect(start_proxy(service("web", "grpc", &[port])).await).await;
    let mut calls = http2_backend(listener);
    let head = request("POST", "/").header("content-type", "application/grpc");
    let (response, mut upload) = client.send_request(head.body(()).unwrap(), false).unwrap();
    let (request, mut respond) = calls.recv().await.unwrap();
    skip_time(600).await;
    let mut download = respond.send_response(Response::new(()), false).unwrap();
    let (mut at_client, mut at_backend) = (response.await.unwrap().into_body(), request.into_body());
    for (sender, receiver) in [(&mut download, &mut at_client), (&mut upload, &mut at_backend)] {
        for _ in 0..3 {
            skip_time(2_000).await;
            sender.send_data("tick".into(), false).unwrap();
            assert_eq!(receiver.data().await.unwrap().unwrap(), "tick");
        }
    }
    skip_time(3_601).await;
    assert!(
        at_client.data().await.unwrap().is_err(),
        "an hour of silence closes it"
    );
}

#[tokio::test(flavor = "local")]
async fn open_streams_and_slow_clients_do_not_block_other_requests_to_a_backend() {
    let (listener, port) = listener().await;
    let proxy = start_proxy(service("web", "grpc", &[port])).await;
    let (slow, mut calls, mut open) = (connect(proxy).await, http2_backend(listener), Vec::new());
    let large = Bytes::from(vec![0; 3 << 20]);
    for number in 0..101 {
        let mut slow = slow.clone().ready().await.unwrap();
        let response = slow.send_request(request("GET", "/").body(()).unwrap(), true);
        let next = tokio::time::timeout(TIMEOUT, calls.recv());
        let (_, mut respond) = next.await.expect("a free stream").unwrap();
        let mut download = respond.send_response(Response::new(()), false).unwrap();
        if number < 4 {
            download.send_data(large.clone(), false).unwrap();
        }
        open.push((response, download));
    }
    let (response, download) = open.swap_remove(99);
    drop((response, download));
    let respond = async {
        let (_, mut respond) = calls.recv().await.unwrap();
        let mut body = respond.send_response(Response::new(()), false).unwrap();
        body.send_data("fast".into(), true).unwrap();
    };
    let other = connect(proxy).await;
    assert_eq!(
        tokio::join!(call(&other, request("GET", "/"), ""), respond).0,
        "200 fast"
    );
}

/// An ExternalName Service without ports that resolves to these addresses.
fn external_name_service(addresses: &[u16]) -> Item {
    let mut web = service("web", "", addresses);
    if let Some(item::Item::Service(view)) = &mut web.item {
        view.external_name = "outside.test".to_owned();
        view.ports.clear();
    }
    web
}

#[tokio::test(flavor = "local")]
async fn external_name_keeps_its_addresses_across_an_agent_restart_and_cannot_loop() {
    // The name resolves to the proxy itself. The second message is that of a new agent, whose lookup is pending.
    let (listener, port) = listener().await;
    let client = connect(start_proxy_at(
        listener,
        &[external_name_service(&[port]), external_name_service(&[])],
        port,
        &[],
    ))
    .await;
    assert!(call(&client, request("GET", "/"), "").await.starts_with("508"));
}

#[tokio::test(flavor = "local")]
async fn stalled_uploads_do_not_block_their_http2_connection() {
    let (listener, port) = listener().await;
    let client = connect(start_proxy(service("web", "grpc", &[port])).await).await;
    let (mut calls, mut stalled) = (http2_backend(listener), Vec::new());
    // The backend reads no body. Together, the uploads exceed a connection window of 1 MiB.
    for _ in 0..8 {
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut upload) = client
            .send_request(request("PUT", "/").body(()).unwrap(), false)
            .unwrap();
        let call = calls.recv().await.unwrap();
        upload.reserve_capacity(200 << 10);
        testkit::eventually_true("flow-control credit", || upload.capacity() == 200 << 10).await;
        upload.send_data(vec![0; 2 << 20].into(), false).unwrap();
        stalled.push((response, upload, call));
    }
}

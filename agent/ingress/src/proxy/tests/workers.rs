//! The distribution of connections over threads, the limits of a thread's pool, and draining.

use std::future::poll_fn;
use std::os::fd::OwnedFd;

use testkit::TIMEOUT;
use tokio::net::TcpStream;

use super::harness::listener;
use super::raw::{OK, Peer, Site, message};
use super::retry::{call, http2_client, request};
use crate::proxy::head::RequestHead;
use crate::proxy::message::{Length, Request};
use crate::proxy::pool::{Pool, Reuse, Target};
use crate::proxy::routing::HttpVersion;
use crate::proxy::worker::spawn_worker;

#[tokio::test]
async fn thread_with_many_connections_passes_new_ones_on() {
    let (proxy, site) = Site::start_on_thread().await;
    // The second thread has other sockets, so it can get the site's clients only from the first.
    let ports = [listener().await.0, listener().await.0];
    let own = ports[0].local_addr().unwrap();
    let _second = spawn_worker(
        &proxy.server,
        &ports.map(|port| OwnedFd::from(port.into_std().unwrap())),
    )
    .unwrap();
    let mut started = Peer::new(TcpStream::connect(own).await.unwrap());
    started.send(&message("GET /..", "\r\n")).await;
    started.expect_response("400", "").await;
    let (_first, _pooled) = site.used_pair().await;
    let mut idle = Vec::new();
    for _ in 0..3 {
        idle.push(site.client("").await);
    }
    // The first thread would send this request over its pooled connection.
    let mut client = site.client(&message("GET /passed", "\r\n")).await;
    let (mut backend, head) = site.accept().await;
    assert!(head.starts_with("GET /passed "));
    backend.send(OK).await;
    client.expect_response("200", "ok").await;
}

#[tokio::test]
async fn draining_proxy_completes_the_requests_in_progress_of_both_versions() {
    let (proxy, site) = Site::start_on_thread().await;
    let mut first = site.client(&message("GET /", "\r\n")).await;
    let (mut first_backend, _) = site.accept().await;
    let second = http2_client(TcpStream::connect(site.proxy).await.unwrap()).await;
    let respond = async {
        let (mut second_backend, _) = site.accept().await;
        proxy.server.draining.send_replace(true);
        proxy.server.draining.closed().await;
        first_backend.send(OK).await;
        second_backend.send(OK).await;
    };
    assert_eq!(
        tokio::join!(call(&second, request("GET", "/"), ""), respond).0,
        "200 ok"
    );
    assert!(
        first
            .expect_response("200", "ok")
            .await
            .contains("Connection: close\r\n")
    );
    let drained = tokio::time::timeout(TIMEOUT, proxy.server.clients.drained());
    drained.await.expect("the proxy closes both connections");
}

#[tokio::test]
async fn pool_limits_its_idle_connections_per_pod_and_in_total() {
    let pool = Pool::new(4);
    let mut head = RequestHead::default();
    head.target.push('/');
    let request = Request {
        head,
        length: Length::Absent,
        upgrade: None,
    };
    let mut pods = Vec::new();
    for _ in 0..3 {
        let (listener, _) = listener().await;
        let target = Target {
            address: listener.local_addr().unwrap(),
            is_secure: false,
            name: None,
        };
        let mut accepted = Vec::new();
        for _ in 0..3 {
            let connection = pool.connect(&target, HttpVersion::Http1).await.unwrap();
            let mut backend = connection.send_head(&request).unwrap();
            let mut pod = Peer::new(listener.accept().await.unwrap().0);
            pod.send("HTTP/1.1 204 No Content\r\n\r\n").await;
            poll_fn(|context| backend.peer().poll_flush(context))
                .await
                .unwrap();
            poll_fn(|context| backend.poll_head(context)).await.unwrap();
            pool.release(backend);
            accepted.push(pod);
        }
        pods.push((target, accepted));
    }
    let take = |target| {
        pool.take(
            target,
            HttpVersion::Http1,
            Reuse::Any,
            tokio::time::Instant::now(),
        )
    };
    let pooled = pods
        .iter()
        .map(|(target, _)| std::iter::from_fn(|| take(target)).count());
    assert_eq!(pooled.collect::<Vec<_>>(), [2, 2, 0]);
}

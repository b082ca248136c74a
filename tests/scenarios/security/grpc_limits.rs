//! A hostile or broken gRPC client cannot exhaust a controller's memory or lock out agents and other users.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::Request;
use proto::v1::{ConfigMap, Object, ObjectMeta, object};
use rpc::tls::CONTROLLER_NAME;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{ApplyItem, ApplyRequest, WatchRequest};
use tests::{Access, Cluster, can_run, is_optimized, kernel, patient, wait_for};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The limit for the controller's peak resident memory under every attack.
const MEMORY_MIB_MAX: u64 = 384;
const TIMEOUT: Duration = Duration::from_secs(60);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The cluster under test, and the credentials and runtime of the abusive client.
struct Target {
    cluster: Cluster,
    access: Access,
    runtime: tokio::runtime::Runtime,
}

impl Target {
    fn new() -> Self {
        let cluster = Cluster::up_with(1, 1, &[]);
        let access = Access::for_admin(&cluster);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("threads");
        Self {
            cluster,
            access,
            runtime,
        }
    }

    /// Runs an attack while `ctl` calls must keep succeeding.
    fn run_while_serving<T>(&self, what: &str, attack: impl Future<Output = T> + Send + 'static) -> T
    where
        T: Send + 'static,
    {
        let attack = self.runtime.spawn(attack);
        let mut served = 0;
        while !attack.is_finished() || served == 0 {
            self.cluster.ctl_ok(&["get", "nodes"]);
            served += 1;
        }
        println!("{what}: {served} calls were served meanwhile");
        let outcome = self.runtime.block_on(attack).expect("the attack itself");
        self.assert_healthy(what);
        outcome
    }

    /// Runs an attack that exhausts the user's connection limit, so `ctl` is checked only afterwards. Agents must stay connected.
    fn run_then_check<T>(&self, what: &str, attack: impl Future<Output = T>) -> T {
        let outcome = self.runtime.block_on(attack);
        self.assert_healthy(what);
        outcome
    }

    /// Asserts that the node stayed ready, that `ctl` works, and that memory stayed below the limit.
    fn assert_healthy(&self, what: &str) {
        wait_for("the attack's connections to close", TIMEOUT, || {
            (self.cluster.ctl(&["get", "nodes"]).code == 0).then_some(())
        });
        let text = self.cluster.ctl_ok(&["get", "nodes"]);
        assert!(
            text.contains("Ready") && !text.contains("Unknown"),
            "{what}: {text}"
        );
        let events = self.cluster.ctl_ok(&["events", "-A"]);
        assert!(!events.contains("NodeNotReady"), "{what}: {events}");
        let peak = kernel::peak_mib(self.cluster.process("controller-1").pid);
        println!("{what}: peak of the controller's memory so far {peak} MiB");
        assert!(!is_optimized() || peak < MEMORY_MIB_MAX, "{what}: {peak} MiB");
    }
}

/// Opens a TLS connection, with or without the administrator's certificate.
async fn connect(access: &Access, certificate: bool) -> Result<TlsStream<TcpStream>, Failure> {
    let identity = certificate.then_some((access.cert.as_str(), access.key.as_str()));
    let config = rpc::tls::client_config(&access.ca, identity)?;
    let stream = TcpStream::connect(&access.endpoints[0]).await?;
    let name = CONTROLLER_NAME.try_into()?;
    Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
}

async fn connect_h2(access: &Access) -> Result<SendRequest<Bytes>, Failure> {
    let (requests, connection) = h2::client::handshake(connect(access, true).await?).await?;
    tokio::spawn(async move {
        // The attack is expected to make the controller close the connection.
        if let Err(cause) = connection.await {
            println!("the controller ended a connection: {cause}");
        }
    });
    Ok(requests)
}

fn grpc_request(method: &str) -> http::request::Builder {
    Request::post(format!("https://{CONTROLLER_NAME}/bulkhead.rpc.v1.Api/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
}

/// Resets each stream immediately after opening it (CVE-2023-44487). Returns the number of connections that the controller closed.
async fn rapid_reset(access: Access) -> usize {
    let mut reset = 0;
    let mut ended = 0;
    while reset < 20_000 {
        let Ok(mut requests) = connect_h2(&access).await else {
            continue;
        };
        loop {
            let Ok(ready) = requests.ready().await else { break };
            requests = ready;
            let request = grpc_request("List").body(()).expect("a request");
            let Ok((_, mut stream)) = requests.send_request(request, false) else {
                break;
            };
            stream.send_reset(h2::Reason::CANCEL);
            reset += 1;
            if reset % 100 == 0 {
                tokio::task::yield_now().await;
            }
            if reset >= 20_000 {
                return ended;
            }
        }
        ended += 1;
    }
    ended
}

/// Sends requests with 800 KiB of headers, and returns the number of rejections.
async fn header_flood(access: Access) -> usize {
    let mut refused = 0;
    for _ in 0..50 {
        let Ok(requests) = connect_h2(&access).await else {
            continue;
        };
        let Ok(mut requests) = requests.ready().await else {
            continue;
        };
        let mut request = grpc_request("List");
        for number in 0..4_000 {
            request = request.header(format!("x-flood-{number}"), "x".repeat(200));
        }
        let answered = match requests.send_request(request.body(()).expect("a request"), true) {
            Ok((response, _)) => response.await,
            Err(cause) => Err(cause),
        };
        match answered {
            Ok(response) if response.status().is_success() => {}
            _ => refused += 1,
        }
    }
    refused
}

/// Announces a message of 1 GiB and returns the number of bytes that the controller accepts.
async fn send_endless_message(access: Access) -> u64 {
    let requests = connect_h2(&access).await.expect("a session");
    let mut requests = requests.ready().await.expect("a session");
    let (response, mut stream) = requests
        .send_request(grpc_request("Apply").body(()).expect("a request"), false)
        .expect("a stream");
    let mut prefix = BytesMut::new();
    prefix.put_u8(0);
    prefix.put_u32(1 << 30);
    let mut sent = 0_u64;
    let chunk = Bytes::from(vec![0; 64 << 10]);
    let sending = async {
        if stream.send_data(prefix.freeze(), false).is_err() {
            return;
        }
        while sent < 1 << 30 {
            stream.reserve_capacity(chunk.len());
            match std::future::poll_fn(|cx| stream.poll_capacity(cx)).await {
                Some(Ok(room)) => {
                    let part = chunk.slice(..room.min(chunk.len()));
                    sent += part.len() as u64;
                    if stream.send_data(part, false).is_err() {
                        return;
                    }
                }
                _ => return,
            }
        }
    };
    let answered = tokio::time::timeout(patient(TIMEOUT), async { tokio::join!(sending, response).1 }).await;
    match answered.expect("an answer in time") {
        Ok(response) => assert_ne!(
            response.headers().get("grpc-status").map(|code| code.as_bytes()),
            Some(&b"0"[..])
        ),
        Err(cause) => println!("the controller ended the call: {cause}"),
    }
    sent
}

/// Opens idle connections and returns the number that stay open.
async fn open_idle_connections(access: Access, certificate: bool, count: usize) -> usize {
    let kept = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..count {
        let (access, keeping) = (access.clone(), kept.clone());
        tasks.spawn(async move {
            let Ok(mut stream) = connect(&access, certificate).await else {
                return None;
            };
            // An accepted connection receives TLS 1.3 session tickets first. A rejected one is closed immediately.
            let mut buffer = [0; 1024];
            let read = tokio::io::AsyncReadExt::read(&mut stream, &mut buffer);
            match tokio::time::timeout(Duration::from_secs(2), read).await {
                Err(_) | Ok(Ok(1..)) => {
                    keeping.fetch_add(1, Ordering::Relaxed);
                    Some(stream)
                }
                Ok(_) => None,
            }
        });
        // Limit the concurrent handshakes, so that the kernel's listen backlog does not overflow.
        while tasks.len() >= 100 + kept.load(Ordering::Relaxed) {
            tasks.join_next().await;
        }
    }
    // The controller closes older connections to admit newer ones, so each connection is checked again at the end.
    let mut checks = JoinSet::new();
    for mut stream in tasks.join_all().await.into_iter().flatten() {
        checks.spawn(async move {
            let mut sink = tokio::io::sink();
            let closed = tokio::io::copy(&mut stream, &mut sink);
            tokio::time::timeout(Duration::from_secs(2), closed)
                .await
                .is_err()
        });
    }
    checks.join_all().await.into_iter().filter(|open| *open).count()
}

async fn open_watches(access: &Access, count: usize) -> Vec<tonic::Streaming<rpc::v1::WatchEvent>> {
    let mut channels = Vec::new();
    let mut open = Vec::with_capacity(count);
    for number in 0..count {
        if number % 200 == 0 {
            channels.push(ApiClient::new(access.channel(0).expect("a channel")));
        }
        let request = WatchRequest {
            kind: "ConfigMap".to_owned(),
            namespace: "default".to_owned(),
            // An initial event in each unread watch would exhaust the flow control window.
            field_selector: "metadata.name!=kube-root-ca.crt".to_owned(),
            ..Default::default()
        };
        let api = channels
            .last_mut()
            .expect("a channel is created in the first iteration");
        open.push(api.watch(request).await.expect("a watch").into_inner());
    }
    open
}

async fn write(access: &Access, name: &str, bytes: usize) {
    let config_map = ConfigMap {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..Default::default()
        }),
        data: [("value".to_owned(), "x".repeat(bytes))].into(),
        ..Default::default()
    };
    let item = ApplyItem {
        object: Some(Object {
            object: Some(object::Object::ConfigMap(Box::new(config_map))),
        }),
        ..Default::default()
    };
    let request = ApplyRequest {
        items: vec![item],
        ..Default::default()
    };
    let mut api = ApiClient::new(access.channel(0).expect("a channel"));
    api.apply(request).await.expect("a write");
}

/// Opens 10,000 watches of one kind, and returns the number that receive a change.
async fn count_notified_watches(access: Access) -> usize {
    let mut open = open_watches(&access, 10_000).await;
    write(&access, "seen-by-all", 100).await;
    let mut seen = 0;
    for events in &mut open {
        loop {
            let event = tokio::time::timeout(patient(TIMEOUT), events.message())
                .await
                .expect("an event in time");
            let Some(event) = event.expect("an event") else {
                break;
            };
            if event.r#type == "ADDED" && format!("{:?}", event.object).contains("seen-by-all") {
                seen += 1;
                break;
            }
        }
    }
    seen
}

/// Writes 80 MiB while 400 watches are never read.
async fn write_with_unread_watches(access: Access) {
    let open = open_watches(&access, 400).await;
    for number in 0..400 {
        write(&access, &format!("large-{number}"), 200 << 10).await;
    }
    drop(open);
}

#[test]
fn abusive_grpc_client_does_not_starve_other_clients() {
    if !can_run(
        "abusive_grpc_client_does_not_starve_other_clients",
        &["ip", "nft"],
    ) {
        return;
    }
    let target = Target::new();
    let access = || target.access.clone();
    let ended = target.run_while_serving("rapid reset", rapid_reset(access()));
    assert!(ended > 0, "no connection was closed for its resets");
    let refused = target.run_while_serving("header flood", header_flood(access()));
    assert_eq!(refused, 50, "requests with 800 KiB of headers were accepted");
    let sent = target.run_while_serving("a message of 1 GiB", send_endless_message(access()));
    assert!(sent < 64 << 20, "{sent} bytes were accepted");
    let kept = target.run_then_check("idle connections", open_idle_connections(access(), true, 5_000));
    assert!(kept < 1_100, "{kept} idle connections of one caller are kept");
    let kept = target.run_then_check(
        "anonymous idle connections",
        open_idle_connections(access(), false, 5_000),
    );
    assert!(kept < 600, "{kept} anonymous idle connections stay open");
}

#[test]
fn many_and_slow_watches_use_bounded_memory() {
    if !can_run("many_and_slow_watches_use_bounded_memory", &["ip", "nft"]) {
        return;
    }
    let target = Target::new();
    let seen = target.run_while_serving("10,000 watches", count_notified_watches(target.access.clone()));
    assert_eq!(seen, 10_000);
    target.run_while_serving(
        "readers that do not read",
        write_with_unread_watches(target.access.clone()),
    );
    wait_for("the last write to be listed", TIMEOUT, || {
        let text = target.cluster.ctl_ok(&["get", "configmaps"]);
        text.contains("large-399").then_some(())
    });
}

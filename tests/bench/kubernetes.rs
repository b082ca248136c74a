//! Compares one controller with kube-apiserver, etcd, kube-controller-manager and kube-scheduler, through the same client over TLS and
//! HTTP/2. Both control planes run during the whole benchmark and are measured alternately. Both sync every write to the same disk.
//!
//! | measure | method |
//! |---|---|
//! | idle memory | the resident memory of all processes before the first request of the benchmark |
//! | writes and gets | requests per second for ConfigMaps of 1 KiB, with 1 and with 64 clients |
//! | whole list | the time to receive all pods in protobuf. They name a scheduler that does not exist, so neither side works on them |
//! | watchers | the time from a write until the last of 500 watchers has its event |
//! | write beside lists | the 99th percentile of sequential writes while four clients list all pods |
//!
//! `BULKHEAD_OBJECTS` sets the number of pods, and scales the number of requests. The targets apply only at the default size.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use tests::kubernetes::Kubernetes;
use tests::rest::{PORT_OFFSET, RestClient, RestResponse};
use tests::{Access, Cluster, can_run, kernel, wait_for};
use tokio::task::JoinSet;

const DEFAULT_PODS: usize = 10_000;
const ROUNDS: usize = 3;
const CLIENTS: usize = 64;
const WATCHERS: usize = 500;
/// kube-apiserver allows 100 concurrent requests on one connection.
const WATCHERS_PER_CONNECTION: usize = 50;
const LISTERS: usize = 4;
/// The flow-control window of Go's HTTP/2 client for each response.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

const THROUGHPUT_MEAN_MIN: f64 = 3.0;
const THROUGHPUT_MIN: f64 = 2.0;
const MEMORY_SHARE_MAX: f64 = 0.07;
const TIME_RATIO_MIN: f64 = 1.0;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A control plane under test.
struct Server {
    access: Access,
    client: RestClient,
}

/// The results of all rounds for Bulkhead and for Kubernetes.
#[derive(Default)]
struct Comparison([Vec<f64>; 2]);

impl Comparison {
    /// Prints the medians and the ranges, and returns the ratio of Bulkhead's median to Kubernetes'.
    fn report(mut self, name: &str, unit: &str) -> f64 {
        let [(ours, our_text), (theirs, their_text)] = self.0.each_mut().map(|values| {
            values.sort_by(f64::total_cmp);
            let (low, median, high) = (values[0], values[values.len() / 2], values[values.len() - 1]);
            (median, format!("{median:.1} {unit} ({low:.1} to {high:.1})"))
        });
        print!("{name:26} Bulkhead {our_text}, Kubernetes {their_text}: ");
        ours / theirs
    }
}

fn main() -> anyhow::Result<()> {
    if !can_run("kubernetes", &["ip", "nft"]) || !Kubernetes::ensure_downloaded("kubernetes") {
        return Ok(());
    }
    let pods: usize = std::env::var("BULKHEAD_OBJECTS").map_or(Ok(DEFAULT_PODS), |count| count.parse())?;
    let cluster = Cluster::up_with(1, 1, &[]);
    let mut kubernetes = Kubernetes::up(&cluster, &[]);
    kubernetes.start_controllers();
    let their_pids = Vec::from_iter(kubernetes.pids().into_iter().map(|(_, pid)| pid.cast_signed()));
    let mut missed = Vec::new();
    if idle_memory_share(cluster.process("controller-1").pid, &their_pids)? > MEMORY_SHARE_MAX {
        missed.push("idle memory".to_owned());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let servers = [
            connect(Access::for_admin(&cluster)).await?,
            connect(kubernetes.access().clone()).await?,
        ];
        missed.extend(compare_throughput(&servers, pods / 10).await?);
        missed.extend(compare_times(&servers, pods).await?);
        anyhow::Ok(())
    })?;
    ensure!(
        missed.is_empty() || pods != DEFAULT_PODS,
        "targets missed: {missed:?}"
    );
    Ok(())
}

fn idle_memory_share(ours: i32, theirs: &[i32]) -> anyhow::Result<f64> {
    let all = [&[ours][..], theirs].concat();
    wait_for("idle processes", Duration::from_secs(300), || {
        let usage = kernel::idle_cpu_percent(&all, Duration::from_secs(3));
        usage.iter().all(|percent| *percent < 10.0).then_some(())
    });
    let mebibytes = |pid: &i32| -> anyhow::Result<f64> {
        let status = kernel::status(*pid);
        let resident = status
            .get("VmRSS")
            .and_then(|text| text.split_whitespace().next());
        Ok(resident.context("VmRSS")?.parse::<f64>()? / 1024.0)
    };
    let (ours, theirs) = (
        mebibytes(&ours)?,
        theirs.iter().map(mebibytes).sum::<anyhow::Result<f64>>()?,
    );
    let share = ours / theirs;
    println!(
        "{:26} Bulkhead {ours:.1} MiB, Kubernetes {theirs:.1} MiB: share {share:.3} (target {MEMORY_SHARE_MAX})",
        "idle memory"
    );
    Ok(share)
}

async fn connect(access: Access) -> anyhow::Result<Server> {
    let client = RestClient::connect_with_alpn(&access).await?;
    Ok(Server { access, client })
}

async fn request(client: &RestClient, method: &str, path: &str, body: &Value) -> anyhow::Result<()> {
    let media_type = if method == "PATCH" {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let body = if body.is_null() {
        Bytes::new()
    } else {
        body.to_string().into()
    };
    let response = client
        .send(method, path, &[("content-type", media_type)], body)
        .await?;
    let (code, text) = (response.code, response.bytes().await?);
    ensure!(
        (200..300).contains(&code),
        "{method} {path}: {code} {}",
        String::from_utf8_lossy(&text)
    );
    Ok(())
}

/// Sends `count` requests from concurrent clients, and returns the requests per second.
async fn throughput(
    client: &RestClient,
    method: &'static str,
    (clients, count): (usize, usize),
    build: fn(usize) -> (String, Value),
) -> anyhow::Result<f64> {
    let (began, mut tasks) = (Instant::now(), JoinSet::new());
    for first in 0..clients {
        let client = client.clone();
        tasks.spawn(async move {
            for number in (first..count).step_by(clients) {
                let (path, body) = build(number);
                request(&client, method, &path, &body).await?;
            }
            anyhow::Ok(())
        });
    }
    tasks
        .join_all()
        .await
        .into_iter()
        .collect::<anyhow::Result<()>>()?;
    Ok(count as f64 / began.elapsed().as_secs_f64())
}

fn config_map(name: &str, letter: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": { "a": letter.repeat(1024) } })
}

/// Returns the names of the missed targets.
async fn compare_throughput(servers: &[Server; 2], count: usize) -> anyhow::Result<Vec<String>> {
    type Operation = (&'static str, fn(usize) -> (String, Value));
    let operations: [Operation; 5] = [
        ("POST", |number| {
            (MAPS.to_owned(), config_map(&format!("m{number}"), "a"))
        }),
        ("GET", |number| (format!("{MAPS}/m{number}"), Value::Null)),
        ("PUT", |number| {
            (
                format!("{MAPS}/m{number}"),
                config_map(&format!("m{number}"), "b"),
            )
        }),
        ("PATCH", |number| {
            (format!("{MAPS}/m{number}"), json!({ "data": { "b": "c" } }))
        }),
        ("DELETE", |number| (format!("{MAPS}/m{number}"), Value::Null)),
    ];
    let (mut ratios, mut missed) = (Vec::new(), Vec::new());
    for clients in [1, CLIENTS] {
        let mut comparisons: [Comparison; 5] = Default::default();
        for (side, server) in servers.iter().enumerate().cycle().take(2 * ROUNDS) {
            for ((method, build), comparison) in operations.into_iter().zip(&mut comparisons) {
                comparison.0[side].push(throughput(&server.client, method, (clients, count), build).await?);
            }
        }
        for ((method, _), comparison) in operations.into_iter().zip(comparisons) {
            let name = format!("{method}, clients: {clients}");
            let ratio = comparison.report(&name, "/s");
            println!("{ratio:.2} times as fast (target {THROUGHPUT_MIN})");
            missed.extend((ratio < THROUGHPUT_MIN).then_some(name));
            ratios.push(ratio);
        }
    }
    let mean = ratios.iter().product::<f64>().powf(1.0 / ratios.len() as f64);
    println!(
        "{:26} {mean:.2} times as fast (target {THROUGHPUT_MEAN_MIN})",
        "geometric mean"
    );
    missed.extend((mean < THROUGHPUT_MEAN_MIN).then(|| "geometric mean".to_owned()));
    Ok(missed)
}

fn pod(number: usize) -> (String, Value) {
    let container = json!({
        "name": "web", "image": "registry.example.com/web:1.2.3", "ports": [{ "name": "http", "containerPort": 8080 }],
        "env": Vec::from_iter((0..5).map(|index| json!({ "name": format!("SETTING_{index}"), "value": "enabled" }))),
        "resources": { "requests": { "cpu": "100m", "memory": "64Mi" } },
        "readinessProbe": { "httpGet": { "path": "/healthz", "port": "http" } },
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": format!("p{number}"), "labels": { "app": "web", "tier": "front" } },
        "spec": { "schedulerName": "none", "automountServiceAccountToken": false, "containers": [container] },
    });
    (PODS.to_owned(), pod)
}

/// Returns the names of the missed targets.
async fn compare_times(servers: &[Server; 2], pods: usize) -> anyhow::Result<Vec<String>> {
    for server in servers {
        throughput(&server.client, "POST", (CLIENTS, pods), pod).await?;
        request(&server.client, "POST", MAPS, &config_map("changing", "a")).await?;
    }
    let [mut lists, mut events, mut writes]: [Comparison; 3] = Default::default();
    let mut changes = 0..;
    for (side, server) in servers.iter().enumerate().cycle().take(2 * ROUNDS) {
        lists.0[side].push(list_time(&server.access).await?);
        events.0[side].push(event_time(server, &mut changes).await?);
        writes.0[side].push(write_time_beside_lists(server, &mut changes).await?);
    }
    let mut missed = Vec::new();
    for (name, comparison) in [
        (format!("list of {pods} pods"), lists),
        (format!("event to {WATCHERS} watchers"), events),
        (format!("write beside {LISTERS} lists"), writes),
    ] {
        let ratio = 1.0 / comparison.report(&name, "ms");
        println!("{ratio:.2} times as fast (target {TIME_RATIO_MIN})");
        missed.extend((ratio < TIME_RATIO_MIN).then_some(name));
    }
    Ok(missed)
}

/// Returns the milliseconds for a list of all pods. It opens a connection of its own, because `RestClient` has small windows.
async fn list_time(access: &Access) -> anyhow::Result<f64> {
    let mut address: std::net::SocketAddr = access.endpoints.first().context("an endpoint")?.parse()?;
    address.set_port(address.port() - PORT_OFFSET);
    let tls = rpc::tls::client_config(&access.ca, Some((&access.cert, &access.key)))?;
    let stream = tokio::net::TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
    let stream = connector
        .connect(rpc::tls::CONTROLLER_NAME.try_into()?, stream)
        .await?;
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(4 * STREAM_WINDOW_BYTES);
    let (requests, connection) = builder.handshake::<_, Bytes>(stream).await?;
    let driver = tokio::spawn(connection);
    let request =
        http::Request::get(format!("https://{}{PODS}", rpc::tls::CONTROLLER_NAME)).header("accept", PROTOBUF);
    let began = Instant::now();
    let (response, _) = requests.ready().await?.send_request(request.body(())?, true)?;
    let response = RestResponse::new(response.await?);
    ensure!(
        response.code == 200 && response.headers["content-type"] == PROTOBUF,
        "a list returned {}",
        response.code
    );
    response.bytes().await?;
    driver.abort();
    Ok(milliseconds_since(began))
}

/// Changes the ConfigMap `changing`.
async fn write(client: &RestClient, changes: &mut impl Iterator<Item = u64>) -> anyhow::Result<()> {
    let patch = json!({ "data": { "change": changes.next().unwrap_or_default().to_string() } });
    request(client, "PATCH", &format!("{MAPS}/changing"), &patch).await
}

/// Returns the median milliseconds until all watchers have an event.
async fn event_time(server: &Server, changes: &mut impl Iterator<Item = u64>) -> anyhow::Result<f64> {
    let path = format!("{MAPS}?watch=1&fieldSelector=metadata.name=changing");
    let mut watches = Vec::new();
    for _ in 0..WATCHERS / WATCHERS_PER_CONNECTION {
        let connection = RestClient::connect_with_alpn(&server.access).await?;
        for _ in 0..WATCHERS_PER_CONNECTION {
            let mut watch = connection.get(&path, "application/json").await?;
            watch.next_line().await?; // the existing object
            watches.push(watch);
        }
    }
    let mut times = Vec::new();
    for _ in 0..15 {
        let began = Instant::now();
        write(&server.client, changes).await?;
        for watch in &mut watches {
            watch.next_line().await?;
        }
        times.push(milliseconds_since(began));
    }
    Ok(percentile(times, 50))
}

/// Returns the 99th percentile of the writes in milliseconds. Each lister lists three times, on a thread of its own so that it does not
/// delay the writing client.
async fn write_time_beside_lists(
    server: &Server,
    changes: &mut impl Iterator<Item = u64>,
) -> anyhow::Result<f64> {
    let listers = Vec::from_iter((0..LISTERS).map(|_| {
        let access = server.access.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            (0..3).try_for_each(|_| runtime.block_on(list_time(&access)).map(drop))
        })
    }));
    let mut times = Vec::new();
    while times.is_empty() || !listers.iter().all(std::thread::JoinHandle::is_finished) {
        let began = Instant::now();
        write(&server.client, changes).await?;
        times.push(milliseconds_since(began));
        // A fixed pause keeps a fast server from hiding its slow writes among many others.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for lister in listers {
        lister.join().ok().context("a lister panicked")??;
    }
    Ok(percentile(times, 99))
}

fn milliseconds_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1000.0
}

fn percentile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() * percent / 100]
}

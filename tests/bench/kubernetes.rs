//! Compares one controller with kube-apiserver, etcd, kube-controller-manager and kube-scheduler, through the same client over TLS and
//! HTTP/2. Both control planes run during the whole benchmark and are measured alternately. Both sync every write to the same disk.
//!
//! | measure | method |
//! |---|---|
//! | idle memory | the resident memory of all processes before the first request of the benchmark |
//! | writes and gets | requests per second for ConfigMaps of 1 KiB, with 1 and with 64 clients |
//! | whole list | the time to receive all pods. They differ in labels and variables, and name a scheduler that does not exist |
//! | watchers | the time from a write until the last of 500 watchers has its event |
//! | write beside lists | the 99th percentile of sequential writes while four clients list all pods |
//!
//! A list with `resourceVersion=0` is the request of an informer, and kube-apiserver serves it from its watch cache. It reads the other
//! lists from etcd, unless etcd is at least 3.4.31.
//!
//! Arguments select measurements by words in their names: `cargo bench -p tests --bench kubernetes -- clients watchers`.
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
const EVENTS_PER_ROUND: usize = 15;
const LISTS_PER_ROUND: usize = 3;
const LISTERS: usize = 4;
/// The flow-control window of Go's HTTP/2 client for each response.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

const THROUGHPUT_MEAN_MIN: f64 = 3.0;
const THROUGHPUT_MIN: f64 = 2.0;
const MEMORY_SHARE_MAX: f64 = 0.07;
const TIME_RATIO_MIN: f64 = 1.0;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const IMAGE: &str = "registry.example.com/web:1.2.3";
const JSON: &str = "application/json";
/// The time limit for one round of a timed measurement, so that a lost event fails the benchmark.
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);

/// The media type and the query of a list.
#[derive(Clone, Copy)]
struct ListForm {
    name: &'static str,
    media_type: &'static str,
    query: &'static str,
}

const PROTOBUF: ListForm = ListForm {
    name: "protobuf",
    media_type: "application/vnd.kubernetes.protobuf",
    query: "",
};
const PROTOBUF_CACHED: ListForm = ListForm {
    name: "protobuf, version 0",
    query: "?resourceVersion=0",
    ..PROTOBUF
};
const JSON_CACHED: ListForm = ListForm {
    name: "JSON, version 0",
    media_type: JSON,
    ..PROTOBUF_CACHED
};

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
        print!("{name:44} Bulkhead {our_text}, Kubernetes {their_text}: ");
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
    let our_pid = cluster.process("controller-1").pid;
    let pids = [&[our_pid][..], &their_pids].concat();
    let mut missed = Vec::new();
    wait_until_idle(&pids);
    if memory_share("idle memory", our_pid, &their_pids)? > MEMORY_SHARE_MAX {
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
        missed.extend(compare_times(&servers, pods, &pids).await?);
        anyhow::Ok(())
    })?;
    memory_share("memory after the benchmark", our_pid, &their_pids)?;
    ensure!(
        missed.is_empty() || pods != DEFAULT_PODS,
        "targets missed: {missed:?}"
    );
    Ok(())
}

/// Returns whether the arguments select a measurement. Without arguments, all are selected.
fn is_selected(name: &str) -> bool {
    let arguments = std::env::args().skip(1);
    let mut words = arguments.filter(|word| !word.starts_with('-')).peekable();
    words.peek().is_none() || words.any(|word| name.contains(&word))
}

/// Waits until no process works on earlier requests, because that work would delay the other control plane.
fn wait_until_idle(pids: &[i32]) {
    wait_for("idle processes", Duration::from_secs(300), || {
        let usage = kernel::idle_cpu_percent(pids, Duration::from_secs(3));
        usage.iter().all(|percent| *percent < 10.0).then_some(())
    });
}

/// Prints the resident memory of both control planes, and returns the ratio of Bulkhead's to Kubernetes'.
fn memory_share(name: &str, ours: i32, theirs: &[i32]) -> anyhow::Result<f64> {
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
    println!("{name:44} Bulkhead {ours:.1} MiB, Kubernetes {theirs:.1} MiB: share {share:.3}");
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
        JSON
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
        if !is_selected(&format!("clients: {clients}")) {
            continue;
        }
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
    if ratios.is_empty() {
        return Ok(missed);
    }
    let mean = ratios.iter().product::<f64>().powf(1.0 / ratios.len() as f64);
    println!(
        "{:44} {mean:.2} times as fast (target {THROUGHPUT_MEAN_MIN})",
        "geometric mean"
    );
    missed.extend((mean < THROUGHPUT_MEAN_MIN).then(|| "geometric mean".to_owned()));
    Ok(missed)
}

fn pod(number: usize) -> (String, Value) {
    let container = json!({
        "name": "web", "image": IMAGE, "ports": [{ "name": "http", "containerPort": 8080 }],
        "env": Vec::from_iter((0..5).map(|index| json!({ "name": format!("SETTING_{index}"), "value": format!("value-{number}") }))),
        "resources": { "requests": { "cpu": "100m", "memory": "64Mi" } },
        "readinessProbe": { "httpGet": { "path": "/healthz", "port": "http" } },
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": format!("p{number}"), "labels": { "app": "web", "instance": number.to_string() } },
        "spec": { "schedulerName": "none", "automountServiceAccountToken": false, "containers": [container] },
    });
    (PODS.to_owned(), pod)
}

/// A measurement in milliseconds.
#[derive(Clone, Copy)]
enum Timing {
    Event,
    List(ListForm),
    WriteBesideLists(ListForm),
}

impl Timing {
    const ALL: [Self; 6] = [
        Self::Event,
        Self::List(PROTOBUF),
        Self::List(PROTOBUF_CACHED),
        Self::List(JSON_CACHED),
        Self::WriteBesideLists(PROTOBUF_CACHED),
        Self::WriteBesideLists(JSON_CACHED),
    ];

    fn name(self) -> String {
        match self {
            Self::Event => format!("event to {WATCHERS} watchers"),
            Self::List(form) => format!("whole list, {}", form.name),
            Self::WriteBesideLists(form) => format!("write beside {LISTERS} lists, {}", form.name),
        }
    }

    async fn measure(self, server: &Server, pods: usize, changes: &mut u64) -> anyhow::Result<f64> {
        match self {
            Self::Event => event_time(server, changes).await,
            Self::List(form) => median_list_time(&server.access, form, pods).await,
            Self::WriteBesideLists(form) => write_time_beside_lists(server, form, changes).await,
        }
    }
}

/// Returns the names of the missed targets.
async fn compare_times(servers: &[Server; 2], pods: usize, pids: &[i32]) -> anyhow::Result<Vec<String>> {
    let timings = Vec::from_iter(
        Timing::ALL
            .into_iter()
            .filter(|timing| is_selected(&timing.name())),
    );
    let needs_pods = timings.iter().any(|timing| !matches!(timing, Timing::Event));
    for server in servers {
        if needs_pods {
            throughput(&server.client, "POST", (CLIENTS, pods), pod).await?;
        }
        request(&server.client, "POST", MAPS, &config_map("changing", "a")).await?;
    }
    // The runtime keeps running meanwhile, because a server closes a connection that does not acknowledge its pings.
    let pids = pids.to_vec();
    tokio::task::spawn_blocking(move || wait_until_idle(&pids)).await?;
    let (mut missed, mut changes) = (Vec::new(), 0);
    for timing in timings {
        let mut comparison = Comparison::default();
        for (side, server) in servers.iter().enumerate().cycle().take(2 * ROUNDS) {
            let round = tokio::time::timeout(ROUND_TIMEOUT, timing.measure(server, pods, &mut changes));
            comparison.0[side].push(round.await.context(timing.name())??);
        }
        let ratio = 1.0 / comparison.report(&timing.name(), "ms");
        println!("{ratio:.2} times as fast (target {TIME_RATIO_MIN})");
        missed.extend((ratio < TIME_RATIO_MIN).then(|| timing.name()));
    }
    Ok(missed)
}

/// Returns the median milliseconds for a list, and checks that each list has all pods.
async fn median_list_time(access: &Access, form: ListForm, pods: usize) -> anyhow::Result<f64> {
    let mut times = Vec::new();
    for _ in 0..LISTS_PER_ROUND {
        let (time, body) = list_pods(access, form).await?;
        let listed = String::from_utf8_lossy(&body).matches(IMAGE).count();
        ensure!(listed == pods, "a list has {listed} of {pods} pods");
        times.push(time);
    }
    Ok(percentile(times, 50))
}

/// Returns the milliseconds for a list of all pods, and its body. It opens a connection of its own, because `RestClient` has small windows.
async fn list_pods(access: &Access, form: ListForm) -> anyhow::Result<(f64, Vec<u8>)> {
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
    let url = format!("https://{}{PODS}{}", rpc::tls::CONTROLLER_NAME, form.query);
    let request = http::Request::get(url).header("accept", form.media_type);
    let began = Instant::now();
    let (response, _) = requests.ready().await?.send_request(request.body(())?, true)?;
    let response = RestResponse::new(response.await?);
    ensure!(
        response.code == 200 && response.headers["content-type"] == form.media_type,
        "a list returned {} with {:?}",
        response.code,
        response.headers
    );
    let body = response.bytes().await?;
    driver.abort();
    Ok((milliseconds_since(began), body))
}

/// Changes the ConfigMap `changing`.
async fn write(client: &RestClient, changes: &mut u64) -> anyhow::Result<()> {
    *changes += 1;
    let patch = json!({ "data": { "change": changes.to_string() } });
    request(client, "PATCH", &format!("{MAPS}/changing"), &patch).await
}

/// Returns the median milliseconds until all watchers have an event.
async fn event_time(server: &Server, changes: &mut u64) -> anyhow::Result<f64> {
    // Without a resourceVersion, kube-apiserver would wait for a progress notification, which etcd before 3.4.31 does not send.
    let map = server.client.get(&format!("{MAPS}/changing"), JSON).await?;
    let map = map.json().await?;
    let version = map["metadata"]["resourceVersion"].as_str().context("a version")?;
    let path = format!("{MAPS}?watch=1&fieldSelector=metadata.name=changing&resourceVersion={version}");
    let mut watches = Vec::new();
    for _ in 0..WATCHERS / WATCHERS_PER_CONNECTION {
        let connection = RestClient::connect_with_alpn(&server.access).await?;
        for _ in 0..WATCHERS_PER_CONNECTION {
            watches.push(connection.get(&path, JSON).await?);
        }
    }
    let mut times = Vec::new();
    for _ in 0..EVENTS_PER_ROUND {
        let (began, mut lines) = (Instant::now(), Vec::new());
        write(&server.client, changes).await?;
        for watch in &mut watches {
            lines.push(watch.next_line().await?);
        }
        times.push(milliseconds_since(began));
        let change = format!(r#""change":"{changes}""#);
        let has_change = |line: &Vec<u8>| String::from_utf8_lossy(line).contains(&change);
        ensure!(lines.iter().all(has_change), "a watcher received another event");
    }
    Ok(percentile(times, 50))
}

/// Returns the 99th percentile of the writes in milliseconds. Each lister has a thread of its own, so that it does not delay the
/// writing client.
async fn write_time_beside_lists(server: &Server, form: ListForm, changes: &mut u64) -> anyhow::Result<f64> {
    let listers = Vec::from_iter((0..LISTERS).map(|_| {
        let access = server.access.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            (0..LISTS_PER_ROUND).try_for_each(|_| runtime.block_on(list_pods(&access, form)).map(drop))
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

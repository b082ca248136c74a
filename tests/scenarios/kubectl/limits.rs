//! A misbehaving client of the Kubernetes API is rejected or disconnected. Memory stays bounded, and other clients are still served.

use std::future::poll_fn;

use anyhow::{Context, ensure};
use bytes::Bytes;
use h2::SendStream;
use prost::Message;
use rpc::v1::ListRequest;
use serde_json::json;
use tests::cluster::string_at;
use tests::rest::{self, RestClient, RestResponse};
use tests::{Access, Cluster, can_run, is_optimized, kernel, patient};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::MINUTE;

/// The limit for the controller's peak memory: a quarter of the data that the clients leave unread. The usual peak is 300 to 400 MiB. Much
/// of that is freed but not yet returned to the kernel, which depends on the machine's speed.
const MEMORY_MIB_MAX: u64 = 512;
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const JSON: &str = "application/json";

#[test]
fn misbehaving_rest_client_does_not_starve_other_clients() -> anyhow::Result<()> {
    if !can_run(
        "misbehaving_rest_client_does_not_starve_other_clients",
        &["ip", "nft"],
    ) {
        return Ok(());
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let access = Access::for_admin(&cluster);
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.process("controller-1").pid))?;
    let mut names =
        threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    ensure!(
        names.any(|name| name.trim() == "jemalloc_bg_thd"),
        "jemalloc has no background thread to return memory, so it has not read its settings"
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let check_health = |what: &str, outcome: Result<anyhow::Result<()>, _>| {
        outcome
            .unwrap_or_else(|late| Err(anyhow::Error::from(late)))
            .context(what.to_owned())?;
        ensure!(
            !cluster.ctl_ok(&["events", "-A"]).contains("NodeNotReady"),
            "{what}"
        );
        let peak = kernel::peak_mib(cluster.process("controller-1").pid);
        println!("{what}: peak of the controller's memory so far {peak} MiB");
        ensure!(!is_optimized() || peak < MEMORY_MIB_MAX, "{what}: {peak} MiB");
        Ok(())
    };
    runtime.block_on(async {
        check_health(
            "an endless body",
            timeout(patient(MINUTE), check_endless_body(&access)).await,
        )?;
        check_health(
            "bodies that stall",
            timeout(patient(MINUTE), check_stalled_bodies(&access)).await,
        )?;
        check_health(
            "long headers",
            timeout(patient(MINUTE), check_long_headers(&access)).await,
        )?;
        check_health(
            "many watches",
            timeout(patient(MINUTE), check_many_watches(&access)).await,
        )?;
        check_health(
            "unread watches",
            timeout(patient(2 * MINUTE), check_unread_watches(&access)).await,
        )
    })
}

/// Sends up to `bytes` spaces, and returns the number that the server accepted.
async fn send_padding(stream: &mut SendStream<Bytes>, bytes: usize) -> usize {
    let (spaces, mut sent) = (Bytes::from(vec![b' '; 64 << 10]), 0);
    while sent < bytes {
        stream.reserve_capacity(spaces.len());
        let Some(Ok(capacity)) = poll_fn(|context| stream.poll_capacity(context)).await else {
            break;
        };
        let part = spaces.slice(..capacity.min(spaces.len()));
        sent += part.len();
        if stream.send_data(part, false).is_err() {
            break;
        }
    }
    sent
}

async fn check_endless_body(access: &Access) -> anyhow::Result<()> {
    let rest = RestClient::connect(access).await?;
    let (response, mut stream) = rest.start_request("POST", MAPS, &[]).await?;
    let sent = send_padding(&mut stream, 1 << 30).await;
    ensure!(sent < 16 << 20, "{sent} bytes were accepted");
    let status = RestResponse::new(response.await?).json().await?;
    ensure!(
        status["code"] == 413 && status["reason"] == "RequestEntityTooLarge",
        "{status}"
    );
    Ok(())
}

/// Each body is below the per-request limit, but together they exceed the per-user limit.
async fn check_stalled_bodies(access: &Access) -> anyhow::Result<()> {
    let (mut answers, mut open) = (JoinSet::new(), Vec::new());
    for _ in 0..12 {
        let (response, mut stream) = RestClient::connect(access)
            .await?
            .start_request("POST", MAPS, &[])
            .await?;
        send_padding(&mut stream, 7 << 20).await;
        answers.spawn(response);
        open.push(stream);
    }
    let first = answers
        .join_next()
        .await
        .context("twelve requests were sent")???;
    ensure!(
        first.status() == 429 && first.headers().contains_key("retry-after"),
        "{first:?}"
    );
    Ok(())
}

async fn check_long_headers(access: &Access) -> anyhow::Result<()> {
    let long = "x".repeat(200 << 10);
    let rest = RestClient::connect(access).await?;
    let (response, _) = rest
        .start_request("GET", "/version", &[("x-long", &long)])
        .await?;
    ensure!(
        !response.await.is_ok_and(|it| it.status() == 200),
        "oversized headers were accepted over HTTP/2"
    );
    // The server may close the connection while the headers are sent, which also counts as a rejection.
    let over_http1 = async |value: &str| {
        let mut stream = BufReader::new(rest::connect_tls(access).await?);
        let request = format!("GET /version HTTP/1.1\r\nhost: a\r\nx-long: {value}\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        anyhow::Ok(line.contains(" 200 "))
    };
    ensure!(over_http1("short").await?);
    ensure!(
        !over_http1(&long).await.is_ok_and(|taken| taken),
        "oversized headers were accepted over HTTP/1.1"
    );
    Ok(())
}

/// Opens watches from the current resourceVersion, 200 per connection.
async fn open_watches(access: &Access, count: usize) -> anyhow::Result<Vec<RestResponse>> {
    let mut open = Vec::new();
    while open.len() < count {
        let rest = RestClient::connect(access).await?;
        let list = rest.get(MAPS, JSON).await?.json().await?;
        let path = format!(
            "{MAPS}?watch=true&resourceVersion={}",
            string_at(&list, "/metadata/resourceVersion")
        );
        for _ in 0..200 {
            open.push(rest.get(&path, JSON).await?);
        }
    }
    Ok(open)
}

async fn write(rest: &RestClient, name: &str, bytes: usize) -> anyhow::Result<()> {
    let map = json!({ "metadata": { "name": name }, "data": { "value": "x".repeat(bytes) } });
    let answer = rest.post(MAPS, &map).await?;
    ensure!(answer.code == 201, "{name}: {}", answer.json().await?);
    Ok(())
}

async fn check_many_watches(access: &Access) -> anyhow::Result<()> {
    let open = open_watches(access, 2_000).await?;
    write(&RestClient::connect(access).await?, "seen-by-all", 100).await?;
    for mut events in open {
        let event = events.next_event().await?;
        ensure!(event["object"]["metadata"]["name"] == "seen-by-all", "{event}");
    }
    Ok(())
}

/// Buffering all unread events would need 2 GiB. A watch that resumes reading receives every event or a 410 error.
async fn check_unread_watches(access: &Access) -> anyhow::Result<()> {
    const WRITES: usize = 50;
    let mut open = open_watches(access, 200).await?;
    let rest = RestClient::connect(access).await?;
    for number in 0..WRITES {
        write(&rest, &format!("large-{number}"), 200 << 10).await?;
    }
    for number in 0..WRITES {
        let event = open[0].next_event().await?;
        if event["type"] == "ERROR" && event["object"]["code"] == 410 {
            break;
        }
        ensure!(
            event["object"]["metadata"]["name"] == format!("large-{number}"),
            "{number} is missing"
        );
    }
    Ok(())
}

/// Buffering all responses would need 2 GiB, at the Kubernetes API and at the gRPC API.
#[test]
fn unread_list_responses_use_bounded_memory() -> anyhow::Result<()> {
    if !can_run("unread_list_responses_use_bounded_memory", &["ip", "nft"]) {
        return Ok(());
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let access = Access::for_admin(&cluster);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let both = async {
        let reader = RestClient::connect(&access).await?;
        for number in 0..50 {
            write(&reader, &format!("large-{number}"), 200 << 10).await?;
        }
        for by_grpc in [false, true] {
            let unread = open_unread_lists(&access, by_grpc).await?;
            // Small requests still succeed. Large lists succeed once the unread ones are closed.
            reader.get(&format!("{MAPS}/large-0"), JSON).await?.json().await?;
            drop(unread);
            let mut list = loop {
                let (answer, _) = reader.start_request("GET", MAPS, &[]).await?;
                let answer = RestResponse::new(answer.await?);
                if answer.code != 429 {
                    break answer.json().await?;
                }
            };
            ensure!(
                list["items"]
                    .take()
                    .as_array()
                    .is_some_and(|items| items.len() >= 50),
                "{list}"
            );
        }
        check_unread_http1_lists(&access).await
    };
    runtime.block_on(async { timeout(patient(4 * MINUTE), both).await })??;
    let peak = kernel::peak_mib(cluster.process("controller-1").pid);
    println!("peak of the controller's memory: {peak} MiB");
    ensure!(!is_optimized() || peak < MEMORY_MIB_MAX, "{peak} MiB");
    Ok(())
}

/// Requests 200 lists at once. Most are rejected; returns the open responses of the rest.
async fn open_unread_lists(
    access: &Access,
    by_grpc: bool,
) -> anyhow::Result<Vec<http::Response<h2::RecvStream>>> {
    let rest = RestClient::connect(access).await?;
    let mut pending = Vec::new();
    for _ in 0..200 {
        if by_grpc {
            let headers = [("content-type", "application/grpc")];
            let (answer, mut stream) = rest
                .start_request("POST", "/bulkhead.rpc.v1.Api/List", &headers)
                .await?;
            let request = ListRequest {
                kind: "ConfigMap".to_owned(),
                ..ListRequest::default()
            };
            let message = request.encode_to_vec();
            let length = u32::try_from(message.len())?.to_be_bytes();
            stream.send_data([&[0][..], &length, &message].concat().into(), true)?;
            pending.push(answer);
        } else {
            pending.push(rest.start_request("GET", MAPS, &[]).await?.0);
        }
    }
    let mut open = Vec::new();
    for answer in pending {
        let answer = answer.await?;
        let status = tonic::Status::from_header_map(answer.headers());
        if answer.status() != 429 && status.is_none_or(|it| it.code() != tonic::Code::ResourceExhausted) {
            open.push(answer);
        }
    }
    ensure!(
        (1..=6).contains(&open.len()),
        "{} lists of 10 MiB are held",
        open.len()
    );
    Ok(open)
}

/// Requests each list on its own HTTP/1.1 connection, as the Python client does.
async fn check_unread_http1_lists(access: &Access) -> anyhow::Result<()> {
    let mut open = Vec::new();
    for _ in 0..20 {
        let mut stream = BufReader::new(rest::connect_tls(access).await?);
        stream
            .write_all(format!("GET {MAPS} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes())
            .await?;
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        if line.starts_with("HTTP/1.1 200") {
            open.push(stream);
        }
    }
    ensure!(
        (1..=6).contains(&open.len()),
        "{} lists of 10 MiB are held for HTTP/1.1",
        open.len()
    );
    Ok(())
}

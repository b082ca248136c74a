//! One user's expensive requests cannot exhaust a controller: it stays below a memory cap, and keeps serving a second user.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use h2::client::ResponseFuture;
use serde_json::{Value, json};
use tests::rest::{RestClient, RestResponse};
use tests::{Access, Cluster, MemoryCap, can_run, kernel, patient};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::MINUTE;

/// The controller's memory cap. Without request limits, most steps below would need more than a gigabyte.
const CAP_MIB: u64 = 400;
/// The longest that one write and one read of the second user may take together, on a busy test machine.
const LATENCY_MAX: Duration = Duration::from_secs(10);
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON: &str = "application/json";
const JSON_PATCH: &str = "application/json-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const LARGE_MAPS: usize = 10;
const LARGE_BYTES: usize = 900 << 10;

const BINDING: &str = "\
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ann}
roleRef: {kind: ClusterRole, name: edit}
subjects: [{kind: User, name: ann}]
";

#[test]
fn expensive_requests_stay_below_a_memory_cap_while_another_user_is_served() -> anyhow::Result<()> {
    let name = "expensive_requests_stay_below_a_memory_cap_while_another_user_is_served";
    if !can_run(name, &["ip", "nft"]) {
        return Ok(());
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.apply(BINDING);
    cluster.ctl_ok(&["auth", "issue", "ann"]);
    let (admin, ann) = (
        Access::for_admin(&cluster),
        Access::from_file(&cluster.directory().join("ann.yaml")),
    );
    let pid = cluster.process("controller-1").pid;
    let cap = MemoryCap::new(pid, CAP_MIB);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async {
        let admin = RestClient::connect(&admin).await?;
        create_config_map(&admin, "small", 1000).await?;
        let (stop, stopped) = watch::channel(false);
        let steps = async {
            let report = |step: &str| {
                let (cpu, peak) = (kernel::cpu_time(pid), kernel::peak_mib(pid));
                println!("after {step}: {cpu:?} of CPU time, peak {peak} MiB");
            };
            check_expensive_patches(&ann).await.context("patches")?;
            report("patches");
            check_expensive_bodies(&ann).await.context("bodies")?;
            report("bodies");
            check_expensive_grpc_messages(&ann)
                .await
                .context("gRPC messages")?;
            report("gRPC messages");
            check_unread_responses(&ann, &admin)
                .await
                .context("unread responses")?;
            report("unread responses");
            anyhow::Ok(stop.send(true)?)
        };
        let both = async { tokio::try_join!(steps, run_second_user(&admin, stopped)) };
        timeout(patient(3 * MINUTE), both).await?
    });
    ensure!(
        cap.is_process_running(),
        "the controller exceeded {CAP_MIB} MiB: {outcome:?}"
    );
    outcome.map(drop)
}

/// Writes and reads until it is stopped. Every request must succeed in time.
async fn run_second_user(rest: &RestClient, stopped: watch::Receiver<bool>) -> anyhow::Result<()> {
    let mut pace = tokio::time::interval(Duration::from_millis(50));
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut rounds, mut slowest) = (0, Duration::ZERO);
    while !*stopped.borrow() {
        pace.tick().await;
        let (began, name) = (Instant::now(), format!("second-{rounds}"));
        let round = async {
            create_config_map(rest, &name, 10).await?;
            let list = format!("{MAPS}?fieldSelector=metadata.name={name}");
            rest.get(&list, JSON).await?.json().await
        };
        let list = timeout(patient(LATENCY_MAX), round)
            .await
            .context("the second user waited")??;
        ensure!(list["items"][0]["metadata"]["name"] == name, "{list}");
        (rounds, slowest) = (rounds + 1, slowest.max(began.elapsed()));
    }
    println!("second user: {rounds} rounds, the slowest took {slowest:?}");
    Ok(())
}

async fn create_config_map(rest: &RestClient, name: &str, bytes: usize) -> anyhow::Result<()> {
    let map = json!({ "metadata": { "name": name }, "data": { "a": "x".repeat(bytes) } });
    let response = rest.post(MAPS, &map).await?;
    ensure!(response.code == 201, "{name}: {}", response.json().await?);
    Ok(())
}

async fn send(
    rest: &RestClient,
    method: &str,
    path: &str,
    media_type: &str,
    body: Bytes,
) -> anyhow::Result<ResponseFuture> {
    let (response, mut stream) = rest
        .start_request(method, path, &[("content-type", media_type)])
        .await?;
    stream.send_data(body, true)?;
    Ok(response)
}

/// A request that must be rejected with `reason` in its message.
struct RejectedRequest {
    path: String,
    media_type: &'static str,
    body: Bytes,
    reason: &'static str,
}

impl RejectedRequest {
    fn new(path: &str, media_type: &'static str, body: impl Into<Bytes>, reason: &'static str) -> Self {
        Self {
            path: path.to_owned(),
            media_type,
            body: body.into(),
            reason,
        }
    }

    /// Sends the request several times at once.
    async fn check(self, rest: &RestClient, copies: usize) -> anyhow::Result<()> {
        let method = if self.media_type.contains("patch") {
            "PATCH"
        } else {
            "POST"
        };
        let mut responses = JoinSet::new();
        for _ in 0..copies {
            responses.spawn(send(rest, method, &self.path, self.media_type, self.body.clone()).await?);
        }
        while let Some(response) = responses.join_next().await {
            let response = RestResponse::new(response??);
            let message = match Status::from_header_map(&response.headers) {
                Some(status) if status.code() == Code::InvalidArgument => status.message().to_owned(),
                Some(status) => anyhow::bail!("{status}"),
                None => response.json().await?["message"].to_string(),
            };
            ensure!(
                message.contains(self.reason),
                "no `{}` in {message:.300}",
                self.reason
            );
        }
        Ok(())
    }
}

async fn check_expensive_patches(access: &Access) -> anyhow::Result<()> {
    let (rest, map) = (RestClient::connect(access).await?, format!("{MAPS}/small"));
    let operations = |count: usize, operation: &dyn Fn(usize) -> Value| {
        Value::from_iter((0..count).map(operation)).to_string()
    };
    let doubling = operations(
        24,
        &|index| json!({ "op": "copy", "from": "/data", "path": format!("/data/c{index}") }),
    );
    RejectedRequest::new(&map, JSON_PATCH, doubling, "copies more than")
        .check(&rest, 20)
        .await?;
    let many = operations(10_001, &|_| json!({ "op": "remove", "path": "/a" }));
    RejectedRequest::new(&map, JSON_PATCH, many, "10001 operations")
        .check(&rest, 1)
        .await?;
    let owners = Value::from_iter((0..10_000).map(|uid| json!({ "uid": uid.to_string() })));
    let merge = json!({ "metadata": { "ownerReferences": owners } }).to_string();
    RejectedRequest::new(&map, STRATEGIC, merge, "ownerReferences")
        .check(&rest, 1)
        .await
}

async fn check_expensive_bodies(access: &Access) -> anyhow::Result<()> {
    let rest = RestClient::connect(access).await?;
    let numbers = format!("{{\"data\":[{}0]}}", "0,".repeat(4_000_000));
    RejectedRequest::new(MAPS, JSON, numbers, "keys and values")
        .check(&rest, 2)
        .await?;
    let long_key = format!("{{\"{}\":[{}0]}}", "k".repeat(100_000), "0,".repeat(100_000));
    RejectedRequest::new(MAPS, JSON, long_key, "long keys")
        .check(&rest, 1)
        .await?;
    // These bodies are below the size limit for a request body, so the server parses each of them.
    let containers = format!("{{\"spec\":{{\"containers\":[{}{{}}]}}}}", "{},".repeat(30_000));
    RejectedRequest::new(PODS, JSON, containers, "too many list items")
        .check(&rest, 4)
        .await?;
    let aliases = format!("a: &a {}\ndata: [{}]", "x".repeat(600_000), "*a,".repeat(99));
    RejectedRequest::new(MAPS, "application/yaml", aliases, "budget")
        .check(&rest, 8)
        .await?;
    let type_meta = [field(1, b"v1"), field(2, b"Pod")].concat();
    let pod = field(2, &field(2, &[]).repeat(3_000_000));
    let protobuf = [b"k8s\0".to_vec(), field(1, &type_meta), field(2, &pod)].concat();
    let media_type = "application/vnd.kubernetes.protobuf";
    RejectedRequest::new(PODS, media_type, protobuf, "keys and values")
        .check(&rest, 1)
        .await
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    prost::encoding::encode_varint(content.len() as u64, &mut field);
    field.extend_from_slice(content);
    field
}

fn grpc_frame(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a short message");
    [&[0][..], &length.to_be_bytes(), message].concat().into()
}

async fn check_expensive_grpc_messages(access: &Access) -> anyhow::Result<()> {
    let rest = RestClient::connect(access).await?;
    // Encode two million empty containers at `items[0].object.pod.spec.containers`.
    let containers = field(2, &[]).repeat(2_000_000);
    let pod = [4, 3, 1, 1]
        .into_iter()
        .fold(containers, |inner, number| field(number, &inner));
    // Field 99 is unknown.
    let unknown = [0x98, 0x06, 0].repeat(1_000_000);
    for (message, reason) in [(pod, "too many list items"), (unknown, "unknown to this version")] {
        let apply = RejectedRequest::new(
            "/bulkhead.rpc.v1.Api/Apply",
            "application/grpc",
            grpc_frame(&message),
            reason,
        );
        apply.check(&rest, 2).await?;
    }
    Ok(())
}

/// Opens watches at both APIs, and sends writes that have large responses. The client reads none of the responses.
async fn check_unread_responses(access: &Access, admin: &RestClient) -> anyhow::Result<()> {
    for number in 0..LARGE_MAPS {
        create_config_map(admin, &format!("large-{number}"), LARGE_BYTES).await?;
    }
    let (rest, mut unread) = (RestClient::connect(access).await?, JoinSet::new());
    let (path, watch) = (format!("{MAPS}?watch=true"), grpc_frame(&field(1, b"ConfigMap")));
    for _ in 0..100 {
        unread.spawn(rest.start_request("GET", &path, &[]).await?.0);
        let grpc = send(
            &rest,
            "POST",
            "/bulkhead.rpc.v1.Api/Watch",
            "application/grpc",
            watch.clone(),
        );
        unread.spawn(grpc.await?);
    }
    // The controller closes this connection after ten seconds, which on a slow machine can precede the last responses.
    let unread = Vec::from_iter(unread.join_all().await.into_iter().flatten());
    let open = unread.iter().filter(|response| response.status() == 200).count();
    ensure!(open >= 64, "only {open} watches were opened");
    let (rest, mut writes) = (RestClient::connect(access).await?, Vec::new());
    let apply = format!("{MAPS}/large-0?fieldManager=test&dryRun=All");
    for _ in 0..200 {
        writes.push(
            send(
                &rest,
                "PATCH",
                &apply,
                "application/apply-patch+yaml",
                "{}".into(),
            )
            .await?,
        );
    }
    // The second user's watch gets every large object meanwhile.
    let mut events = admin.get(&format!("{MAPS}?watch=true"), JSON).await?;
    let mut large = 0;
    while large < LARGE_MAPS {
        large += usize::from(events.next_line().await?.len() > LARGE_BYTES);
    }
    Ok(())
}

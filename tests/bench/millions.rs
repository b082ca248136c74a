//! Schedules two million pods on 6,100 nodes, from the apply of their Deployments until every pod is bound. It covers admission, the Raft
//! log, snapshots, reconcilers and the scheduler of one real controller. `BULKHEAD_PODS` sets another number.
//!
//! The nodes are simulated: each joins and reports its capacity once, under a lease of three minutes. So no agent receives the pods
//! or reports their status.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::sched::CloneFlags;
use proto::state::v1::Key;
use proto::v1::{Node, NodeStatus, Quantity};
use rpc::v1::agent_message::Message as Up;
use rpc::v1::api_client::ApiClient;
use rpc::v1::join_client::JoinClient;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    AgentMessage, ApplyItem, ApplyRequest, CreateTokenRequest, GetRequest, Hello, JoinNodeRequest,
    ListRequest,
};
use tests::{Access, can_run, kernel, machine};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

const NODES: u32 = 6_100;
const PODS: u64 = 2_000_000;
/// Pods per Deployment.
const PODS_PER_DEPLOYMENT: u64 = 2_000;
/// Deployments per call.
const DEPLOYMENTS_PER_CALL: usize = 100;
/// Nodes per join token.
const USES_PER_TOKEN: u32 = 1_000;
/// Concurrent joins.
const CONCURRENT_JOINS: usize = 64;
/// The longest lease that the controller allows.
const LEASE: Duration = Duration::from_secs(180);
/// The polling interval for the controller's progress.
const POLL: Duration = Duration::from_millis(100);
/// After this long without a change, the work is considered finished.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
const BUDGET: Duration = Duration::from_secs(60);

type Api = ApiClient<Channel>;

fn main() -> anyhow::Result<ExitCode> {
    if !can_run("millions", &["ip"]) {
        return Ok(ExitCode::SUCCESS);
    }
    let pods = match std::env::var("BULKHEAD_PODS") {
        Ok(text) => text.parse().context("BULKHEAD_PODS")?,
        Err(_) => PODS,
    };
    ensure!(
        pods % PODS_PER_DEPLOYMENT == 0,
        "BULKHEAD_PODS is no multiple of {PODS_PER_DEPLOYMENT}"
    );
    nix::sched::unshare(CloneFlags::CLONE_NEWNET)?;
    ensure!(
        Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status()?
            .success()
    );
    let directory = tempfile::tempdir()?;
    let controller = Controller::start(directory.path())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let took = runtime.block_on(measure(directory.path(), &controller, pods));
    if took.is_err() {
        let log = std::fs::read_to_string(directory.path().join("log"))?;
        let problems = log.lines().filter(|line| !line.contains(" INFO "));
        problems.take(50).for_each(|line| eprintln!("{line}"));
    }
    Ok(if took? <= BUDGET {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn measure(directory: &Path, controller: &Controller, pods: u64) -> anyhow::Result<Duration> {
    let access = Access::from_file(&directory.join("config/admin.yaml"));
    let mut api = ApiClient::new(access.channel(0)?).max_decoding_message_size(usize::MAX);
    let up = Instant::now();
    while let Err(cause) = revision(&mut api).await {
        ensure!(up.elapsed() < LEASE, "the controller does not answer: {cause}");
        tokio::time::sleep(POLL).await;
    }
    let leases_end = register_nodes(&access, &mut api).await?;
    let items = (0..pods / PODS_PER_DEPLOYMENT)
        .map(deployment)
        .collect::<anyhow::Result<Vec<_>>>()?;

    let first = revision(&mut api).await?;
    let (began, busy) = (Instant::now(), kernel::cpu_time(controller.pid()));
    for items in items.chunks(DEPLOYMENTS_PER_CALL) {
        let request = ApplyRequest {
            items: items.to_vec(),
            ..Default::default()
        };
        api.apply(request).await?;
    }
    // A pod costs one revision if it is already bound when it is created, otherwise two. The final revision is therefore unknown: wait
    // until the revision stops changing, and let `assert_all_bound` verify the result.
    let (mut seen, mut took, mut longest) = (first, Duration::ZERO, Duration::ZERO);
    while seen < first + pods || began.elapsed() < took + IDLE_PERIOD {
        ensure!(
            Instant::now() < leases_end,
            "the nodes are lost after {} steps for {pods} pods",
            seen - first
        );
        tokio::time::sleep(POLL).await;
        let requested_at = Instant::now();
        let now = revision(&mut api).await?;
        longest = longest.max(requested_at.elapsed());
        if now != seen {
            (seen, took) = (now, began.elapsed());
        }
    }
    let busy = kernel::cpu_time(controller.pid()) - busy;
    let peak = kernel::peak_mib(controller.pid());
    assert_all_bound(&mut api, pods).await?;
    println!(
        "millions               {pods} pods on {NODES} nodes in {:.1} s (budget {}{}), {:.1} s of CPU; at most {peak} MiB; a read \
         meanwhile took at most {} ms",
        took.as_secs_f64(),
        BUDGET.as_secs(),
        if took > BUDGET { ", MISSED" } else { "" },
        busy.as_secs_f64(),
        longest.as_millis(),
    );
    Ok(took)
}

/// Verifies that this many pods exist and that all are bound.
async fn assert_all_bound(api: &mut Api, pods: u64) -> anyhow::Result<()> {
    let sets = list(api, "ReplicaSet", "").await?.into_iter();
    let sets = sets.filter_map(model::object::into::<proto::v1::ReplicaSet>);
    let there: i32 = sets.filter_map(|set| Some(set.status?.replicas)).sum();
    ensure!(u64::try_from(there) == Ok(pods), "there are {there} pods");
    let waiting = list(api, "Pod", "spec.nodeName=").await?.len();
    ensure!(waiting == 0, "{waiting} pods have no node");
    Ok(())
}

async fn list(api: &mut Api, kind: &str, fields: &str) -> anyhow::Result<Vec<proto::v1::Object>> {
    let mut request = ListRequest {
        kind: kind.to_owned(),
        field_selector: fields.to_owned(),
        ..Default::default()
    };
    let mut all = Vec::new();
    loop {
        let page = api.list(request.clone()).await?.into_inner();
        all.extend(page.items);
        if page.r#continue.is_empty() {
            return Ok(all);
        }
        request.r#continue = page.r#continue;
    }
}

async fn revision(api: &mut Api) -> Result<u64, tonic::Status> {
    let request = ListRequest {
        kind: "Namespace".to_owned(),
        ..Default::default()
    };
    Ok(api.list(request).await?.into_inner().revision)
}

fn deployment(number: u64) -> anyhow::Result<ApplyItem> {
    let text = format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: app-{number}, namespace: default}}, spec: {{replicas: {PODS_PER_DEPLOYMENT}, \
         selector: {{matchLabels: {{app: app-{number}}}}}, template: {{metadata: {{labels: {{app: app-{number}}}}}, \
         spec: {{containers: [{{name: main, image: 'app:1', resources: {{requests: {{cpu: 100m, memory: 128Mi}}}}}}]}}}}}}}}"
    );
    let Ok(mut read) = model::read::manifests("app.yaml", text.as_bytes()) else {
        bail!("refused: {text}");
    };
    Ok(ApplyItem {
        object: read.pop().map(|manifest| manifest.object),
        ..Default::default()
    })
}

/// Joins all nodes, then reports their status. Returns the time at which the first lease expires.
async fn register_nodes(access: &Access, api: &mut Api) -> anyhow::Result<Instant> {
    let key = rcgen::KeyPair::generate()?;
    let csr = rcgen::CertificateParams::default().serialize_request(&key)?;
    let mut tokens = Vec::new();
    for _ in 0..NODES.div_ceil(USES_PER_TOKEN) {
        let request = CreateTokenRequest {
            role: "node".to_owned(),
            uses: USES_PER_TOKEN,
            ..Default::default()
        };
        tokens.push(api.create_token(request).await?.into_inner().token);
    }
    let certificates = run_concurrently((0..NODES).map(|number| {
        let request = JoinNodeRequest {
            token: tokens[(number / USES_PER_TOKEN) as usize].clone(),
            name: format!("node-{number}"),
            csr: csr.der().to_vec(),
            ..Default::default()
        };
        let stranger = rpc::tls::channel(&access.endpoints, &access.ca, None);
        async move {
            let answer = JoinClient::new(stranger?).join_node(request).await?;
            Ok((number, answer.into_inner().certificate))
        }
    }));
    let (certificates, key) = (certificates.await?, key.serialize_pem());
    let leases_end = Instant::now() + LEASE;
    run_concurrently(certificates.iter().map(|(number, certificate)| {
        let channel = rpc::tls::channel(&access.endpoints, &access.ca, Some((certificate, &key)));
        let (number, api) = (*number, api.clone());
        async move { report_capacity(channel?, number, api).await }
    }))
    .await?;
    loop {
        let nodes = list(api, "Node", "").await?;
        let conditions = nodes.iter().flat_map(model::object::conditions);
        if conditions
            .filter(|it| it.r#type == "Ready" && it.status == "True")
            .count()
            == NODES as usize
        {
            return Ok(leases_end);
        }
        ensure!(Instant::now() < leases_end, "not all nodes became ready");
        tokio::time::sleep(POLL).await;
    }
}

/// Keeps a session open until the cluster has stored the node's capacity.
async fn report_capacity(channel: Channel, number: u32, mut api: Api) -> anyhow::Result<()> {
    let has = [("cpu", "64"), ("memory", "256Gi"), ("pods", "500")];
    let has: BTreeMap<_, _> = has
        .map(|(name, text)| {
            (
                name.to_owned(),
                Quantity {
                    text: text.to_owned(),
                },
            )
        })
        .into();
    let hello = Hello {
        schema_level: proto::SCHEMA_LEVEL,
        address: Ipv4Addr::from(u32::from(Ipv4Addr::new(198, 18, 0, 1)) + number).to_string(),
        node: Some(NodeStatus {
            capacity: has.clone(),
            allocatable: has,
            ..Default::default()
        }),
        ..Default::default()
    };
    let hello = AgentMessage {
        message: Some(Up::Hello(hello)),
    };
    let (sender, receiver) = mpsc::channel(1);
    sender.send(hello).await?;
    let _session = NodeClient::new(channel)
        .session(ReceiverStream::new(receiver))
        .await?;
    let request = GetRequest {
        key: Some(Key {
            kind: "Node".to_owned(),
            namespace: String::new(),
            name: format!("node-{number}"),
        }),
        stale: true,
    };
    let began = Instant::now();
    while began.elapsed() < LEASE {
        let node = model::object::into::<Node>(api.get(request.clone()).await?.into_inner());
        if node
            .and_then(|node| node.status)
            .is_some_and(|status| !status.allocatable.is_empty())
        {
            return Ok(());
        }
        tokio::time::sleep(POLL / 10).await;
    }
    bail!("the capacity of node-{number} was not stored")
}

/// Runs calls with limited concurrency. The results are unordered.
async fn run_concurrently<T: Send + 'static>(
    calls: impl Iterator<Item = impl Future<Output = anyhow::Result<T>> + Send + 'static>,
) -> anyhow::Result<Vec<T>> {
    let (mut running, mut done) = (JoinSet::new(), Vec::new());
    for call in calls {
        running.spawn(call);
        if running.len() == CONCURRENT_JOINS
            && let Some(one) = running.join_next().await
        {
            done.push(one??);
        }
    }
    while let Some(one) = running.join_next().await {
        done.push(one??);
    }
    Ok(done)
}

/// A controller process that is terminated on drop.
struct Controller(Child);

impl Controller {
    fn start(directory: &Path) -> anyhow::Result<Self> {
        let command = |verb: &str| {
            let mut command = Command::new(machine::binaries().join("bulkhead-controller"));
            command.args([verb, "--data-dir", "data", "--config-dir", "config"]);
            command.current_dir(directory);
            command
        };
        let init = command("init")
            .args([
                "--name",
                "one",
                "--address",
                "127.0.0.1",
                "--pod-cidr",
                "10.0.0.0/8",
            ])
            .args([
                "--service-cidr",
                "172.16.0.0/16",
                "--lease-ms",
                &LEASE.as_millis().to_string(),
            ])
            .output()?;
        ensure!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
        let log = File::create(directory.join("log"))?;
        let mut run = command("run");
        run.args(["--run-dir", "run"])
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(Self(run.spawn()?))
    }

    fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        if let Err(cause) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("cannot terminate the controller {}: {cause}", self.pid());
        }
    }
}

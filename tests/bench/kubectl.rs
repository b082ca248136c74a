//! Measures the cost of the Kubernetes API: the memory of an idle controller, a long list compared with `ctl`, and the effect of informers
//! on agents and writers. Arguments select among `memory`, `list` and `watches`.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rpc::v1::ApplyRequest;
use rpc::v1::api_client::ApiClient;
use tests::access::config_map;
use tests::rest::RestClient;
use tests::{Access, Cluster, Release, Tools, can_run, kernel, wait_for};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(300);
/// Each result is the median of this many rounds, which alternate with the rounds of its comparison.
const ROUNDS: usize = 5;
/// A controller counts as idle after this time.
const IDLE_PERIOD: Duration = Duration::from_secs(3);
const MEMORY_BUDGET_MIB: f64 = 3.0;
const PODS: usize = 10_000;
const LIST_BUDGET: f64 = 1.3;
const WATCHES: usize = 1_000;
/// The informers of one client, on one connection.
const KINDS: [&str; 10] = [
    "api/v1/configmaps",
    "api/v1/pods",
    "api/v1/nodes",
    "api/v1/services",
    "api/v1/secrets",
    "api/v1/namespaces",
    "apis/apps/v1/deployments",
    "apis/apps/v1/statefulsets",
    "apis/batch/v1/jobs",
    "apis/discovery.k8s.io/v1/endpointslices",
];
/// The writes of one round, and the interval between their starts.
const WRITES: usize = 60;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// The Accept header with which `kubectl get` requests a table.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

fn main() -> anyhow::Result<()> {
    if !can_run("kubectl", &["ip", "nft", "python3"]) || !Release::New.ensure_downloaded("kubectl") {
        return Ok(());
    }
    let chosen: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| !word.starts_with('-'))
        .collect();
    let parts = [
        ("memory", measure_memory as fn() -> _),
        ("list", measure_list),
        ("watches", measure_watches),
    ];
    for (name, part) in parts {
        if chosen.is_empty() || chosen.iter().any(|word| word == name) {
            part()?;
        }
    }
    Ok(())
}

#[derive(Default)]
struct Samples(Vec<f64>);

impl Samples {
    fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        sorted[((sorted.len() - 1) as f64 * share).round() as usize]
    }

    fn median(&self) -> f64 {
        self.quantile(0.5)
    }

    fn add_since(&mut self, begin: Instant) {
        self.0.push(begin.elapsed().as_secs_f64() * 1e3);
    }
}

impl std::fmt::Display for Samples {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(
            f,
            "{:.1} ({:.1} to {:.1})",
            self.median(),
            self.quantile(0.0),
            self.quantile(1.0)
        )
    }
}

/// Returns a runtime whose threads are in the current cluster's network namespace.
fn runtime() -> std::io::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build()
}

fn measure_memory() -> anyhow::Result<()> {
    let cluster = Cluster::up_with(1, 1, &[]);
    let tools = Tools::new(&cluster, Release::New);
    let idle = |samples: &mut Samples| {
        let pid = cluster.process("controller-1").pid;
        std::thread::sleep(IDLE_PERIOD);
        let kib: f64 = kernel::status(pid)["VmRSS"].trim_end_matches(" kB").parse()?;
        samples.0.push(kib / 1024.0);
        anyhow::Ok(())
    };
    let [mut without, mut with, mut used] = <[Samples; 3]>::default();
    for round in 0..ROUNDS {
        for (setting, samples) in [("false", &mut without), ("true", &mut with)] {
            cluster.stop("controller-1");
            let up = cluster.bring_up_with(&[("BULKHEAD_KUBE_API", setting)]);
            ensure!(up.code == 0, "{up:?}");
            idle(samples)?;
            let answers = tools.run("get --raw /livez").code == 0;
            ensure!(answers.to_string() == setting, "the setting has no effect");
        }
        // With a new cache directory, kubectl requests discovery and schemas.
        let map =
            format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata: {{round: '{round}'}}\n");
        tools.kubectl_with_input(&format!("apply -f - --cache-dir=cache-{round}"), &map);
        idle(&mut used)?;
    }
    println!(
        "idle_with_vs_without_kube_api   {with} MiB against {without}: {:.1} more (budget {MEMORY_BUDGET_MIB}); {used} after a kubectl apply",
        with.median() - without.median()
    );
    Ok(())
}

/// Compares a long list of pods in kubectl and in `ctl`. The pods stay pending, because this machine cannot run so many.
fn measure_list() -> anyhow::Result<()> {
    let cluster = Cluster::up_with(1, 1, &[]);
    let tools = Tools::new(&cluster, Release::New);
    cluster.apply(&format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: many}}\nspec:\n  replicas: {PODS}\n  \
         selector: {{matchLabels: {{app: many}}}}\n  template:\n    metadata: {{labels: {{app: many}}}}\n    \
         spec: {{nodeSelector: {{size: none}}, containers: [{{name: main, image: 'hello:1'}}]}}\n"
    ));
    let pid = cluster.process("controller-1").pid;
    wait_for("all pods, and an idle controller", TIMEOUT, || {
        let rests = kernel::idle_cpu_percent(&[pid], Duration::from_secs(1))[0] < 5.0;
        (rests && cluster.ctl_ok(&["get", "pods"]).lines().count() == PODS + 1).then_some(())
    });
    ensure!(tools.kubectl("get pods").lines().count() == PODS + 1);
    let runtime = runtime()?;
    let rest = runtime.block_on(RestClient::connect(&Access::for_admin(&cluster)))?;
    let timed = |mut command: Command, samples: &mut Samples| {
        let begin = Instant::now();
        ensure!(command.stdout(Stdio::null()).status()?.success());
        samples.add_since(begin);
        Ok(())
    };
    let [mut kubectl, mut ctl, mut start, mut served, mut own] = <[Samples; 5]>::default();
    for _ in 0..ROUNDS {
        let before = children_cpu_ms()?;
        timed(tools.command("kubectl", "get pods"), &mut kubectl)?;
        own.0.push(children_cpu_ms()? - before);
        timed(cluster.command(&["get", "pods"]), &mut ctl)?;
        timed(tools.command("kubectl", "get nodes"), &mut start)?;
        let begin = Instant::now();
        runtime.block_on(fetch_all_pages(&rest))?;
        served.add_since(begin);
    }
    println!(
        "get_{PODS}_pods_kubectl_vs_ctl   {kubectl} ms against {ctl}: {:.2} (budget {LIST_BUDGET}); only its requests {served} ms: {:.2}; \
         kubectl's own CPU time {own} ms; kubectl get of one node {start} ms",
        kubectl.median() / ctl.median(),
        served.median() / ctl.median(),
    );
    Ok(())
}

/// Returns the CPU time of reaped child processes: proc_pid_stat(5), fields 16 and 17, which count hundredths of a second.
fn children_cpu_ms() -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, from_third) = stat.rsplit_once(") ").context("a name in brackets")?;
    let ticks = from_third.split(' ').skip(16 - 3).take(2);
    Ok(ticks.map(str::parse::<f64>).sum::<Result<f64, _>>()? * 10.0)
}

/// Sends kubectl's requests without its processing of the responses.
async fn fetch_all_pages(rest: &RestClient) -> anyhow::Result<()> {
    let mut continue_token = String::new();
    loop {
        let path = format!("/api/v1/namespaces/default/pods?limit=500&continue={continue_token}");
        let headers = [("accept", TABLE), ("kubectl-command", "kubectl get")];
        let page = rest.get_with(&path, &headers).await?.bytes().await?;
        let head = String::from_utf8_lossy(&page[..page.len().min(1024)]);
        let Some((_, token)) = head.split_once(r#""continue":""#) else {
            return Ok(());
        };
        let token = token.bytes().take_while(|byte| *byte != b'"');
        continue_token = token.map(|byte| format!("%{byte:02X}")).collect();
    }
}

/// The latencies that other clients see under one kind of load.
#[derive(Default)]
struct Latencies {
    writes: Samples,
    /// From the apply of a pod until `ctl` sees it ready, which involves Raft and an agent.
    starts: Samples,
}

fn measure_watches() -> anyhow::Result<()> {
    let cluster = Cluster::up(3, 2);
    let access = Access::for_admin(&cluster);
    // The writer has its own runtime. On the readers' thread, its responses would queue behind their events.
    let (runtime, writer) = (runtime()?, runtime()?);
    let mut api = writer.block_on(async { access.channel(0).map(ApiClient::new) })?;
    let leader = cluster.leader();
    let loads: [(&str, &[&str]); 3] = [
        ("none", &[]),
        ("of ten kinds", &KINDS),
        ("all on the written kind", &[KINDS[0]; 10]),
    ];
    let mut latencies = <[Latencies; 3]>::default();
    for round in 0..ROUNDS {
        for (place, (_, kinds)) in loads.iter().enumerate() {
            let (name, seen) = (format!("n{round}-{place}"), Arc::new(AtomicUsize::new(0)));
            let mut readers = runtime.block_on(start_informers(&access, kinds, &seen))?;
            let Latencies { writes, starts } = &mut latencies[place];
            std::thread::scope(|scope| {
                let writing = scope.spawn(|| writer.block_on(time_writes(&mut api, &name, writes)));
                time_pod_start(&cluster, &name, starts);
                writing.join().expect("the writer")
            })?;
            let watchers = kinds.iter().filter(|kind| **kind == KINDS[0]).count() * WATCHES / KINDS.len();
            wait_for("every change at every watcher", TIMEOUT, || {
                (seen.load(Ordering::Relaxed) == watchers * WRITES).then_some(())
            });
            ensure!(readers.try_join_next().is_none(), "a watch has ended");
            runtime.block_on(readers.shutdown());
            cluster.ctl_ok(&["delete", &format!("pod/{name}")]);
        }
    }
    ensure!(cluster.leader() == leader, "the leader has changed");
    ensure!(
        !cluster.ctl_ok(&["events", "-A"]).contains("NodeNotReady"),
        "a node was lost"
    );
    for ((load, _), Latencies { writes, starts }) in loads.iter().zip(&latencies).skip(1) {
        let quiet = &latencies[0];
        println!(
            "beside_{WATCHES}_watches_vs_none     {load}: a write {:.1} ms against {:.1}, 99th percentile {:.1} against {:.1}; a pod ready \
             after {starts} ms against {}; watches at controller-1, {leader} led throughout",
            writes.median(),
            quiet.writes.median(),
            writes.quantile(0.99),
            quiet.writes.quantile(0.99),
            quiet.starts,
        );
    }
    Ok(())
}

/// Starts clients that list these kinds and then watch them. They count the changes of ConfigMaps.
async fn start_informers(
    access: &Access,
    kinds: &[&str],
    seen: &Arc<AtomicUsize>,
) -> anyhow::Result<JoinSet<anyhow::Error>> {
    let mut readers = JoinSet::new();
    while !kinds.is_empty() && readers.len() < WATCHES {
        let rest = RestClient::connect(access).await?;
        for kind in kinds {
            let list = rest
                .get(&format!("/{kind}?limit=1"), "application/json")
                .await?
                .json()
                .await?;
            let revision = list["metadata"]["resourceVersion"]
                .as_str()
                .context("a revision")?;
            let path = format!("/{kind}?watch=true&resourceVersion={revision}");
            let mut events = rest.get(&path, "application/json").await?;
            let (seen, counts) = (seen.clone(), usize::from(*kind == KINDS[0]));
            readers.spawn(async move {
                loop {
                    match events.next_line().await {
                        Ok(_) => seen.fetch_add(counts, Ordering::Relaxed),
                        Err(cause) => return cause,
                    };
                }
            });
        }
    }
    Ok(readers)
}

async fn time_writes(api: &mut ApiClient<Channel>, name: &str, samples: &mut Samples) -> anyhow::Result<()> {
    let mut pace = tokio::time::interval(WRITE_INTERVAL);
    for number in 0..WRITES {
        pace.tick().await;
        let request = ApplyRequest {
            items: vec![config_map("written", format!("{name} {number:0>500}"))],
            ..Default::default()
        };
        let begin = Instant::now();
        api.apply(request).await?;
        samples.add_since(begin);
    }
    Ok(())
}

fn time_pod_start(cluster: &Cluster, name: &str, samples: &mut Samples) {
    let begin = Instant::now();
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
         containers: [{{name: main, image: 'hello:1', command: [sleep, '3600']}}]\n"
    ));
    cluster.wait_ready(name);
    samples.add_since(begin);
}

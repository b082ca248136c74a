//! The cost of a selective list or of one page must not grow with the number of objects. This measures the controller's CPU time for such
//! requests at the Kubernetes endpoint among 1,000 and among 10,000 objects of each kind, and fails if any costs more than twice as much.
//!
//! `BULKHEAD_OBJECTS` sets the smaller number.

use std::time::Duration;

use anyhow::{Context, ensure};
use tests::cluster::string_at;
use tests::rest::RestClient;
use tests::{Access, Cluster, can_run, kernel, wait_for};

const GROWTH: usize = 10;
const RATIO_MAX: f64 = 2.0;
/// The CPU time that one round must accumulate, because the kernel reports CPU time only in steps of 10 ms.
const ROUND_CPU_TIME: Duration = Duration::from_millis(300);
const PAGE_SIZE: usize = 50;
const PODS_ON_NODE: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(600);
const JSON: &str = "application/json";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
/// Labels have no index, so this query visits every Service of the namespace. It is reported without a budget.
const BY_LABEL: &str = "endpointslices_of_a_service";

/// A request, and the number of items that it must return.
struct Query {
    name: &'static str,
    path: String,
    items: usize,
}

/// The CPU time of one request in milliseconds: the lowest, the median and the highest of three rounds.
struct Cost([f64; 3]);

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        let [low, median, high] = self.0;
        write!(f, "{median:.2} ms ({low:.2} to {high:.2})")
    }
}

fn main() -> anyhow::Result<()> {
    if !can_run("lists", &["ip", "nft"]) {
        return Ok(());
    }
    let few: usize = std::env::var("BULKHEAD_OBJECTS").map_or(Ok(1_000), |count| count.parse())?;
    let many = few * GROWTH;
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.apply(&deployment("placed", PODS_ON_NODE, "nodeName: node-1"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (pid, mut results) = (cluster.process("controller-1").pid, Vec::new());
    for (existing, count) in [(0, few), (few, many)] {
        populate(&cluster, existing, count);
        results.push(runtime.block_on(measure(&Access::for_admin(&cluster), pid, count))?);
    }
    let mut missed = Vec::new();
    for ((name, small), (_, large)) in results[0].iter().zip(&results[1]) {
        let ratio = large.0[1] / small.0[1];
        let has_budget = *name != BY_LABEL;
        let budget = if has_budget {
            RATIO_MAX.to_string()
        } else {
            "none".to_owned()
        };
        println!("{name:34} {small} among {few}, {large} among {many}: ratio {ratio:.2} (budget {budget})");
        if has_budget && ratio > RATIO_MAX {
            missed.push(name);
        }
    }
    ensure!(missed.is_empty(), "over budget: {missed:?}");
    Ok(())
}

/// Returns a Deployment whose image does not exist, so that no container runs.
fn deployment(name: &str, replicas: usize, placement: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: {name}}}\nspec:\n  replicas: {replicas}\n  \
         selector: {{matchLabels: {{app: {name}}}}}\n  template:\n    metadata: {{labels: {{app: {name}}}}}\n    \
         spec: {{{placement}, containers: [{{name: main, image: 'none:1', imagePullPolicy: Never}}]}}\n"
    )
}

/// Grows the cluster to `count` pending pods and `count` headless Services, and waits until the controller and the agent are idle.
fn populate(cluster: &Cluster, existing: usize, count: usize) {
    cluster.apply(&deployment("pending", count, "nodeSelector: {size: none}"));
    let services = Vec::from_iter((existing..count).map(|number| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: s{number}}}, \
             spec: {{clusterIP: None, selector: {{app: s{number}}}, ports: [{{port: 80}}]}}}}\n"
        )
    }));
    for batch in services.chunks(1_000) {
        cluster.apply(&batch.join("---\n"));
    }
    let pids = ["controller-1", "node-1"].map(|name| cluster.process(name).pid);
    wait_for("all pods, and idle processes", TIMEOUT, || {
        let is_idle = kernel::idle_cpu_percent(&pids, Duration::from_secs(1))
            .iter()
            .all(|percent| *percent < 10.0);
        (is_idle && cluster.ctl_ok(&["get", "pods"]).lines().count() > count + PODS_ON_NODE).then_some(())
    });
}

async fn queries(rest: &RestClient, count: usize) -> anyhow::Result<Vec<Query>> {
    let query = |name, path: String, items| Query { name, path, items };
    let half = async |path: &str| {
        rest.get(&format!("{path}?limit={}", count / 2), JSON)
            .await?
            .json()
            .await
    };
    let (pods, slices) = (half(PODS).await?, half(SLICES).await?);
    let pod = string_at(&pods["items"][count / 2 - 1], "/metadata/name");
    let middle = |path: &str, list| {
        format!(
            "{path}?limit={PAGE_SIZE}&continue={}",
            string_at(list, "/metadata/continue")
        )
    };
    let of_service = "labelSelector=kubernetes.io/service-name=s7";
    Ok(vec![
        query(
            "pod_by_name",
            format!("{PODS}?fieldSelector=metadata.name={pod}"),
            1,
        ),
        query(
            "service_by_name_in_all_namespaces",
            "/api/v1/services?fieldSelector=metadata.name=s7".to_owned(),
            1,
        ),
        query(
            "pods_by_node",
            "/api/v1/pods?fieldSelector=spec.nodeName=node-1".to_owned(),
            PODS_ON_NODE,
        ),
        query(
            "first_page_of_pods",
            format!("{PODS}?limit={PAGE_SIZE}"),
            PAGE_SIZE,
        ),
        query("middle_page_of_pods", middle(PODS, &pods), PAGE_SIZE),
        query(
            "first_page_of_endpointslices",
            format!("{SLICES}?limit={PAGE_SIZE}"),
            PAGE_SIZE,
        ),
        query(
            "middle_page_of_endpointslices",
            middle(SLICES, &slices),
            PAGE_SIZE,
        ),
        query(BY_LABEL, format!("{SLICES}?{of_service}"), 1),
    ])
}

async fn measure(access: &Access, pid: i32, count: usize) -> anyhow::Result<Vec<(&'static str, Cost)>> {
    let (rest, mut results) = (RestClient::connect(access).await?, Vec::new());
    for Query { name, path, items } in queries(&rest, count).await? {
        let list = rest.get(&path, JSON).await?.json().await?;
        let returned = list["items"].as_array().context("a list")?.len();
        ensure!(returned == items, "{name}: {returned} items, expected {items}");
        let mut rounds = [0.0; 3];
        for cost in &mut rounds {
            let (before, mut requests) = (kernel::cpu_time(pid), 0);
            while kernel::cpu_time(pid) - before < ROUND_CPU_TIME {
                rest.get(&path, JSON).await?.bytes().await?;
                requests += 1;
            }
            *cost = (kernel::cpu_time(pid) - before).as_secs_f64() * 1e3 / f64::from(requests);
        }
        rounds.sort_by(f64::total_cmp);
        results.push((name, Cost(rounds)));
    }
    Ok(results)
}

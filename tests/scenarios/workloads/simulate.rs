//! `ctl simulate` against real processes.

#[path = "../../../controller/simulate/tests/shared/oracle.rs"]
mod oracle;

use std::collections::BTreeMap;
use std::time::Duration;

use rpc::v1::api_client::ApiClient;
use serde_json::Value;
use tests::cluster::string_at;
use tests::{Access, Cluster, can_run, machine, wait_for};

use self::oracle::{Case, Machines, Oracle};

const MANUAL: &str = include_str!("../../../docs/guides/simulate.md");
const TIMEOUT: Duration = Duration::from_secs(90);
/// A case mostly waits.
const CONCURRENT_CLUSTERS: usize = 4;

const TENANT: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ann, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: User, apiGroup: rbac.authorization.k8s.io, name: ann}]
";
const HUGE_POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: huge}, spec: {containers: [{name: main, image: 'hello:1', \
                        resources: {requests: {memory: 100Ti}}}]}}";

/// Splits text into words, and replaces the names of nodes and pods, which differ between runs.
fn words(text: &str) -> Vec<&str> {
    let words = text.split_whitespace();
    let prefix = |word: &str| {
        ["node-", "web-"]
            .into_iter()
            .find(|prefix| word.starts_with(prefix))
    };
    words.map(|word| prefix(word).unwrap_or(word)).collect()
}

#[test]
fn simulate_predicts_without_writing_and_within_the_users_permissions() {
    let name = "simulate_predicts_without_writing_and_within_the_users_permissions";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 3);
    let block = |language: &str| {
        MANUAL
            .split(language)
            .nth(1)
            .unwrap()
            .split("```")
            .next()
            .unwrap()
    };
    cluster.apply(block("```yaml\n"));
    cluster.apply(TENANT);
    let pod = cluster.wait_all_ready("app=web", 1, TIMEOUT).remove(0);
    let node = string_at(&pod, "/spec/nodeName");
    for example in block("```console\n").split("$ ctl ").skip(1) {
        let (command, expected) = example.split_once('\n').unwrap();
        let output = cluster.ctl(&Vec::from_iter(command.replace("node-1", &node).split(' ')));
        assert_eq!(
            (output.code, words(&output.stdout)),
            (5, words(expected)),
            "{output:?}"
        );
    }
    let drain = cluster.ctl(&["simulate", "--drain", &node, "-o", "json"]);
    let drain: Value = serde_json::from_str(&drain.stdout).unwrap();
    assert_eq!(drain["report"]["budgets"][0]["name"], "web", "{drain}");
    assert_eq!(drain["report"]["pods"][0]["outcome"], "Blocked", "{drain}");

    let huge = cluster.write_file("huge.yaml", HUGE_POD).display().to_string();
    let pending = cluster.ctl(&["simulate", "-f", &huge]);
    assert!(
        pending.code == 5 && pending.stdout.contains("3 lack memory"),
        "{pending:?}"
    );
    let bigger = format!("like={node},memory=200Ti");
    let fitting = cluster.ctl_ok(&["simulate", "-f", &huge, "--add-nodes", &bigger, "-o", "yaml"]);
    assert!(fitting.contains("toNode: simulated-1"), "{fitting}");
    assert_eq!(cluster.ctl(&["simulate"]).code, 2);
    let unknown = cluster.ctl(&["simulate", "--lose", "node-9"]);
    assert!(
        unknown.code == 1 && unknown.stderr.contains("node-9"),
        "{unknown:?}"
    );

    cluster.ctl_ok(&["auth", "issue", "ann"]);
    let ann = |words: &[&str]| cluster.ctl_as("ann.yaml", words);
    let own = wait_for("the role of the tenant", TIMEOUT, || {
        Some(ann(&["simulate", "-n", "shop", "-f", &huge])).filter(|output| output.code == 5)
    });
    assert!(own.stdout.contains("no node fits because of memory"), "{own:?}");
    for forbidden in [
        &["-f", &huge][..],
        &["-n", "shop", "-f", &huge, "--lose", &node],
        &["--each-node"],
    ] {
        let output = ann(&[&["simulate"], forbidden].concat());
        assert!(
            output.code == 1 && output.stderr.contains("may not"),
            "{output:?}"
        );
    }

    let uids = Vec::from_iter(
        cluster
            .list("pods", "")
            .iter()
            .map(|pod| string_at(pod, "/metadata/uid")),
    );
    assert_eq!(uids, [string_at(&pod, "/metadata/uid")]);
    let nodes = cluster.list("nodes", "");
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["spec"]["unschedulable"] != true));
}

struct RealMachines<'a>(&'a Cluster);

impl Machines for RealMachines<'_> {
    async fn join(&mut self, _: &str, _: &BTreeMap<String, String>) {
        unreachable!("a development cluster has a fixed number of nodes, so the chosen cases add none");
    }

    async fn drain(&mut self, node: &str) {
        let output = self.0.ctl(&[
            "drain",
            node,
            "--ignore-daemonsets",
            "--force",
            "--timeout",
            "40s",
        ]);
        // A drain that a budget blocks is rejected or times out.
        assert!([0, 1, 4].contains(&output.code), "{output:?}");
    }

    async fn power_off(&mut self, node: &str) {
        self.0.kill_node(node);
    }
}

fn check_in_new_cluster(seed: u64) -> Result<(), String> {
    let cluster = Cluster::up(1, 4);
    // A worker keeps the connection alive while this thread waits for `ctl drain`.
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(1);
    let report = runtime.enable_all().build().expect("a runtime").block_on(async {
        let api = ApiClient::new(Access::for_admin(&cluster).channel(0).expect("a channel"));
        Oracle(api).check(seed, &mut RealMachines(&cluster)).await
    })?;
    println!("seed {seed}: {} pods as predicted", report.pods.len());
    Ok(())
}

/// Runs the first `BULKHEAD_PREDICTIONS` cases of the controller's simulation that add no node. Each takes about a minute.
#[test]
fn predictions_equal_the_outcomes_in_a_real_cluster() {
    let name = "predictions_equal_the_outcomes_in_a_real_cluster";
    let Ok(count) = std::env::var("BULKHEAD_PREDICTIONS") else {
        machine::skip(name, "runs in `tests/run predictions`");
        return;
    };
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let nodes = ["a", "b", "c", "d"].map(str::to_owned);
    let seeds = (0..).filter(|seed| Case::generate(*seed, &nodes, 1_000).scenario.add_nodes.is_empty());
    let seeds = Vec::from_iter(seeds.take(count.parse().expect("a number")));
    let mut failures = Vec::new();
    for seeds in seeds.chunks(CONCURRENT_CLUSTERS) {
        let threads = Vec::from_iter(
            seeds
                .iter()
                .map(|&seed| std::thread::spawn(move || check_in_new_cluster(seed))),
        );
        // Every thread must remove its cluster before a failure ends the process.
        let results = threads.into_iter().map(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err("a case panicked".to_owned()))
        });
        failures.extend(results.filter_map(Result::err));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

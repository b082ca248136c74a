//! A real Prometheus in a pod discovers and scrapes the cluster with the configuration in docs/guides/monitoring.md. Its query results
//! are compared with the kernel's files.

use std::fs;
use std::process::Command;
use std::time::SystemTime;

use serde_json::{Value, json};
use tests::cluster::{run, string_at};
use tests::rest::KubeClient;
use tests::tools::{download_directory, install_conda_packages};
use tests::{Cluster, can_run, kernel, machine, wait_for};

use super::{MIB, TIMEOUT, account_with_rules, cluster_with_workload};

const TEST: &str = "prometheus_reports_the_values_of_the_kernel";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// The selector that the queries of kubernetes-mixin use for a container.
const CONTAINER: &str =
    r#"{job="kubernetes-cadvisor",namespace="default",pod="web",container!="",image!=""}"#;
const POD: &str = r#"{job="kubernetes-cadvisor",namespace="default",pod="web"}"#;
/// The manual's jobs: one for the API server and two for each node. The test adds four for each node.
const TARGETS: usize = 1 + 2 * 6;

#[test]
fn prometheus_reports_the_values_of_the_kernel() {
    // Debian builds Prometheus without Kubernetes service discovery.
    if !can_run(TEST, &["ip", "nft"]) || !install_conda_packages(TEST, "prometheus", &["prometheus"]) {
        return;
    }
    let (cluster, pod) = cluster_with_workload(1);
    let api = KubeClient::admin(&cluster);
    create_kubelet_service(&api);
    start_prometheus(
        &cluster,
        &api,
        &download_directory("prometheus")
            .join("bin/prometheus")
            .display()
            .to_string(),
    );
    assert_eq!(
        api.get(&format!("{PODS}/web:8080/proxy/file")).bytes.len() as u64,
        2 * MIB
    );

    // Counters only grow, so a value that is scraped between two readings lies between them.
    let before = read_counters(&cluster, &pod);
    wait_for_scrapes_of_all_targets(&api);
    let scraped = Vec::from_iter(before.iter().map(|(query, _)| query_one(&api, query)));
    for (((query, low), (_, high)), value) in before.iter().zip(read_counters(&cluster, &pod)).zip(scraped) {
        assert!(
            *low > 0.0 && (*low..=high).contains(&value),
            "{query} is {value}; the kernel has {low} to {high}"
        );
    }
    memory_matches(&cluster, &api, &pod);
    volume_matches(&cluster, &api);
    for (query, expected) in [
        (
            r#"sum(kubelet_running_pods{job="kubernetes-nodes"})"#.to_owned(),
            2.0,
        ),
        (
            r#"count(machine_cpu_cores{job="kubernetes-cadvisor"} > 0)"#.to_owned(),
            2.0,
        ),
        (
            format!("container_spec_cpu_quota{CONTAINER} / container_spec_cpu_period{CONTAINER}"),
            0.1,
        ),
        (
            format!("container_spec_memory_limit_bytes{CONTAINER}"),
            (64 * MIB) as f64,
        ),
        (
            r#"count(prober_probe_total{pod="web",probe_type="Readiness",result="successful"})"#.to_owned(),
            1.0,
        ),
        (
            r#"count(apiserver_request_total{resource="nodes",verb="LIST",code="200"})"#.to_owned(),
            1.0,
        ),
        (
            r#"count(apiserver_request_duration_seconds_count{resource="pods",verb="POST"})"#.to_owned(),
            1.0,
        ),
        (
            r#"bulkhead_raft_leads{job="kubernetes-apiservers"}"#.to_owned(),
            1.0,
        ),
    ] {
        assert_eq!(query_one(&api, &query), expected, "{query}");
    }
}

/// Returns the YAML block of the manual that begins with `start`.
fn from_manual(start: &str) -> Value {
    let page = fs::read_to_string(machine::root().join("docs/guides/monitoring.md")).expect("the page");
    let mut blocks = page
        .split("```yaml\n")
        .filter_map(|block| block.split("```").next());
    let block = blocks.find(|block| block.starts_with(start)).expect("the block");
    serde_saphyr::from_str(block).expect("YAML")
}

/// Returns the manual's configuration, with jobs for the remaining endpoints, for `nodes/proxy`, and for Prometheus Operator's Service.
fn configuration() -> Value {
    let mut config = from_manual("scrape_configs:");
    config["global"] = json!({ "scrape_interval": "2s" });
    let jobs = config["scrape_configs"].as_array_mut().expect("jobs");
    let for_nodes = jobs
        .iter()
        .find(|job| job["job_name"] == "kubernetes-nodes")
        .expect("the job")
        .clone();
    let through_api = json!([
        { "target_label": "__address__", "replacement": "kubernetes.default.svc:443" },
        {
            "source_labels": ["__meta_kubernetes_node_name"],
            "target_label": "__metrics_path__",
            "replacement": "/api/v1/nodes/$1/proxy/metrics/cadvisor",
        },
    ]);
    for (name, field, value) in [
        ("resource", "metrics_path", json!("/metrics/resource")),
        ("probes", "metrics_path", json!("/metrics/probes")),
        ("proxy", "relabel_configs", through_api),
    ] {
        let mut job = for_nodes.clone();
        (job["job_name"], job[field]) = (name.into(), value);
        jobs.push(job);
    }
    let mut for_operator = jobs[0].clone();
    for_operator["job_name"] = "kubelet".into();
    for_operator["relabel_configs"][0]["regex"] = "kube-system;kubelet;https-metrics".into();
    jobs.push(for_operator);
    config
}

/// Creates the objects through which Prometheus Operator's ServiceMonitors find the kubelets (prometheus-operator, pkg/kubelet/controller.go).
fn create_kubelet_service(api: &KubeClient) {
    let nodes = api.get("/api/v1/nodes").ok()["items"].take();
    let addresses = nodes.as_array().expect("nodes").iter().map(|node| {
        let (name, uid) = (&node["metadata"]["name"], &node["metadata"]["uid"]);
        let target = json!({ "kind": "Node", "name": name, "uid": uid });
        json!({ "ip": node["status"]["addresses"][0]["address"], "nodeName": name, "targetRef": target })
    });
    let ports = json!([{ "name": "https-metrics", "port": 10_250 }, { "name": "cadvisor", "port": 4_194 }]);
    let metadata = json!({ "name": "kubelet", "labels": { "k8s-app": "kubelet" } });
    let service = json!({ "metadata": metadata, "spec": { "clusterIP": "None", "ports": ports } });
    api.post("/api/v1/namespaces/kube-system/services", &service).ok();
    let endpoints = json!({ "metadata": metadata, "subsets": [{ "addresses": Vec::from_iter(addresses), "ports": ports }] });
    api.post("/api/v1/namespaces/kube-system/endpoints", &endpoints)
        .ok();
}

fn start_prometheus(cluster: &Cluster, api: &KubeClient, program: &str) {
    let mut rules = from_manual("rules:")["rules"].take();
    let proxy = json!({ "apiGroups": [""], "resources": ["nodes/proxy"], "verbs": ["get"] });
    rules.as_array_mut().expect("rules").push(proxy);
    cluster.apply(&account_with_rules("prometheus", &rules.to_string()));
    let config =
        json!({ "metadata": { "name": "prometheus" }, "data": { "config": configuration().to_string() } });
    api.post("/api/v1/namespaces/default/configmaps", &config).ok();
    let container = json!({
        "name": "main", "image": "hello:1",
        "command": ["/prometheus", "--config.file=/etc/prometheus/config", "--storage.tsdb.path=/tmp/data"],
        "readinessProbe": { "httpGet": { "path": "/-/ready", "port": 9090 }, "periodSeconds": 1 },
        "volumeMounts": [
            { "name": "program", "mountPath": "/prometheus", "readOnly": true },
            { "name": "config", "mountPath": "/etc/prometheus" },
        ],
    });
    let spec = json!({
        "nodeName": "node-1", "serviceAccountName": "prometheus", "terminationGracePeriodSeconds": 0, "containers": [container],
        "volumes": [
            { "name": "program", "hostPath": { "path": program, "type": "File" } },
            { "name": "config", "configMap": { "name": "prometheus" } },
        ],
    });
    api.post(
        PODS,
        &json!({ "metadata": { "name": "prometheus" }, "spec": spec }),
    )
    .ok();
    cluster.wait_ready("prometheus");
}

fn prometheus_api(api: &KubeClient, path: &str) -> Value {
    api.get(&format!("{PODS}/prometheus:9090/proxy/api/v1/{path}"))
        .ok()["data"]
        .take()
}

/// Returns the values of a query's result.
fn query(api: &KubeClient, query: &str) -> Vec<f64> {
    let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let result = prometheus_api(api, &format!("query?query={encoded}"))["result"].take();
    let series = result.as_array().expect("a vector").iter();
    series
        .map(|it| string_at(it, "/value/1").parse().expect("a number"))
        .collect()
}

#[track_caller]
fn query_one(api: &KubeClient, text: &str) -> f64 {
    match query(api, text)[..] {
        [value] => value,
        ref values => panic!("{text} returned {values:?}"),
    }
}

/// Waits until every target is up in a scrape that began after this call.
fn wait_for_scrapes_of_all_targets(api: &KubeClient) {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs_f64();
    let mut logged = String::new();
    wait_for("every target to be up", TIMEOUT, || {
        let targets = prometheus_api(api, "targets?state=active")["activeTargets"].take();
        let errors = targets
            .as_array()?
            .iter()
            .filter(|target| target["health"] == "down");
        let errors: String = errors
            .map(|it| format!("{}: {}\n", it["scrapeUrl"], it["lastError"]))
            .collect();
        if errors != logged {
            eprint!("{errors}");
            logged = errors;
        }
        (query(api, &format!("up == 1 and timestamp(up) > {now}")).len() == TARGETS).then_some(())
    });
}

/// Returns a number in a file of the container's cgroup. Each name is `FILE` or `FILE KEY`.
fn read_cgroup(cluster: &Cluster, pod: &Value, controller: &str, [v1, v2]: [&str; 2]) -> f64 {
    let name = if kernel::is_v1(controller) { v1 } else { v2 };
    let (file, key) = name.split_once(' ').unwrap_or((name, ""));
    let text = fs::read_to_string(cluster.container_cgroup(pod, "main", controller).join(file)).expect(file);
    let number = text
        .lines()
        .find_map(|line| line.strip_prefix(key)?.trim().parse().ok());
    number.unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// Returns queries for counters, each with the kernel's current value.
fn read_counters(cluster: &Cluster, pod: &Value) -> Vec<(String, f64)> {
    let cpu = read_cgroup(cluster, pod, "cpuacct", ["cpuacct.usage", "cpu.stat usage_usec"]);
    let cpu = cpu / if kernel::is_v1("cpuacct") { 1e9 } else { 1e6 };
    let periods = read_cgroup(cluster, pod, "cpu", ["cpu.stat nr_periods"; 2]);
    let throttled = read_cgroup(cluster, pod, "cpu", ["cpu.stat nr_throttled"; 2]);
    // The pod's own view of its interface.
    let devices =
        fs::read_to_string(format!("/proc/{}/net/dev", cluster.container_pids(pod)[0])).expect("a container");
    let columns = devices
        .split_once("eth0:")
        .expect("the interface")
        .1
        .split_whitespace();
    let columns: Vec<f64> = columns.map_while(|column| column.parse().ok()).collect();
    let cpu_of_job =
        |job: &str| format!(r#"container_cpu_usage_seconds_total{{job="{job}",pod="web",container="main"}}"#);
    vec![
        (format!("sum(container_cpu_usage_seconds_total{CONTAINER})"), cpu),
        (cpu_of_job("resource"), cpu),
        (cpu_of_job("proxy"), cpu),
        (
            format!("sum(container_cpu_cfs_periods_total{CONTAINER})"),
            periods,
        ),
        (
            format!("sum(container_cpu_cfs_throttled_periods_total{CONTAINER})"),
            throttled,
        ),
        (
            format!("sum(container_network_receive_bytes_total{POD})"),
            columns[0],
        ),
        (
            format!("sum(container_network_transmit_bytes_total{POD})"),
            columns[8],
        ),
    ]
}

fn memory_matches(cluster: &Cluster, api: &KubeClient, pod: &Value) {
    let read = |names| read_cgroup(cluster, pod, "memory", names);
    let usage = read(["memory.usage_in_bytes", "memory.current"]);
    let inactive = read(["memory.stat total_inactive_file", "memory.stat inactive_file"]);
    for (name, expected) in [
        ("container_memory_usage_bytes", usage),
        ("container_memory_working_set_bytes", usage - inactive),
        (
            "container_memory_cache",
            read(["memory.stat total_cache", "memory.stat file"]),
        ),
    ] {
        // The server forks for each probe, and the kernel charges memory in batches for each CPU.
        let value = query_one(api, &format!("sum({name}{CONTAINER})"));
        assert!(
            (value - expected).abs() < 1.5 * MIB as f64,
            "{name} is {value}; the kernel has {expected}"
        );
    }
}

fn volume_matches(cluster: &Cluster, api: &KubeClient) {
    let volume = string_at(&cluster.get("pvc/data"), "/spec/volumeName");
    let path = string_at(&cluster.get(&format!("pv/{volume}")), "/spec/local/path");
    let directory = format!("/var/lib/bulkhead/{}/node-2/data/{path}", cluster.name);
    let du = run(Command::new("du").args(["--summarize", "--block-size=1", &directory])).stdout;
    let used: f64 = du
        .split('\t')
        .next()
        .and_then(|bytes| bytes.parse().ok())
        .expect("a size");
    let stat = |name: &str| {
        query_one(
            api,
            &format!(r#"kubelet_volume_stats_{name}{{job="kubelet",persistentvolumeclaim="data"}}"#),
        )
    };
    let size = (64 * MIB) as f64;
    assert_eq!(
        ["used_bytes", "capacity_bytes", "available_bytes"].map(stat),
        [used, size, size - used]
    );
}

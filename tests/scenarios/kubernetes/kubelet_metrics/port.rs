//! Access to the kubelet's endpoints, the process that serves them, and the usage history.

use std::fs::File;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::Duration;

use nix::sched::CloneFlags;
use rpc::v1::PodRef;
use rpc::v1::api_client::ApiClient;
use serde_json::{Value, json};
use tests::cluster::{run, string_at};
use tests::rest::KubeClient;
use tests::{Access, Cluster, can_run, kernel, patient, wait_for};

use super::{MIB, TIMEOUT, account_with_rules, cluster_with_workload};

const NODE: &str = "/api/v1/nodes/node-2";

#[test]
fn only_authorized_clients_in_the_cluster_get_metrics() {
    if !can_run(
        "only_authorized_clients_in_the_cluster_get_metrics",
        &["ip", "nft", "curl", "nsenter"],
    ) {
        return;
    }
    let (cluster, pod) = cluster_with_workload(3);
    let api = KubeClient::admin(&cluster);
    node_works_while_its_port_is_taken(&cluster, &api);
    let for_node = "[{apiGroups: [''], resources: [nodes/metrics, nodes/healthz], resourceNames: [node-2], verbs: [get]}]";
    cluster.apply(&account_with_rules("scraper", for_node));
    let request = json!({ "spec": {} });
    let issued = api.post(
        "/api/v1/namespaces/default/serviceaccounts/scraper/token",
        &request,
    );
    let token = string_at(&issued.ok(), "/status/token");
    proxy_needs_its_own_permission(&api, &token);
    every_member_relays_the_summary(&cluster, &pod);
    wait_for("the agent to get its port", TIMEOUT, || {
        (kubelet_port(&api) == 10_250).then_some(())
    });
    port_authorizes_as_the_kubelet_does(&cluster, &api, &token);
    server_has_no_privileges(&cluster);
    oldest_connection_is_closed_at_the_limit(&cluster);
    history_has_the_usage_of_the_pod(&cluster);
}

fn kubelet_port(api: &KubeClient) -> Value {
    api.get(NODE).ok()["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].take()
}

/// Restarts the agent of node-2 while this test listens on its port.
fn node_works_while_its_port_is_taken(cluster: &Cluster, api: &KubeClient) {
    let namespace = network_namespace(cluster);
    cluster.stop("node-2");
    let _listener = in_namespace(namespace, || {
        TcpListener::bind("0.0.0.0:10250").expect("a free port")
    });
    cluster.bring_up();
    wait_for("the node to report no port", TIMEOUT, || {
        (kubelet_port(api) == 0).then_some(())
    });
    wait_for("the pod in the node's metrics", TIMEOUT, || {
        let metrics = api.get(&format!("{NODE}/proxy/metrics")).text();
        metrics.contains("\nkubelet_running_pods 1\n").then_some(())
    });
}

fn proxy_needs_its_own_permission(api: &KubeClient, token: &str) {
    let scraper = api.with_token(token);
    scraper
        .get(&format!("{NODE}/proxy/metrics"))
        .fails(403, "nodes/proxy");
    scraper.get("/metrics").fails(403, "system:monitoring");
    assert_eq!(api.anonymous().get("/metrics").code, 401);
    assert_eq!(api.get(&format!("{NODE}/proxy/healthz")).text(), "ok");
    assert_eq!(api.get(&format!("{NODE}/proxy/pods")).code, 404);
    assert_eq!(api.post(&format!("{NODE}/proxy/metrics"), &json!({})).code, 405);
    api.get(&format!("{NODE}:22/proxy/metrics")).fails(400, "port 22");
    api.get("/api/v1/nodes/absent/proxy/metrics").fails(404, "absent");
}

fn every_member_relays_the_summary(cluster: &Cluster, pod: &Value) {
    for member in 0..3 {
        let api = KubeClient::new(Access::for_admin(cluster), member);
        let summary = api.get(&format!("{NODE}/proxy/stats/summary")).ok();
        assert_eq!(summary["node"]["nodeName"], "node-2");
        let stats = &summary["pods"][0];
        assert_eq!(stats["podRef"]["uid"], pod["metadata"]["uid"], "{summary:#}");
        let working_set = stats["containers"][0]["memory"]["workingSetBytes"].as_u64();
        assert!(working_set >= Some(8 * MIB), "{stats:#}");
    }
}

fn port_authorizes_as_the_kubelet_does(cluster: &Cluster, api: &KubeClient, token: &str) {
    let admin = Access::for_admin(cluster);
    let ca = cluster.write_file("ca.pem", &admin.ca);
    let certificate = cluster.write_file("admin.pem", &format!("{}\n{}", admin.cert, admin.key));
    // Requests a path from inside the network namespace of a process. The status 000 means that no response arrived.
    let status = |from: &str, node: &str, path: &str, flags: &[&str]| {
        let address = string_at(
            &api.get(&format!("/api/v1/nodes/{node}")).ok(),
            "/status/addresses/0/address",
        );
        let mut curl = Command::new("nsenter");
        curl.args(["--net", "--target", &cluster.process(from).pid.to_string()]);
        curl.args([
            "curl",
            "--silent",
            "--noproxy",
            "*",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
        ]);
        curl.arg("--cacert").arg(&ca).args(flags);
        run(curl.arg(format!("https://{address}:10250{path}"))).stdout
    };
    let header = format!("Authorization: Bearer {token}");
    let with_token = ["--header", header.as_str()];
    let as_admin = ["--cert", certificate.to_str().expect("a path")];

    assert_eq!(
        status("controller-1", "node-2", "/metrics", &as_admin),
        "000",
        "a controller is no node"
    );
    assert_eq!(
        server_pids(cluster),
        [0; 0],
        "only a client in the cluster starts the server"
    );
    for (node, path, flags, expected) in [
        ("node-2", "/metrics/cadvisor", &with_token[..], "200"),
        ("node-2", "/stats/summary", &with_token, "403"),
        ("node-1", "/metrics/cadvisor", &with_token, "403"),
        ("node-2", "/stats/summary", &as_admin, "200"),
        ("node-2", "/metrics", &[], "401"),
        (
            "node-2",
            "/metrics",
            &["--header", "Authorization: Bearer invalid"],
            "401",
        ),
        ("node-2", "/healthz", &with_token, "200"),
        ("node-1", "/healthz", &with_token, "403"),
        ("node-2", "/pods", &as_admin, "404"),
        ("node-2", "/metrics", &["--request", "POST"], "405"),
        ("node-2", "/metrics", &["--head"], "401"),
    ] {
        assert_eq!(
            status("node-1", node, path, flags),
            expected,
            "{node} {path} {flags:?}"
        );
    }
    cluster.ctl_ok(&["auth", "revoke", "serviceaccount/scraper"]);
    // This review is not cached yet.
    assert_eq!(status("node-1", "node-1", "/stats/summary", &with_token), "401");
}

fn server_pids(cluster: &Cluster) -> Vec<i32> {
    let is_server = |pid: &i32| match &kernel::command_line(*pid)[..] {
        [_, command, directory] => command == "metrics" && directory.contains(&format!("/{}/", cluster.name)),
        _ => false,
    };
    kernel::processes().into_iter().filter(is_server).collect()
}

fn server_has_no_privileges(cluster: &Cluster) {
    let servers = server_pids(cluster);
    assert_eq!(servers.len(), 2);
    for pid in servers {
        let status = kernel::status(pid);
        assert!(
            status["Uid"].split_whitespace().all(|uid| uid != "0"),
            "{status:?}"
        );
        assert_eq!(
            (&*status["CapPrm"], &*status["NoNewPrivs"]),
            ("0000000000000000", "1")
        );
        let root = std::fs::read_dir(format!("/proc/{pid}/root")).expect("its root directory");
        assert_eq!(root.count(), 0);
    }
}

fn oldest_connection_is_closed_at_the_limit(cluster: &Cluster) {
    let connect = || TcpStream::connect("127.0.0.1:10250").expect("the port");
    let mut connections = in_namespace(network_namespace(cluster), move || [(); 17].map(|()| connect()));
    // The timeout of the handshake is longer.
    connections[0]
        .set_read_timeout(Some(patient(Duration::from_secs(9))))
        .expect("a socket");
    assert_eq!(connections[0].read(&mut [0]).expect("the end of the stream"), 0);
}

/// Opens the network namespace of node-2.
fn network_namespace(cluster: &Cluster) -> File {
    File::open(format!("/proc/{}/ns/net", cluster.process("node-2").pid)).expect("a namespace")
}

fn in_namespace<T: Send + 'static>(namespace: File, work: impl FnOnce() -> T + Send + 'static) -> T {
    let entered = thread::spawn(move || {
        nix::sched::setns(namespace, CloneFlags::CLONE_NEWNET).expect("root");
        work()
    });
    entered.join().expect("it does not panic")
}

/// The restarted agent has taken its second sample after five seconds.
fn history_has_the_usage_of_the_pod(cluster: &Cluster) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let query = || async {
        let pod = PodRef {
            namespace: "default".to_owned(),
            name: "web".to_owned(),
            ..PodRef::default()
        };
        let mut api = ApiClient::new(Access::for_admin(cluster).channel(0).expect("a channel"));
        api.usage_history(pod).await.expect("the history").into_inner()
    };
    let history = wait_for("a sample", TIMEOUT, || {
        Some(runtime.block_on(query())).filter(|history| !history.containers.is_empty())
    });
    let sample = &history.containers[0].samples[0];
    assert!((8 * MIB..16 * MIB).contains(&sample.memory), "{history:?}");
    assert!(
        history.network[0].received > 0,
        "the probes send packets: {history:?}"
    );
    let volumes = history.volumes.iter();
    let volumes =
        Vec::from_iter(volumes.map(|it| (&*it.claim, it.used_bytes / MIB, it.capacity_bytes / MIB)));
    assert_eq!(volumes, [("data", 2, 64), ("", 8, 16)]);
}

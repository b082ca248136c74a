//! Nodes behind NAT, firewalls and a path with a low MTU. Each fault becomes a condition of the node, and its fix clears the condition.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, can_run, kernel, wait_for, wait_until};

use super::load_balancers::on_node;

const TOOLS: &[&str] = &["ip", "nft", "nsenter", "ping"];
const DEGRADED: &str = "NetworkDegraded";
const UNAVAILABLE: &str = "NetworkUnavailable";
/// The agent needs three rounds of probes to confirm a fault, and up to six more if the peer was not Ready before.
const LIMIT: Duration = Duration::from_secs(150);

fn shell(cluster: &Cluster, node: &str, script: &str) {
    on_node(cluster, node, &["sh", "-ec", script]);
}

/// Adds a chain to the table `inet host` of a node.
fn add_chain(cluster: &Cluster, node: &str, hook: &str, priority: i32, rules: &str) {
    let table = format!(
        "table inet host {{ chain on-{hook} {{ type filter hook {hook} priority {priority}; {rules}; }}; }}"
    );
    on_node(cluster, node, &["nft", &table]);
}

/// Returns the reason and the message of a condition, or an empty string if the node does not have it.
fn condition(cluster: &Cluster, node: &str, kind: &str) -> String {
    let node = cluster.wait_for_object(&format!("node/{node}"), "its status", Value::is_object);
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let found = conditions.find(|found| found["type"] == kind && found["status"] == "True");
    found.map_or_else(String::new, |found| {
        format!(
            "{}: {}",
            string_at(found, "/reason"),
            string_at(found, "/message")
        )
    })
}

#[track_caller]
fn expect_condition(cluster: &Cluster, node: &str, kind: &str, parts: &[&str]) {
    let text = wait_for(&format!("{kind} on {node}"), LIMIT, || {
        Some(condition(cluster, node, kind)).filter(|text| !text.is_empty())
    });
    assert!(
        parts.iter().all(|part| text.contains(part)),
        "{parts:?} in {text}"
    );
}

#[track_caller]
fn wait_until_cleared(cluster: &Cluster, node: &str, kind: &str) {
    wait_for(&format!("the end of {kind} on {node}"), LIMIT, || {
        condition(cluster, node, kind).is_empty().then_some(())
    });
}

/// Starts a web server, and returns its address. `spec` and `ports` are YAML for the pod's spec and for its container's ports.
fn start_server(cluster: &Cluster, name: &str, spec: &str, ports: &str) -> String {
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{app: {name}}}}}, spec: {{{spec}, terminationGracePeriodSeconds: 0, \
         containers: [{{name: main, image: 'hello:1', command: [httpd, -f, -p, '8000', -h, /bin], ports: [{ports}], \
         readinessProbe: {{tcpSocket: {{port: 8000}}, periodSeconds: 1}}}}]}}}}"
    ));
    string_at(&cluster.wait_ready(name), "/status/podIP")
}

/// Waits until a pod can download a file that needs full-size packets.
#[track_caller]
fn download(cluster: &Cluster, pod: &str, server: &str) {
    let script = format!("timeout 10 wget -q -O /dev/null http://{server}/sh");
    wait_until(&format!("a download from {server} in {pod}"), || {
        cluster.ctl(&["exec", pod, "--", "sh", "-c", &script]).code == 0
    });
}

#[test]
fn node_behind_nat_works_and_a_wrong_address_is_reported() {
    if !can_run("node_behind_nat_works_and_a_wrong_address_is_reported", TOOLS) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let [other, own] = ["node/node-1", "node/node-2"]
        .map(|node| string_at(&cluster.get(node), "/status/addresses/0/address"));
    let public = "203.0.113.2";
    shell(&cluster, "node-2", &format!("ip route add {public} dev eth0"));
    // The translation happens outside conntrack, as on a gateway. The node cannot reach its own public address.
    shell(&cluster, "node-1", &format!("ip route add {public} via {own}"));
    add_chain(
        &cluster,
        "node-2",
        "prerouting",
        -450,
        &format!("iifname eth0 ip daddr {public} ip daddr set {own}"),
    );
    add_chain(
        &cluster,
        "node-2",
        "postrouting",
        450,
        &format!("oifname eth0 ip daddr {other} ip saddr set {public}"),
    );
    shell(&cluster, "node-2", "echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind");
    cluster.stop("node-2");
    let path = format!("{}/cluster.json", tests::leaks::directories(&cluster.name)[0]);
    let record: Value = serde_json::from_slice(&std::fs::read(&path).expect("cluster.json")).expect("JSON");
    let flag = |address: &str| format!(r#""--node-address","{address}""#);
    std::fs::write(&path, record.to_string().replace(&flag(&own), &flag(public))).expect("cluster.json");
    cluster.bring_up();
    cluster.wait_for_field("node/node-2", "/status/addresses/0/address", public);

    cluster.ctl_ok(&[
        "label",
        "namespace/default",
        "pod-security.kubernetes.io/enforce=privileged",
        "--overwrite",
    ]);
    let client = start_server(&cluster, "client", "nodeName: node-1", "");
    let port = format!("{{containerPort: 8000, hostPort: 8001, hostIP: {public}}}");
    let web = start_server(&cluster, "web", "nodeName: node-2", &port);
    start_server(&cluster, "host", "nodeName: node-2, hostNetwork: true", "");
    assert_eq!(
        cluster.ctl_ok(&["exec", "host", "--", "hostname"]).trim(),
        "node-2"
    );
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: LoadBalancer, selector: {app: web}, \
         ports: [{port: 8002, targetPort: 8000, nodePort: 30002}]}}\n---\n\
         {apiVersion: v1, kind: Service, metadata: {name: host}, spec: {selector: {app: host}, ports: [{port: 8000}]}}\n---\n\
         {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web}, \
         spec: {defaultBackend: {service: {name: web, port: {number: 8002}}}}}",
    );
    for (pod, server) in [
        ("client", web.as_str()),
        ("web", &client),
        ("client", "host"),
        ("web", "host"),
    ] {
        download(&cluster, pod, &format!("{server}:8000"));
    }
    for port in [80, 8001, 8002, 30002] {
        download(&cluster, "client", &format!("{public}:{port}"));
    }

    shell(&cluster, "node-1", &format!("ip route replace {public} dev eth0"));
    expect_condition(
        &cluster,
        "node-2",
        DEGRADED,
        &["PeerUnreachable", "correct --node-address"],
    );
    expect_condition(
        &cluster,
        "node-1",
        DEGRADED,
        &["node node-2", public, "ufw allow proto udp"],
    );

    // The address appears on an interface. The agent exits so that systemd restarts it.
    let agent = cluster.process("node-2").pid;
    shell(
        &cluster,
        "node-2",
        &format!("nft delete table inet host; ip address add {public}/32 dev eth0"),
    );
    wait_until("the agent's exit", || !kernel::is_running(agent));
    cluster.bring_up();
    download(&cluster, "client", &format!("{web}:8000"));
}

#[test]
fn firewalls_and_a_failed_setup_are_reported_until_they_are_fixed() {
    if !can_run(
        "firewalls_and_a_failed_setup_are_reported_until_they_are_fixed",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 3, &[]);
    cluster.stop("node-1");
    shell(
        &cluster,
        "node-1",
        "ip link delete bulkhead0 || true; ip link add bulkhead0 type ifb",
    );
    cluster.bring_up();
    expect_condition(
        &cluster,
        "node-1",
        UNAVAILABLE,
        &["SetupFailed", "bulkhead0", "BULKHEAD_BRIDGE"],
    );
    shell(&cluster, "node-1", "ip link delete bulkhead0");
    wait_until_cleared(&cluster, "node-1", UNAVAILABLE);

    add_chain(&cluster, "node-2", "input", 10, "udp dport 53 drop");
    let default_zone =
        "ct state established,related accept; ct status dnat accept; reject with icmpx admin-prohibited";
    add_chain(&cluster, "node-3", "forward", 10, default_zone);
    let fix = "accept packets from 10.244.0.0/16";
    expect_condition(
        &cluster,
        "node-3",
        DEGRADED,
        &["this node's firewall (nftables table `inet host`)", fix],
    );
    expect_condition(
        &cluster,
        "node-2",
        DEGRADED,
        &["DNSUnreachable", "`inet host`", fix],
    );
    expect_condition(
        &cluster,
        "node-1",
        DEGRADED,
        &["PeerForwardingBlocked", "On node-3", fix],
    );
    for (node, chain) in [("node-2", "on-input"), ("node-3", "on-forward")] {
        assert_eq!(condition(&cluster, node, UNAVAILABLE), "");
        shell(
            &cluster,
            node,
            &format!("nft insert rule inet host {chain} ip saddr 10.244.0.0/16 accept"),
        );
    }
    for node in ["node-1", "node-2", "node-3"] {
        wait_until_cleared(&cluster, node, DEGRADED);
    }
}

#[test]
fn mtu_black_hole_is_measured_and_the_setting_fixes_running_pods() {
    if !can_run(
        "mtu_black_hole_is_measured_and_the_setting_fixes_running_pods",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 3);
    let web = start_server(&cluster, "web", "nodeName: node-2", "");
    start_server(&cluster, "client", "nodeName: node-1", "");
    // The probes of this node fail too. They would take precedence in the condition if they counted.
    cluster.kill("node-3");
    // WireGuard pads its packets to multiples of 16 bytes, and 1,404 is such a size.
    for node in ["node-1", "node-2"] {
        add_chain(
            &cluster,
            node,
            "prerouting",
            -450,
            "iifname eth0 ip protocol udp ip length 1405-1500 drop",
        );
    }
    expect_condition(
        &cluster,
        "node-1",
        DEGRADED,
        &["PacketsTooLarge", "node node-2", "BULKHEAD_MTU=1404 "],
    );
    let ping = format!("ping -c 1 -W 2 -s 1400 {web}");
    let pid = cluster.container_pids(&cluster.get("pod/client"))[0];
    let in_client = format!("nsenter --net=/proc/{pid}/ns/net {ping}");
    shell(&cluster, "node-1", &format!("! {in_client}"));
    for node in ["node-1", "node-2"] {
        cluster.stop(node);
    }
    let output = cluster.bring_up_with(&[("BULKHEAD_MTU", "1404")]);
    assert_eq!(output.code, 0, "{}", output.stderr);
    wait_until("a reply to a large packet", || {
        on_node(&cluster, "node-1", &["sh", "-c", &format!("{in_client} || true")]).contains("bytes from")
    });
}

//! Pool addresses, with the manifests of the manual. The test's own network namespace is the client outside the cluster.

mod faults;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{run, string_at};
use tests::{Cluster, Output, can_run, machine, patient, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// The client's address on the nodes' network.
const CLIENT: &str = "10.89.0.1";
/// The addresses that the manual's Services get.
const WEB: &str = "10.89.0.200";
const INGRESS: &str = "10.89.0.208";
const CONTROL_PLANE: &str = "10.89.0.209";
/// The address of the Service `echo`.
const ECHO: &str = "10.89.0.205";

/// Pods that respond with `web`, an Ingress for them, and a pod on the third node that responds with the client's address.
const WORKLOADS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: main
          image: hello:1
          command: [sh, -c, "echo web > /www/index.html; exec httpd -f -p 8080 -h /www"]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: echo, labels: {app: echo}}
spec:
  nodeName: node-3
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: hello:1
      command:
        - sh
        - -c
        - |
          cd /www; rm index.html; mkdir cgi-bin
          printf '#!/bin/sh\necho; echo $REMOTE_ADDR\n' > cgi-bin/index.cgi
          chmod +x cgi-bin/index.cgi
          exec httpd -f -p 0.0.0.0:8080
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
"#;

#[test]
fn pool_addresses_are_reachable_and_survive_faults() {
    let name = "pool_addresses_are_reachable_and_survive_faults";
    if !can_run(name, &["ip", "nft", "nsenter", "curl"]) {
        return;
    }
    let cluster = Cluster::up(3, 3);
    let manual =
        std::fs::read_to_string(machine::root().join("docs/guides/load-balancers.md")).expect("the manual");
    for block in manual.split("```yaml\n").skip(1) {
        let manifest = block.split("```").next().expect("a manifest");
        cluster.apply(&manifest.replace("192.0.2.", "10.89.0."));
    }
    cluster.apply(WORKLOADS);
    cluster.apply(&echo_service(""));
    cluster.wait_all_ready("app=web", 3, MINUTE);
    three_addresses_serve_port_80(&cluster);
    health_check_port_reports_local_endpoints(&cluster);
    source_ranges_apply(&cluster);
    health_check_fails_while_the_last_pod_terminates(&cluster);
    address_in_use_and_exhausted_pool_are_explained(&cluster);
    faults::node_without_a_link_yields(&cluster);
    faults::drain_fails_no_connection(&cluster);
    faults::partitioned_node_yields(&cluster);
    faults::addresses_outlive_the_controllers(&cluster);
    faults::other_node_takes_over_after_a_power_loss(&cluster);
}

fn echo_service(more: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: echo, annotations: {{metallb.io/loadBalancerIPs: {ECHO}}}}}, spec: {{\
         type: LoadBalancer, externalTrafficPolicy: Local, selector: {{app: echo}}, ports: [{{port: 80, targetPort: 8080}}], {more}}}}}"
    )
}

fn three_addresses_serve_port_80(cluster: &Cluster) {
    for (object, address, page) in [
        ("service/web", WEB, "web"),
        ("service/echo", ECHO, CLIENT),
        ("ingress/web", INGRESS, "web"),
    ] {
        wait_until_published(cluster, object, address);
        wait_until_served(address, page);
        assert_eq!(holders(cluster, address).len(), 1, "{address}");
    }
    assert_eq!(holders(cluster, ECHO), ["node-3"]);
    // The proxy listens on port 443 of all of the node's addresses.
    let other_port = connect(WEB, 443, MINUTE).map_err(|error| error.kind());
    assert_eq!(other_port.err(), Some(io::ErrorKind::ConnectionRefused));
    let script = format!("wget -q -O - http://{WEB}/ http://{INGRESS}/");
    assert_eq!(
        cluster.ctl_ok(&["exec", "echo", "--", "sh", "-c", &script]),
        "web\nweb\n"
    );
    let deletion = cluster.ctl(&["delete", "addresspool", "lan"]);
    assert!(
        deletion.stderr.contains("default/web has the address"),
        "{deletion:?}"
    );
}

fn health_check_port_reports_local_endpoints(cluster: &Cluster) {
    let port = cluster.get("service/echo")["spec"]["healthCheckNodePort"].as_u64();
    let port = port
        .and_then(|port| u16::try_from(port).ok())
        .expect("a healthCheckNodePort");
    for (node, status, count) in [("10.89.0.11", 503, 0), ("10.89.0.13", 200, 1)] {
        let response = wait_for("a health check", MINUTE, || {
            connect(node, port, MINUTE).and_then(request).ok()
        });
        let (head, body) = response.split_once("\r\n\r\n").expect("a body");
        let body: Value = serde_json::from_str(body).expect("JSON");
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
        assert_eq!(body["localEndpoints"], count);
    }
}

/// The pod's first process has no handler for SIGTERM, so it serves until the end of its grace period.
fn health_check_fails_while_the_last_pod_terminates(cluster: &Cluster) {
    cluster.apply(&echo_service(""));
    let port = cluster.get("service/echo")["spec"]["healthCheckNodePort"].to_string();
    cluster.ctl_ok(&["delete", "pod/echo", "--grace-period", "600", "--wait=false"]);
    wait_for("a failed health check", MINUTE, || {
        let response = connect("10.89.0.13", port.parse().expect("a port"), MINUTE).and_then(request);
        response
            .ok()
            .filter(|response| response.starts_with("HTTP/1.1 503 "))
    });
    wait_until_served(ECHO, CLIENT);
    cluster.ctl_ok(&["delete", "pod/echo", "--grace-period", "1", "--wait=false"]);
}

fn source_ranges_apply(cluster: &Cluster) {
    let allowed = "10.89.0.100";
    host(&["ip", "address", "add", allowed, "dev", "lo"]);
    cluster.apply(&echo_service(&format!(
        "loadBalancerSourceRanges: [{allowed}/32]"
    )));
    wait_for("the client to be dropped", MINUTE, || {
        connect(ECHO, 80, Duration::from_millis(300)).err()
    });
    let page = host(&["curl", "-sS", "--max-time", "60", "--interface", allowed, ECHO]);
    assert_eq!(page.trim(), allowed);
}

fn address_in_use_and_exhausted_pool_are_explained(cluster: &Cluster) {
    let address = "10.89.0.220";
    host(&["ip", "address", "add", address, "dev", "lo"]);
    cluster.apply(&format!(
        "{{apiVersion: networking.bulkhead.io/v1, kind: AddressPool, metadata: {{name: one}}, spec: {{addresses: [{address}], autoAssign: false}}}}"
    ));
    for (name, explanation) in [
        ("first", format!("already uses {address}")),
        ("second", "no address is free in the AddressPool one".to_owned()),
    ] {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, annotations: {{bulkhead.io/address-pool: one}}}}, \
             spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080}}]}}}}"
        ));
        let object = format!("service/{name}");
        for command in [&["why", &object][..], &["events"]] {
            wait_for(&explanation, MINUTE, || {
                cluster.ctl(command).stdout.contains(&explanation).then_some(())
            });
        }
        assert_eq!(published(cluster, &object), [""; 0]);
    }
    assert_eq!(holders(cluster, address), [""; 0]);
    host(&["ip", "address", "delete", &format!("{address}/32"), "dev", "lo"]);
    cluster.ctl_ok(&["delete", "service", "first"]);
    wait_until_published(cluster, "service/second", address);
    wait_until_served(address, "web");
    cluster.ctl_ok(&["delete", "service/second", "addresspool/one"]);
    wait_for("the address to be withdrawn", MINUTE, || {
        holders(cluster, address).is_empty().then_some(())
    });
}

fn published(cluster: &Cluster, object: &str) -> Vec<String> {
    let object = cluster.get(object);
    let entries = object["status"]["loadBalancer"]["ingress"].as_array();
    entries
        .into_iter()
        .flatten()
        .map(|entry| string_at(entry, "/ip"))
        .collect()
}

fn wait_until_published(cluster: &Cluster, object: &str, address: &str) {
    wait_for(&format!("{address} in the status of {object}"), MINUTE, || {
        (published(cluster, object) == [address]).then_some(())
    });
}

fn wait_until_served(address: &str, page: &str) {
    wait_for(&format!("`{page}` at {address}"), MINUTE, || {
        let stream = connect(address, 80, Duration::from_millis(100));
        let stream = stream.ok()?;
        // The proxy may wait for a backend on a dead node, so a new request succeeds sooner than this one.
        stream.set_read_timeout(Some(MINUTE / 12)).expect("a timeout");
        get(stream).ok().filter(|body| body == page)
    });
}

/// Returns the nodes that have this address on their interface.
fn holders(cluster: &Cluster, address: &str) -> Vec<&'static str> {
    let has_address =
        |node: &&str| !on_node(cluster, node, &["ip", "-o", "address", "show", "to", address]).is_empty();
    NODES.into_iter().filter(has_address).collect()
}

fn connect(address: &str, port: u16, limit: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(
        &SocketAddr::new(address.parse().expect("an address"), port),
        limit,
    )?;
    stream.set_read_timeout(Some(patient(MINUTE / 4)))?;
    Ok(stream)
}

/// Requests `/`, and returns the whole response.
fn request(mut stream: TcpStream) -> io::Result<String> {
    stream.write_all(b"GET / HTTP/1.0\r\nHost: example.com\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Requests `/`, and returns the last line of the response.
fn get(stream: TcpStream) -> io::Result<String> {
    Ok(request(stream)?.lines().last().unwrap_or_default().to_owned())
}

/// Runs a command in the client's network namespace.
#[track_caller]
fn host(words: &[&str]) -> String {
    let Output { code, stdout, stderr } = run(Command::new(words[0]).args(&words[1..]));
    assert_eq!(code, 0, "{words:?}: {stderr}");
    stdout
}

/// Runs a command in a node's network namespace.
#[track_caller]
pub(super) fn on_node(cluster: &Cluster, node: &str, words: &[&str]) -> String {
    let namespace = format!(
        "--net={}/netns/{node}",
        tests::leaks::directories(&cluster.name)[0]
    );
    host(&[&["nsenter", &namespace], words].concat())
}

//! ExternalName Services as backends.

use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, TcpListener};

use nix::sched::{CloneFlags, setns};
use tests::{Cluster, can_run, wait_for};

use super::{MINUTE, NODE, curl, plain_site, wait_until_served};

/// The address of the machine that hosts the nodes.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 89, 0, 1);

/// Starts a server outside the cluster that responds to one request, and returns its port.
fn serve_once() -> u16 {
    let listener = TcpListener::bind((OUTSIDE, 0)).expect("a port");
    let port = listener.local_addr().expect("its port").port();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("the proxy");
        let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.is_empty()), "a complete request head");
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(response).expect("the proxy");
    });
    port
}

/// Routes `/NAME` to an ExternalName Service in the namespace `tenant`, and removes the prefix.
fn external_name_manifests(name: &str, target: &str, port: u16) -> String {
    format!(
        "---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: tenant}}
spec: {{type: ExternalName, externalName: '{target}'}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: {name}, namespace: tenant, annotations: {{nginx.ingress.kubernetes.io/rewrite-target: /}}}}
spec:
  rules: [{{host: hello.example.com, http: {{paths: [{{path: /{name}, pathType: Prefix, backend: {{service: {{name: {name}, port: {{number: {port}}}}}}}}}]}}}}]
"
    )
}

#[test]
fn external_name_reaches_services_and_other_hosts_but_not_the_nodes_loopback() {
    let name = "external_name_reaches_services_and_other_hosts_but_not_the_nodes_loopback";
    if !can_run(name, &["ip", "nft", "curl"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let network = File::open(format!("/proc/{}/ns/net", cluster.process("node-1").pid));
    let private = std::thread::spawn(move || {
        setns(network.expect("the node's network"), CloneFlags::CLONE_NEWNET).expect("the node's network");
        TcpListener::bind("127.0.0.1:0").expect("a port")
    });
    let private = private.join().expect("a listener on the node's loopback");
    private.set_nonblocking(true).expect("a socket");
    let port = private.local_addr().expect("its port").port();

    cluster.apply(&plain_site());
    cluster.ctl_ok(&["create", "namespace", "tenant"]);
    let pod: Ipv4Addr = tests::cluster::string_at(&cluster.wait_ready("web"), "/status/podIP")
        .parse()
        .expect("an address");
    // The test's network has no DNS server. `getaddrinfo` resolves a decimal number as an address (inet_aton(3)).
    let aliases = [
        external_name_manifests("inside", "web.default.svc.cluster.local", 80),
        external_name_manifests("outside", &OUTSIDE.to_bits().to_string(), serve_once()),
        external_name_manifests("direct", &pod.to_bits().to_string(), 8080),
        external_name_manifests("local", "localhost", port),
        external_name_manifests("number", "2130706433", port),
    ];
    cluster.apply(&aliases.concat());
    wait_until_served("http", "/inside", &[]);
    wait_until_served("http", "/outside", &[]);
    assert!(
        cluster
            .ctl_ok(&["why", "-n", "tenant", "ingress/inside"])
            .contains("nothing is wrong")
    );

    wait_for("warnings about the refused names", MINUTE, || {
        let events = cluster.ctl_ok(&["events", "-A"]);
        let names = [
            "localhost".to_owned(),
            "2130706433".to_owned(),
            pod.to_bits().to_string(),
        ];
        names
            .iter()
            .all(|name| events.contains(&format!("resolve {name}")))
            .then_some(())
    });
    for path in ["/local", "/number", "/direct"] {
        assert!(curl(NODE, "http", path, &[]).1.ends_with(" 503"), "{path}");
    }
    assert_eq!(
        private.accept().err().map(|error| error.kind()),
        Some(ErrorKind::WouldBlock)
    );
    assert!(
        cluster
            .ctl(&["why", "-n", "tenant", "ingress/local"])
            .stdout
            .contains("loopback")
    );

    // The pod runs on the proxy's node, where the policy alone would not stop the proxy.
    cluster.apply("{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}");
    wait_for(
        "the refusal of an alias into a protected namespace",
        MINUTE,
        || {
            curl(NODE, "http", "/inside", &[])
                .1
                .ends_with(" 503")
                .then_some(())
        },
    );
    let why = cluster.ctl(&["why", "-n", "tenant", "ingress/inside"]).stdout;
    assert!(why.contains("has a NetworkPolicy"), "{why}");
}

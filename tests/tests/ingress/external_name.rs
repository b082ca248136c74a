//! ExternalName Services as backends.

use std::fs::File;
use std::io::ErrorKind;
use std::net::TcpListener;

use nix::sched::{CloneFlags, setns};
use tests::{Cluster, can_run, wait_for};

use super::{MINUTE, NODE, SITE, curl, wait_until_served};

/// Routes `/NAME` to an ExternalName Service in the namespace `tenant`, and removes the prefix.
fn alias(name: &str, target: &str, port: u16) -> String {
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

    cluster.apply(SITE);
    cluster.ok(&["create", "namespace", "tenant"]);
    let pod: std::net::Ipv4Addr = tests::cluster::text(&cluster.ready("web"), "/status/podIP")
        .parse()
        .expect("an address");
    // The test's network has no DNS server. `getaddrinfo` resolves a decimal number as an address (inet_aton(3)).
    let aliases = [
        alias("inside", "web.default.svc.cluster.local", 80),
        alias("outside", &pod.to_bits().to_string(), 8080),
        alias("local", "localhost", port),
        alias("number", "2130706433", port),
    ];
    cluster.apply(&aliases.concat());
    wait_until_served("http", "/inside", &[]);
    wait_until_served("http", "/outside", &[]);
    assert!(
        cluster
            .ok(&["why", "-n", "tenant", "ingress/inside"])
            .contains("nothing is wrong")
    );

    wait_for("warnings about both loopback names", MINUTE, || {
        let events = cluster.ok(&["events", "-A"]);
        (events.contains("resolve localhost") && events.contains("resolve 2130706433")).then_some(())
    });
    for path in ["/local", "/number"] {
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
}

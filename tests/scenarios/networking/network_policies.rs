//! NetworkPolicies between real pods on two nodes. Allowed clients connect from their first packet, and other clients never connect.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use tests::cluster::string_at;
use tests::{Cluster, can_run, patient_seconds, wait_for};

/// A server on each node behind a Service. Policies deny all traffic except from pods labelled `is: friend` to the servers.
const PROTECTED_SERVERS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny-all}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends-in}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress: [{from: [{podSelector: {matchLabels: {is: friend}}}], ports: [{port: http}]}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends-out}
spec:
  podSelector: {matchLabels: {is: friend}}
  policyTypes: [Egress]
  egress: [{to: [{podSelector: {matchLabels: {app: server}}}], ports: [{port: http}]}]
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {selector: {app: server}, ports: [{port: 8000, targetPort: http}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: server}
spec:
  selector: {matchLabels: {app: server}}
  template:
    metadata: {labels: {app: server}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: hello:1
          command: [sh, -c, 'echo welcome > /www/index.html; exec httpd -f -p 80 -h /www']
          ports: [{name: http, containerPort: 80}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
"#;

/// Returns a pod that requests the server once, immediately after its start. It also reaches DNS over UDP and TCP, which no policy
/// mentions.
fn client_pod(name: &str, node: &str, is: &str) -> String {
    // A blocked client waits for the whole timeout.
    let seconds = if is == "friend" {
        patient_seconds(2)
    } else {
        "2".to_owned()
    };
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{is: {is}}}}}\nspec:\n  restartPolicy: Never\n  \
         terminationGracePeriodSeconds: 1\n  nodeSelector: {{kubernetes.io/hostname: {node}}}\n  containers:\n  - name: main\n    image: hello:1\n    \
         command: [sh, -c, 'timeout {seconds} wget -q -O - http://server:8000/ && nc -w 2 10.96.0.10 53 </dev/null || exit 1']\n"
    )
}

#[test]
fn policies_apply_from_a_pods_first_packet() {
    if !can_run("policies_apply_from_a_pods_first_packet", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(PROTECTED_SERVERS);
    cluster.wait_all_ready("app=server", 2, Duration::from_secs(60));
    let nodes = ["node-1", "node-2"];
    let clients = |round: &str| {
        let all = nodes.iter().flat_map(|node| {
            let friends =
                (0..3).map(move |number| (format!("friend-{round}-{node}-{number}"), *node, "friend"));
            friends.chain([(format!("stranger-{round}-{node}"), *node, "stranger")])
        });
        let all: Vec<_> = all.collect();
        cluster.apply(
            &all.iter()
                .map(|(name, node, is)| client_pod(name, node, is))
                .collect::<String>(),
        );
        for (name, _, is) in &all {
            let wanted = if *is == "friend" { "Succeeded" } else { "Failed" };
            assert_eq!(
                cluster.wait_for_final_phase(name),
                wanted,
                "{name}: {}",
                cluster.ctl_ok(&["logs", name])
            );
        }
        for (name, ..) in &all {
            cluster.ctl_ok(&["delete", &format!("pod/{name}")]);
        }
    };
    clients("one");
    let server = string_at(&cluster.list("pods", "app=server")[0], "/metadata/name");
    let why = cluster.ctl_ok(&["why", &format!("pod/{server}")]);
    assert!(why.contains("deny-all") && why.contains("friends-in"), "{why}");
    let shown = cluster.ctl_ok(&["describe", "networkpolicy/friends-in"]);
    assert!(
        shown.contains(&server) && shown.contains("pods is=friend"),
        "{shown}"
    );
    let table = cluster.ctl_ok(&["get", "netpol"]);
    assert!(
        table.contains("POD-SELECTOR") && table.contains("app=server"),
        "{table}"
    );
    // The rules stay in place when agents are killed, and restarted agents take them over.
    for node in nodes {
        cluster.kill(node);
    }
    cluster.bring_up();
    clients("two");
}

/// A pod on the second node, behind a Service and an Ingress.
const SITE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 0
  containers:
    - name: web
      image: hello:1
      command: [httpd, -f, -p, '8080', -h, /www]
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules: [{host: web.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
";

/// Returns whether a request succeeds within a second.
fn is_served(address: &str) -> bool {
    let request = || -> std::io::Result<bool> {
        let limit = Duration::from_secs(1);
        let mut stream = TcpStream::connect_timeout(&address.parse().expect("an address"), limit)?;
        stream.set_read_timeout(Some(limit))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\nConnection: close\r\n\r\n")?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        Ok(status.ends_with(b" 200"))
    };
    request().unwrap_or(false)
}

#[test]
fn documented_policies_admit_the_ingress_controller_of_every_node() {
    let name = "documented_policies_admit_the_ingress_controller_of_every_node";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(SITE);
    cluster.wait_ready("web");
    let limit = Duration::from_secs(30);
    let (far_ingress, far_node_port, near_ingress) = ("10.89.0.11:80", "10.89.0.11:30080", "10.89.0.12:80");
    let manual = std::fs::read_to_string(tests::machine::root().join("docs/concepts/networking.md"))
        .expect("the manual");
    let mut examples = manual
        .split("```yaml\n")
        .filter_map(|rest| rest.split("```").next());
    let by_label = examples.find(|example| example.contains("name: allow-ingress"));
    let policy = |peer: &str| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: allow-ingress}}, \
             spec: {{podSelector: {{}}, ingress: [{{from: [{peer}]}}]}}}}"
        )
    };
    let by_address = policy("{ipBlock: {cidr: 10.89.0.11/32}}");
    for recipe in [by_address.as_str(), by_label.expect("an example")] {
        cluster.apply(&policy("{namespaceSelector: {}}"));
        wait_for("the policy", limit, || (!is_served(far_node_port)).then_some(()));
        for target in ["ingress/web", "service/web"] {
            let why = cluster.ctl_ok(&["why", target]);
            assert!(
                why.contains("NetworkPolicy allow-ingress blocks") && why.contains("node-1"),
                "{why}"
            );
        }
        cluster.apply(recipe);
        for address in [far_node_port, far_ingress, near_ingress] {
            wait_for(address, limit, || is_served(address).then_some(()));
        }
        for target in ["ingress/web", "service/web"] {
            let why = cluster.ctl_ok(&["why", target]);
            assert!(why.contains("nothing is wrong"), "{why}");
        }
    }
}

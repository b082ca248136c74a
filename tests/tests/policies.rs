//! NetworkPolicies between real pods of two nodes: who is let in is let in from the first packet on, and others never are.

use std::time::Duration;

use tests::cluster::text;
use tests::{Cluster, can_run, wait_for};

/// A server on each node behind a Service, and nothing that passes but from friends to it.
const CLOSED: &str = r#"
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

/// A pod that asks the server once, as the first thing that it does. No policy speaks of the name server, which it reaches by UDP and then by TCP.
fn client(name: &str, node: &str, is: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{is: {is}}}}}\nspec:\n  restartPolicy: Never\n  \
         terminationGracePeriodSeconds: 1\n  nodeSelector: {{kubernetes.io/hostname: {node}}}\n  containers:\n  - name: main\n    image: hello:1\n    \
         command: [sh, -c, 'timeout 2 wget -q -O - http://server:8000/ && nc -w 2 10.96.0.10 53 </dev/null || exit 1']\n"
    )
}

/// The phase in which a client ended.
fn end(cluster: &Cluster, name: &str) -> String {
    wait_for("the client's end", Duration::from_secs(30), || {
        let phase = text(&cluster.get(&format!("pod/{name}")), "/status/phase");
        matches!(phase.as_str(), "Succeeded" | "Failed").then_some(phase)
    })
}

#[test]
fn friends_are_let_in_from_their_first_packet_on_and_strangers_never() {
    if !can_run(
        "friends_are_let_in_from_their_first_packet_on_and_strangers_never",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(CLOSED);
    cluster.all_ready("app=server", 2, Duration::from_secs(60));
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
                .map(|(name, node, is)| client(name, node, is))
                .collect::<String>(),
        );
        for (name, _, is) in &all {
            let wanted = if *is == "friend" { "Succeeded" } else { "Failed" };
            assert_eq!(
                end(&cluster, name),
                wanted,
                "{name}: {}",
                cluster.ok(&["logs", name])
            );
        }
        for (name, ..) in &all {
            cluster.ok(&["delete", &format!("pod/{name}")]);
        }
    };
    clients("one");
    let server = text(&cluster.list("pods", "app=server")[0], "/metadata/name");
    let why = cluster.ok(&["why", &format!("pod/{server}")]);
    assert!(why.contains("deny-all") && why.contains("friends-in"), "{why}");
    let shown = cluster.ok(&["describe", "networkpolicy/friends-in"]);
    assert!(
        shown.contains(&server) && shown.contains("pods is=friend"),
        "{shown}"
    );
    let table = cluster.ok(&["get", "netpol"]);
    assert!(
        table.contains("POD-SELECTOR") && table.contains("app=server"),
        "{table}"
    );
    // Agents that are killed leave it as it is, and those that come take it over.
    for node in nodes {
        cluster.kill(node);
    }
    cluster.bring_up();
    clients("two");
}

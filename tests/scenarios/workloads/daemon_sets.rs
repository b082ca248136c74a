//! DaemonSets, with a log shipper as the example.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, ImageRoot, can_run, machine, timeout_flag, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a DaemonSet that logs its node's name and mounts the logs of all nodes from `logs`.
fn manifest(revision: u32, logs: &str) -> String {
    format!(
        "apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: shipper}}
spec:
  selector: {{matchLabels: {{app: shipper}}}}
  template:
    metadata: {{labels: {{app: shipper}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: hello:1
        command: [sh, -c, 'echo revision {revision} on $NODE; exec sleep 3600']
        env:
        - {{name: NODE, valueFrom: {{fieldRef: {{fieldPath: spec.nodeName}}}}}}
        - {{name: MEBIBYTES, valueFrom: {{resourceFieldRef: {{resource: limits.memory, divisor: 1Mi}}}}}}
        resources: {{limits: {{memory: 64Mi}}}}
        volumeMounts:
        - {{name: logs, mountPath: /logs, readOnly: true}}
        - {{name: pod, mountPath: /etc/pod}}
        - {{name: account, mountPath: /etc/account}}
      volumes:
      - name: logs
        hostPath: {{path: {logs}, type: Directory}}
      - name: pod
        downwardAPI: {{items: [{{path: labels, fieldRef: {{fieldPath: metadata.labels}}}}]}}
      - name: account
        projected:
          sources:
          - serviceAccountToken: {{path: token}}
          - configMap: {{name: kube-root-ca.crt}}
          - downwardAPI: {{items: [{{path: namespace, fieldRef: {{fieldPath: metadata.namespace}}}}]}}
"
    )
}

/// Joins a deleted node again. Its agent starts with the next `bring_up`.
fn rejoin_node(cluster: &Cluster, node: &str) {
    let token = cluster.ctl_ok(&["token", "create", "--name", node]);
    let command = cluster.process(node).command;
    let own = command
        .chunks(2)
        .skip(1)
        .filter(|pair| ["--data-dir", "--config-dir"].contains(&&*pair[0]));
    let output = Command::new(machine::binaries().join("bulkhead-agent"))
        .args(["join", "--server", "10.89.0.1:7443", "--name", node])
        .args(["--token", token.trim()])
        .args(own.flatten())
        .output()
        .expect("bulkhead-agent");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
}

fn pod_names(pods: &[Value]) -> Vec<String> {
    pods.iter().map(|pod| string_at(pod, "/metadata/name")).collect()
}

#[test]
fn daemon_set_runs_a_pod_on_every_node_including_new_ones() {
    let name = "daemon_set_runs_a_pod_on_every_node_including_new_ones";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 3);
    let logs = format!("/var/log/bulkhead/{}", cluster.name);
    cluster.kill_node("node-3");
    cluster.ctl_ok(&["delete", "node/node-3"]);
    cluster.apply(&manifest(1, &logs));
    cluster.wait_all_ready("app=shipper", 2, MINUTE);
    rejoin_node(&cluster, "node-3");
    cluster.bring_up();
    let first = cluster.wait_all_ready("app=shipper", 3, MINUTE);
    for pod in &first {
        let (name, node) = (string_at(pod, "/metadata/name"), string_at(pod, "/spec/nodeName"));
        let script = "echo $NODE $MEBIBYTES; cat /etc/account/namespace; echo; grep -rh revision /logs/$NODE; ls /etc/account";
        let seen = cluster.ctl_ok(&["exec", &name, "--", "sh", "-c", script]);
        for expected in [
            format!("{node} 64\ndefault\n"),
            format!("revision 1 on {node}\n"),
            "ca.crt\nnamespace\ntoken\n".to_owned(),
        ] {
            assert!(seen.contains(&expected), "{expected} in {seen}");
        }
    }
    // Downward API files are updated while the pod runs.
    let pod = &pod_names(&first)[0];
    cluster.ctl_ok(&["label", "pod", pod, "stage=live"]);
    wait_for("the new label in the pod", MINUTE, || {
        let labels = cluster.ctl_ok(&["exec", pod, "--", "cat", "/etc/pod/labels"]);
        labels.lines().any(|line| line == "stage=\"live\"").then_some(())
    });

    cluster.apply(&manifest(2, &logs));
    cluster.ctl_ok(&["rollout", "status", "ds/shipper", &timeout_flag(60)]);
    let second = cluster.wait_all_ready("app=shipper", 3, MINUTE);
    assert!(
        pod_names(&second)
            .iter()
            .all(|name| !pod_names(&first).contains(name))
    );
    assert!(
        cluster
            .ctl_ok(&["logs", "ds/shipper"])
            .starts_with("revision 2 on node-")
    );
    cluster.ctl_ok(&["rollout", "undo", "ds/shipper"]);
    cluster.ctl_ok(&["rollout", "status", "ds/shipper", &timeout_flag(60)]);
    assert!(
        cluster
            .ctl_ok(&["logs", "ds/shipper"])
            .starts_with("revision 1 on node-")
    );

    let refused = cluster.ctl(&["drain", "node-1"]);
    assert_ne!(refused.code, 0);
    assert!(
        refused.stderr.contains("--ignore-daemonsets"),
        "{}",
        refused.stderr
    );
    cluster.ctl_ok(&["drain", "node-1", "--ignore-daemonsets"]);
    assert_eq!(cluster.wait_all_ready("app=shipper", 3, MINUTE).len(), 3);
}

/// rsyslog tails the logs of its node's talker pods and forwards each line with the node's name. It stores its read position on the node.
const RSYSLOG: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: rsyslog}
data:
  rsyslog.conf: |
    global(workDirectory="/state")
    module(load="imfile")
    template(name="line" type="list") {
      constant(value=`echo $NODE`) constant(value=" ") property(name="msg") constant(value="\n")
    }
    ruleset(name="ship") { action(type="omfwd" target="10.89.0.1" port="PORT" protocol="tcp" template="line") }
    input(type="imfile" file="/logs/*talker*/main/*.log" tag="pod" ruleset="ship")
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: rsyslog}
spec:
  selector: {matchLabels: {app: rsyslog}}
  template:
    metadata: {labels: {app: rsyslog}}
    spec:
      containers:
      - name: main
        image: rsyslog:1
        command: [/bin/rsyslogd, -n, -iNONE, -f, /etc/rsyslog/rsyslog.conf]
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        volumeMounts:
        - {name: config, mountPath: /etc/rsyslog}
        - {name: logs, mountPath: /logs, subPathExpr: $(NODE)/pods, readOnly: true}
        - {name: state, mountPath: /state, subPathExpr: $(NODE)}
      volumes:
      - {name: config, configMap: {name: rsyslog}}
      - {name: logs, hostPath: {path: LOGS, type: Directory}}
      - {name: state, hostPath: {path: STATE, type: DirectoryOrCreate}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: talker}
spec:
  selector: {matchLabels: {app: talker}}
  template:
    metadata: {labels: {app: talker}}
    spec:
      containers:
      - name: main
        image: hello:1
        command: [sh, -c, 'n=0; while :; do echo $NODE $n; n=$((n + 1)); sleep 0.05; done']
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
"#;

/// The server that receives the shippers' lines.
struct Collector {
    listener: TcpListener,
    /// Each connection with all the bytes that it has delivered.
    connections: Vec<(TcpStream, Vec<u8>)>,
}

impl Collector {
    /// Returns the numbers of the lines that have arrived from a node.
    fn received_line_numbers(&mut self, node: &str) -> BTreeSet<usize> {
        let is_for_now = |error: std::io::Error| assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
        while let Ok((stream, _)) = self.listener.accept().map_err(is_for_now) {
            stream.set_nonblocking(true).expect("a connection");
            self.connections.push((stream, Vec::new()));
        }
        let mut numbers = BTreeSet::new();
        for (stream, bytes) in &mut self.connections {
            stream.read_to_end(bytes).map_or_else(is_for_now, drop);
            let text = String::from_utf8_lossy(bytes);
            for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
                let words: Vec<&str> = line.split_whitespace().collect();
                let [shipper, _time, "stdout", "F", talker, number] = words[..] else {
                    panic!("no line of a talker's log: {line}");
                };
                assert_eq!(shipper, talker, "a line was shipped by another node");
                if shipper == node {
                    numbers.insert(number.parse().expect("a number"));
                }
            }
        }
        numbers
    }
}

#[test]
fn rsyslog_daemon_set_loses_no_line_during_a_rolling_update() {
    let name = "rsyslog_daemon_set_loses_no_line_during_a_rolling_update";
    if !can_run(name, &["ip", "nft", "ldd", "rsyslogd"]) {
        return;
    }
    let cluster = Cluster::up(1, 3);
    let image = ImageRoot::new(&cluster, "rsyslog-image");
    let program = machine::which("rsyslogd").expect("rsyslogd is installed");
    image.add_program(&program, Path::new("/bin/rsyslogd"));
    for module in ["imfile", "lmnet", "lmnetstrms", "lmnsd_ptcp", "lmtcpclt"] {
        let module = Path::new("/usr/lib/x86_64-linux-gnu/rsyslog").join(format!("{module}.so"));
        image.add_program(&module, &module);
    }
    image.import(&cluster, "rsyslog:1");
    let listener = TcpListener::bind("10.89.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("a port");
    cluster.apply(
        &RSYSLOG
            .replace("PORT", &listener.local_addr().expect("a port").port().to_string())
            .replace("LOGS", &format!("/var/log/bulkhead/{}", cluster.name))
            .replace("STATE", &cluster.directory().join("state").display().to_string()),
    );
    let mut collector = Collector {
        listener,
        connections: Vec::new(),
    };
    // Waits until all lines logged so far have arrived, and at least one more.
    let mut all_arrives = || {
        for pod in cluster.wait_all_ready("app=talker", 3, MINUTE) {
            let node = string_at(&pod, "/spec/nodeName");
            let line_count = cluster
                .ctl_ok(&["logs", &string_at(&pod, "/metadata/name")])
                .lines()
                .count();
            wait_for(&format!("{line_count} lines of {node}"), MINUTE, || {
                let lines = collector.received_line_numbers(&node);
                (0..=line_count)
                    .all(|number| lines.contains(&number))
                    .then_some(())
            });
        }
    };
    all_arrives();
    let first = pod_names(&cluster.wait_all_ready("app=rsyslog", 3, MINUTE));
    cluster.ctl_ok(&["rollout", "restart", "ds/rsyslog"]);
    cluster.ctl_ok(&["rollout", "status", "ds/rsyslog", &timeout_flag(60)]);
    let second = pod_names(&cluster.wait_all_ready("app=rsyslog", 3, MINUTE));
    assert!(second.iter().all(|name| !first.contains(name)), "{second:?}");
    all_arrives();
}

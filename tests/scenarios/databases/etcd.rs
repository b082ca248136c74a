//! A three-member etcd cluster whose members find each other by their pods' DNS names.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tests::{Cluster, ImageRoot, PowerCut, machine, power};

use super::writer::{Writer, wait_for_all_rows};
use super::{TIMEOUT, pod_field, roll_out, wait_for_lost_node};

const MACHINES: [&str; 4] = ["node-1", "node-2", "node-3", "controller-1"];
const MEMBERS: [&str; 3] = ["etcd-0", "etcd-1", "etcd-2"];
/// The timeout for connecting and for a response, because a powered-off machine sends neither.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

const STATEFUL_SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  replicas: 3
  serviceName: peers
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      terminationGracePeriodSeconds: 5
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: etcd}}}
      containers:
        - name: main
          image: etcd:1
          env:
            - {name: ROUND, value: 'NUMBER'}
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          command:
            - /bin/etcd
            - --name=$(POD)
            - --data-dir=/data/etcd
            - --listen-peer-urls=http://0.0.0.0:2380
            - --listen-client-urls=http://0.0.0.0:2379
            - --initial-advertise-peer-urls=http://$(POD).peers:2380
            - --advertise-client-urls=http://$(POD).peers:2379
            - --initial-cluster=etcd-0=http://etcd-0.peers:2380,etcd-1=http://etcd-1.peers:2380,etcd-2=http://etcd-2.peers:2380
            - --heartbeat-interval=50
            - --election-timeout=500
          readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: peers}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: etcd}
  ports: [{port: 2380}]
---
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  type: NodePort
  selector: {app: etcd}
  ports: [{port: 2379, nodePort: 30379}]
";

#[test]
fn etcd_loses_no_key_in_a_rolling_update_or_power_cuts() {
    let name = "etcd_loses_no_key_in_a_rolling_update_or_power_cuts";
    if !power::can_cut_power(name, &["ldd", "etcd"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 3, &[]);
    power::move_to_loop_disks(&cluster, &MACHINES);
    let image = ImageRoot::new(&cluster, "etcd-image");
    image.add_program(
        &machine::which("etcd").expect("etcd is installed"),
        Path::new("/bin/etcd"),
    );
    image.import(&cluster, "etcd:1");
    cluster.apply(&STATEFUL_SET.replace("NUMBER", "0"));
    cluster.wait_all_ready("app=etcd", 3, TIMEOUT);
    let writer = start_writer();
    writer.wait_for_progress("at first");

    roll_out(&cluster, "etcd", &STATEFUL_SET.replace("NUMBER", "1"));
    writer.wait_for_progress("after the update");
    PowerCut::now(&cluster, &MACHINES).power_on();
    writer.wait_for_progress("after all machines were off");
    if machine::chaos_rounds().is_some() {
        for member in MEMBERS {
            check_member_outage(&cluster, &writer, member);
        }
    }

    let acknowledged = writer.finish();
    for member in MEMBERS {
        wait_for_all_rows(member, &acknowledged, || local_keys(&cluster, member));
    }
}

/// Powers one member off. The others keep serving, and the member catches up when its node returns.
fn check_member_outage(cluster: &Cluster, writer: &Writer, member: &str) {
    cluster.wait_all_ready("app=etcd", 3, TIMEOUT);
    let [uid, node] = ["/metadata/uid", "/spec/nodeName"].map(|pointer| pod_field(cluster, member, pointer));
    let cut = PowerCut::now(cluster, &[&node]);
    wait_for_lost_node(cluster, member, &uid, &node);
    writer.wait_for_progress("while a node is lost");
    cut.power_on();
    wait_for_all_rows(member, &writer.acknowledged(), || local_keys(cluster, member));
    assert_eq!(pod_field(cluster, member, "/metadata/uid"), uid);
}

/// Writes through a node port, and switches to the next node after a failure.
fn start_writer() -> Writer {
    let mut node = 0;
    Writer::start(move |row| {
        // Keys are base64, and any eight digits are valid base64.
        let put = json!({"key": format!("{row:08}"), "value": "cm93"});
        let is_written =
            call_gateway((Ipv4Addr::new(10, 89, 0, 11 + node), 30379).into(), "put", &put).is_some();
        if !is_written {
            node = (node + 1) % 3;
        }
        is_written
    })
}

/// Returns the keys in a member's own store, without consulting the others.
fn local_keys(cluster: &Cluster, member: &str) -> Option<BTreeSet<u64>> {
    let address: Ipv4Addr = pod_field(cluster, member, "/status/podIP").parse().ok()?;
    // The range from a zero byte to a zero byte means all keys.
    let all = json!({"key": "AA==", "range_end": "AA==", "keys_only": true, "serializable": true});
    let answer = call_gateway((address, 2379).into(), "range", &all)?;
    let keys = answer["kvs"].as_array().into_iter().flatten();
    let number = |pair: &Value| pair["key"].as_str().and_then(|key| key.parse::<u64>().ok());
    Some(keys.map(|pair| number(pair).expect("a key of ours")).collect())
}

/// Calls etcd's JSON gateway. Returns `None` on any failure.
fn call_gateway(server: SocketAddr, call: &str, request: &Value) -> Option<Value> {
    let mut stream = TcpStream::connect_timeout(&server, REQUEST_TIMEOUT).ok()?;
    stream
        .set_read_timeout(Some(REQUEST_TIMEOUT))
        .expect("a time-out");
    let body = request.to_string();
    let request = format!(
        "POST /v3/kv/{call} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1) == Some("200")).then(|| serde_json::from_str(body).ok())?
}

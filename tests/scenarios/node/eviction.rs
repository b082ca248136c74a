//! A node under disk or memory pressure accepts no new pods, and evicts as few pods as necessary.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{is_ready, string_at};
use tests::{Cluster, SmallDisk, can_run, leaks, wait_for};

const TOOLS: &[&str] = &["ip", "nft"];
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a pod with an emptyDir on the node's disk. `spec` and `container` are extra fields, each ending with a comma.
fn pod(name: &str, spec: &str, container: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 600, {spec} \
         volumes: [{{name: data, emptyDir: {{}}}}], containers: [{{name: main, image: 'hello:1', {container} \
         command: [sh, -c, 'echo hello; trap exit TERM; sleep 3600 & wait'], volumeMounts: [{{name: data, mountPath: /data}}]}}]}}}}\n"
    )
}

/// Restarts the stopped agent with these eviction thresholds.
fn start_agent(cluster: &Cluster, thresholds: &str, seconds: &str) {
    let settings = [
        ("BULKHEAD_EVICTION_HARD", thresholds),
        ("BULKHEAD_PRESSURE_SECONDS", seconds),
    ];
    let output = cluster.bring_up_with(&settings);
    assert_eq!(output.code, 0, "{output:?}");
}

fn true_condition<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut conditions = object["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == name && condition["status"] == "True")
}

#[track_caller]
fn wait_for_eviction(cluster: &Cluster, name: &str, resource: &str) -> Value {
    let pod = wait_for(&format!("the eviction of {name}"), TIMEOUT, || {
        let pod = cluster.get(&format!("pod/{name}"));
        (string_at(&pod, "/status/phase") == "Failed").then_some(pod)
    });
    assert_eq!(string_at(&pod, "/status/reason"), "Evicted");
    let message = string_at(&pod, "/status/message");
    assert!(
        message.starts_with(&format!("The node was low on resource: {resource}.")),
        "{message}"
    );
    assert!(true_condition(&pod, "DisruptionTarget").is_some(), "{pod}");
    pod
}

#[test]
fn pod_that_fills_the_disk_is_evicted_and_the_node_recovers() {
    if !can_run("pod_that_fills_the_disk_is_evicted_and_the_node_recovers", TOOLS) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.kill("node-1");
    let [_, data, _] = leaks::directories(&cluster.name);
    let disk = SmallDisk::mount_over(&Path::new(&data).join("node-1/data"), "96m,nr_inodes=8000");
    start_agent(&cluster, "nodefs.available<30Mi,nodefs.inodesFree<25%", "0");
    let modest = pod("modest", "", "resources: {requests: {ephemeral-storage: 40Mi}},");
    cluster.apply(&[modest, pod("greedy", "", ""), pod("many", "", "")].concat());
    let write = |name: &str, script: &str| {
        cluster.wait_ready(name);
        cluster.ctl(&["exec", name, "--", "sh", "-c", script]).code
    };
    assert_eq!(write("modest", "dd if=/dev/zero of=/data/file bs=1M count=36"), 0);
    // Fill the disk completely, so that the agent cannot write to its ledger either.
    assert_ne!(write("greedy", "dd if=/dev/zero of=/data/file bs=1M"), 0);
    wait_for_eviction(&cluster, "greedy", "ephemeral-storage");
    wait_for("the evicted pod's disk space to be freed", TIMEOUT, || {
        (disk.free_bytes() > 30 << 20).then_some(())
    });
    // The eviction may interrupt this command.
    write("many", "cd /data; seq 6000 | xargs touch");
    wait_for_eviction(&cluster, "many", "inodes");
    cluster.apply(&pod("later", "", ""));
    cluster.wait_ready("later");
    assert!(is_ready(&cluster.get("pod/modest")));
    cluster.ctl_ok(&["delete", "pod/modest", "pod/greedy", "pod/many", "pod/later"]);
    cluster.stop("node-1");
}

#[test]
fn oversized_claim_evicts_only_its_writer_and_keeps_its_data() {
    if !can_run("oversized_claim_evicts_only_its_writer_and_keeps_its_data", TOOLS) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.kill("node-1");
    let [_, data, _] = leaks::directories(&cluster.name);
    let disk = SmallDisk::mount_over(&Path::new(&data).join("node-1/data"), "96m");
    start_agent(&cluster, "nodefs.available<40Mi", "0");
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: small}, \
                 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}\n";
    let writer = pod("writer", "", "").replace("emptyDir: {}", "persistentVolumeClaim: {claimName: small}");
    cluster.apply(&[claim, &writer, &pod("innocent", "", "")].concat());
    let write = |name: &str, mebibytes: u32| {
        cluster.wait_ready(name);
        let script = format!("busybox fallocate -l {mebibytes}M /data/file");
        cluster.ctl(&["exec", name, "--", "sh", "-c", &script])
    };
    assert_eq!(write("innocent", 4).code, 0);
    write("writer", 60); // the eviction may interrupt the exec
    let message = string_at(
        &wait_for_eviction(&cluster, "writer", "ephemeral-storage"),
        "/status/message",
    );
    assert!(
        message.contains("PersistentVolumeClaim default/small"),
        "{message}"
    );
    wait_for("`ctl why` to name the claim", TIMEOUT, || {
        let why = cluster.ctl(&["why", "node/node-1"]).stdout;
        why.contains("pvc/small in default uses about").then_some(())
    });

    // The agent logs that it found no pod to evict, also after a restart that follows the writer's deletion.
    cluster.ctl_ok(&["delete", "pod/writer"]);
    cluster.kill("node-1");
    let [.., logs] = leaks::directories(&cluster.name);
    let rounds = || {
        let log = std::fs::read_to_string(Path::new(&logs).join("node-1.log")).expect("the agent's log");
        log.matches("no pod is evicted").count()
    };
    let before = rounds();
    start_agent(&cluster, "nodefs.available<40Mi", "0");
    wait_for("an eviction round", TIMEOUT, || (rounds() > before).then_some(()));
    assert!(is_ready(&cluster.get("pod/innocent")));
    assert!(disk.free_bytes() < 40 << 20, "the claim's data is kept");
    cluster.ctl_ok(&["delete", "pod/innocent"]);
    cluster.stop("node-1");
}

#[test]
fn memory_pressure_evicts_in_order_and_blocks_scheduling() {
    if !can_run("memory_pressure_evicts_in_order_and_blocks_scheduling", TOOLS) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let class =
        "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 10}\n";
    let pods = [
        pod("above", "priorityClassName: high,", ""),
        pod("within", "", "resources: {requests: {memory: 64Mi}},"),
        pod("critical", "priorityClassName: system-node-critical,", ""),
    ];
    cluster.apply(&[class, &pods.concat()].concat());
    for name in ["above", "within", "critical"] {
        cluster.wait_ready(name);
    }
    cluster.kill("node-1");
    // This threshold stays exceeded, whichever pods are evicted.
    start_agent(&cluster, "memory.available<100%", "60");
    let ends = ["above", "within"].map(|name| {
        let pod = wait_for_eviction(&cluster, name, "memory");
        string_at(&pod, "/status/containerStatuses/0/state/terminated/finishedAt")
    });
    assert!(ends[0] < ends[1], "{ends:?}");
    assert_eq!(cluster.ctl_ok(&["logs", "above"]), "hello\n");
    assert!(true_condition(&cluster.get("node/node-1"), "MemoryPressure").is_some());
    cluster.apply(&pod("new", "", ""));
    let why = cluster.ctl(&["why", "pod/new"]).stdout;
    assert!(why.contains("with MemoryPressure"), "{why}");
    assert!(is_ready(&cluster.get("pod/critical")));
}

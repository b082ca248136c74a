//! A pod that is marked at-most-once never runs twice, whatever happens to its node.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tests::cluster::{is_ready, string_at};
use tests::{Cluster, can_run, kernel, wait_for};

/// The time limit for a termination, a replacement or a recovery on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A file in a directory that all nodes on this machine share. Each running container repeatedly appends a line with the id of
/// its run.
struct HeartbeatFile(PathBuf);

impl HeartbeatFile {
    fn new(cluster: &Cluster) -> Self {
        let path = cluster.directory().join("shared");
        fs::create_dir(&path).expect("a directory");
        fs::write(path.join("beats"), "").expect("a file");
        // Each pod has its own user ids.
        fs::set_permissions(path.join("beats"), fs::Permissions::from_mode(0o666)).expect("its mode");
        Self(path)
    }

    /// Returns the run ids in file order. Each appears once unless two runs overlapped.
    fn run_ids(&self) -> Vec<String> {
        let text = fs::read_to_string(self.0.join("beats")).expect("the file");
        let mut runs: Vec<String> = text.lines().map(str::to_owned).collect();
        runs.dedup();
        runs
    }

    fn assert_no_overlap(&self) {
        let runs = self.run_ids();
        assert!(has_no_overlap(&runs), "two ran at the same time: {runs:?}");
    }
}

fn has_no_overlap(runs: &[String]) -> bool {
    let each: BTreeSet<&String> = runs.iter().collect();
    each.len() == runs.len()
}

#[test]
fn overlap_check_detects_interleaved_runs() {
    let runs = |names: &[&str]| -> Vec<String> { names.iter().map(|&name| name.to_owned()).collect() };
    assert!(has_no_overlap(&runs(&["a", "b", "c"])));
    assert!(!has_no_overlap(&runs(&["a", "b", "a"])));
}

/// Returns a pod template whose program appends to the shared file and ignores SIGTERM.
fn template(shared: &Path) -> String {
    format!(
        "labels: {{app: only}}\n      annotations: {{bulkhead.io/at-most-once: \"true\"}}\n    spec:\n      \
         terminationGracePeriodSeconds: 2\n      containers:\n        - name: main\n          image: hello:1\n          \
         command: [sh, -c]\n          args:\n            - |\n              \
         run=$(cat /proc/sys/kernel/random/uuid)\n              \
         while echo $run >>/shared/beats; do sleep 0.05; done\n          \
         volumeMounts: [{{name: shared, mountPath: /shared}}]\n      \
         volumes: [{{name: shared, hostPath: {{path: {}, type: Directory}}}}]\n",
        shared.display()
    )
}

fn deployment(shared: &Path) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata:\n  name: only\nspec:\n  replicas: 1\n  \
         strategy: {{type: Recreate}}\n  selector:\n    matchLabels: {{app: only}}\n  template:\n    metadata:\n      {}",
        template(shared)
    )
}

/// Sets the link between a node and the controllers up or down.
fn set_link_state(cluster: &Cluster, node: &str, state: &str) {
    let number = node.trim_start_matches("node-");
    let port = format!("bhb-{}-{number}", cluster.name);
    let set = Command::new("ip").args(["link", "set", &port, state]).status();
    assert!(set.expect("ip").success(), "{port} {state}");
}

fn signal(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("it runs");
}

/// Waits for the single ready pod, and returns it with the pid of its container.
fn wait_for_single_pod(cluster: &Cluster) -> (Value, i32) {
    let pod = cluster.wait_all_ready("app=only", 1, TIMEOUT).remove(0);
    let processes = cluster.container_pids(&pod);
    assert_eq!(processes.len(), 1, "{processes:?}");
    (pod, processes[0])
}

fn node_of(pod: &Value) -> String {
    string_at(pod, "/spec/nodeName")
}

/// Injects a fault into the pod's node. The container must terminate itself before its replacement starts elsewhere.
fn assert_fenced_then_replaced(
    cluster: &Cluster,
    shared: &HeartbeatFile,
    what: &str,
    inject_fault: impl FnOnce(&str),
) -> String {
    println!("{what}");
    let (first, process) = wait_for_single_pod(cluster);
    let (node, begun) = (node_of(&first), shared.run_ids().len());
    inject_fault(&node);
    wait_for(&format!("{what}: the container to exit"), TIMEOUT, || {
        (!kernel::is_running(process)).then_some(())
    });
    let second = wait_for(&format!("{what}: another pod elsewhere"), TIMEOUT, || {
        let pods = cluster.list("pods", "app=only");
        assert!(pods.len() <= 1, "{what}: two pods exist at once");
        pods.into_iter().find(|pod| is_ready(pod) && node_of(pod) != node)
    });
    assert_ne!(
        string_at(&second, "/metadata/uid"),
        string_at(&first, "/metadata/uid")
    );
    wait_for(
        &format!("{what}: a heartbeat of the replacement"),
        TIMEOUT,
        || (shared.run_ids().len() > begun).then_some(()),
    );
    shared.assert_no_overlap();
    node
}

fn wait_for_ready_nodes(cluster: &Cluster) {
    wait_for("all nodes ready", TIMEOUT, || {
        let nodes: Value = serde_json::from_str(&cluster.ctl_ok(&["get", "nodes", "-o", "json"])).ok()?;
        nodes["items"].as_array()?.iter().all(is_ready).then_some(())
    });
}

#[test]
fn at_most_once_pod_is_fenced_before_its_replacement_starts() {
    if !can_run(
        "at_most_once_pod_is_fenced_before_its_replacement_starts",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let shared = HeartbeatFile::new(&cluster);
    cluster.apply(&deployment(&shared.0));

    let node = assert_fenced_then_replaced(&cluster, &shared, "the node is cut off", |node| {
        set_link_state(&cluster, node, "down");
    });
    set_link_state(&cluster, &node, "up");
    wait_for_ready_nodes(&cluster);

    assert_fenced_then_replaced(&cluster, &shared, "its agent is killed", |node| {
        cluster.kill(node)
    });
    cluster.bring_up();
    wait_for_ready_nodes(&cluster);

    let mut agent = 0;
    assert_fenced_then_replaced(&cluster, &shared, "its agent is stopped", |node| {
        agent = cluster.process(node).pid;
        signal(agent, Signal::SIGSTOP);
    });
    signal(agent, Signal::SIGCONT);
    wait_for_ready_nodes(&cluster);

    println!("the node reboots");
    let (_, process) = wait_for_single_pod(&cluster);
    let begun = shared.run_ids().len();
    cluster.kill_node(&node_of(&wait_for_single_pod(&cluster).0));
    cluster.bring_up();
    wait_for("a new container", TIMEOUT, || {
        (shared.run_ids().len() > begun).then_some(())
    });
    let (_, after) = wait_for_single_pod(&cluster);
    assert_ne!(after, process);
    shared.assert_no_overlap();

    println!("the pod is force-deleted while its agent is down");
    let name = string_at(&wait_for_single_pod(&cluster).0, "/metadata/name");
    assert_fenced_then_replaced(&cluster, &shared, "deleted by force", |node| {
        signal(cluster.process(node).pid, Signal::SIGKILL);
        cluster.ctl_ok(&["delete", "pod", &name, "--force", "--no-wait"]);
    });
    cluster.bring_up();
    wait_for_ready_nodes(&cluster);
    wait_for_single_pod(&cluster);
    shared.assert_no_overlap();
}

#[test]
fn at_most_once_pod_does_not_overlap_when_the_lease_is_shortened() {
    if !can_run(
        "at_most_once_pod_does_not_overlap_when_the_lease_is_shortened",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let set_lease = |lease| cluster.ctl_ok(&["cluster", "lease", lease]);
    let show_lease = || cluster.ctl(&["cluster", "lease"]);
    assert_eq!(set_lease("24s"), "node lease set to 24s\n");
    // A restarted agent holds no lease, so the pod certainly starts with the long one.
    cluster.kill("node-1");
    cluster.kill("node-2");
    cluster.bring_up();
    let shared = HeartbeatFile::new(&cluster);
    cluster.apply(&deployment(&shared.0));

    let node = assert_fenced_then_replaced(&cluster, &shared, "the node holds the long lease", |node| {
        set_link_state(&cluster, node, "down");
        set_lease("9s");
        set_lease("6s");
        let shown = show_lease();
        assert!(
            shown.stdout == "6s\n" && shown.stderr.contains("previous lease of 24s"),
            "{shown:?}"
        );
    });
    set_link_state(&cluster, &node, "up");
    wait_for_ready_nodes(&cluster);
    wait_for("the previous lease to expire", TIMEOUT, || {
        show_lease().stderr.is_empty().then_some(())
    });
    assert_fenced_then_replaced(&cluster, &shared, "the other node has the short lease", |node| {
        cluster.kill(node)
    });
    cluster.bring_up();

    let command = cluster.process("controller-1").command;
    let data = command.iter().skip_while(|word| *word != "--data-dir").nth(1);
    let audit = fs::read_to_string(format!("{}/audit/audit.log", data.expect("a data directory")));
    assert!(audit.expect("the audit log").contains("\"SetNodeLease\""));
}

#[test]
fn fenced_bare_pod_restarts_in_place_when_the_lease_is_renewed() {
    if !can_run(
        "fenced_bare_pod_restarts_in_place_when_the_lease_is_renewed",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let pod = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: alone\n  \
               annotations: {bulkhead.io/at-most-once: \"true\"}\nspec:\n  terminationGracePeriodSeconds: 60\n  \
               containers:\n    - name: main\n      image: hello:1\n      command: [sh, -c]\n      \
               args: [\"trap 'exit 0' TERM; while :; do sleep 0.1; done\"]\n";
    cluster.apply(pod);
    let first = cluster.container_pids(&cluster.wait_ready("alone"));
    let agent = cluster.process("node-1").pid;
    signal(agent, Signal::SIGSTOP);
    // The container exits cleanly, long before its grace period expires.
    wait_for("the container to exit", TIMEOUT, || {
        (!kernel::is_running(first[0])).then_some(())
    });
    signal(agent, Signal::SIGCONT);
    let again = wait_for("the container to restart", TIMEOUT, || {
        let pod = cluster.get("pod/alone");
        let restarts = pod
            .pointer("/status/containerStatuses/0/restartCount")?
            .as_i64()?;
        (restarts == 1 && is_ready(&pod)).then_some(pod)
    });
    let ended = "/status/containerStatuses/0/lastState/terminated";
    assert_eq!(
        string_at(&again, &format!("{ended}/reason")),
        "Fenced",
        "{again:#}"
    );
    assert_eq!(
        again.pointer(&format!("{ended}/exitCode")),
        Some(&Value::from(143))
    );
    wait_for("the fencing event", TIMEOUT, || {
        cluster
            .ctl_ok(&["events"])
            .contains("so the container was terminated: the pod must not run twice")
            .then_some(())
    });
    let changed = cluster.ctl(&["annotate", "pod/alone", "bulkhead.io/at-most-once-"]);
    assert!(
        changed.code == 1 && changed.stderr.contains("cannot change in a pod"),
        "{changed:?}"
    );
}

//! A pod that exhausts its memory or process limit does not harm its node.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, can_run, timeout_flag, wait_for};

/// Returns a pod with one container, `main`, that runs a script. `more` holds further YAML lines of the container.
pub(crate) fn pod(name: &str, script: &str, restart: &str, more: &str) -> String {
    let script = serde_json::to_string(script).expect("JSON");
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\nspec:\n  restartPolicy: {restart}\n  \
         terminationGracePeriodSeconds: 1\n  containers:\n    - name: main\n      image: hello:1\n      \
         command: [sh, -c, {script}]\n{more}"
    )
}

pub(crate) fn container(pod: &Value) -> Value {
    pod.pointer("/status/containerStatuses/0")
        .cloned()
        .unwrap_or_default()
}

#[test]
fn container_over_its_memory_limit_is_oom_killed() {
    if !can_run("container_over_its_memory_limit_is_oom_killed", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    // tail buffers a whole line, so an endless line grows until it reaches the memory limit.
    let more = "      resources:\n        limits: {memory: 16Mi}\n";
    cluster.apply(&pod("greedy", "tail -n 1 /dev/zero", "Never", more));
    let ended = cluster.wait_for_object("pod/greedy", "the container to exit", |pod| {
        !container(pod)["state"]["terminated"].is_null()
    });
    let ended = container(&ended)["state"]["terminated"].clone();
    assert_eq!(string_at(&ended, "/reason"), "OOMKilled", "{ended}");
    assert_eq!(cluster.ctl_ok(&["get", "nodes"]).matches("Ready").count(), 1);
}

#[test]
fn a_fork_bomb_stays_inside_its_pids_limit() {
    if !can_run("a_fork_bomb_stays_inside_its_pids_limit", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let script = "while true; do sleep 60 & done 2>/dev/null";
    cluster.apply(&pod(
        "bomb",
        script,
        "Never",
        "      resources:\n        limits: {memory: 2Gi}\n",
    ));
    let bomb = cluster.wait_for_field("pod/bomb", "/status/phase", "Running");
    let group = cluster.container_cgroup(&bomb, "main", "pids");
    let number = |file: &str| -> Option<u64> {
        std::fs::read_to_string(group.join(file))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    let limit = number("pids.max").expect("a pids limit");
    wait_for(
        "the limit, or the end of a shell that cannot fork",
        Duration::from_secs(60),
        || {
            let refused =
                std::fs::read_to_string(group.join("pids.events")).is_ok_and(|text| !text.contains("max 0"));
            let ended = string_at(&cluster.get("pod/bomb"), "/status/phase") != "Running";
            (refused || ended).then_some(())
        },
    );
    assert!(number("pids.current").is_none_or(|count| count <= limit));
    cluster.apply(&pod("beside", "exec sleep 3600", "Always", ""));
    cluster.wait_ready("beside");
    cluster.ctl_ok(&["delete", "pod/bomb", &timeout_flag(60)]);
    assert!(!group.exists(), "the fork bomb's cgroup was not removed");
}

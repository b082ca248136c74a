//! Creating and deleting many pods leaves no resources on the machine.

use std::time::Duration;

use tests::{Cluster, can_run, kernel, timeout_flag, wait_for};

/// The numbers of the kernel objects and files that pods use.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ResourceCounts {
    processes: usize,
    mounts: usize,
    cgroups: usize,
    interfaces: usize,
    descriptors: usize,
    files: usize,
}

fn count_resources(cluster: &Cluster) -> ResourceCounts {
    let traces = cluster.host_resources();
    let of = |kind: &str| traces.0.iter().filter(|trace| trace.starts_with(kind)).count();
    let agent = cluster.process("node-1");
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", agent.pid))
        .expect("the agent")
        .count();
    // The node's interfaces are in its own network namespace, which is that of its agent.
    let interfaces = std::fs::read_to_string(format!("/proc/{}/net/dev", agent.pid)).expect("the agent");
    let run = format!("/run/bulkhead/{}", cluster.name);
    ResourceCounts {
        processes: of("process"),
        mounts: of("mount"),
        cgroups: of("cgroup"),
        interfaces: interfaces.lines().count(),
        descriptors,
        files: count_files(run.as_ref()),
    }
}

/// Returns whether any resource of a pod remains on the node.
fn has_pods(cluster: &Cluster) -> bool {
    let agent = cluster.process("node-1").pid;
    let interfaces = std::fs::read_to_string(format!("/proc/{agent}/net/dev")).expect("the agent");
    let traces = cluster.host_resources();
    interfaces.contains("bh-")
        || traces
            .0
            .iter()
            .any(|trace| trace.contains("/pod-") || trace.contains("bulkhead-runtime monitor"))
}

fn count_files(directory: &std::path::Path) -> usize {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            let below = entry.file_type().is_ok_and(|kind| kind.is_dir());
            1 + if below { count_files(&entry.path()) } else { 0 }
        })
        .sum()
}

fn deployment(replicas: u32) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata:\n  name: many\nspec:\n  replicas: {replicas}\n  \
         selector:\n    matchLabels: {{app: many}}\n  template:\n    metadata:\n      labels: {{app: many}}\n    \
         spec:\n      terminationGracePeriodSeconds: 0\n      containers:\n        - name: main\n          \
         image: hello:1\n          command: [sleep, \"3600\"]\n"
    )
}

#[test]
fn creating_and_deleting_200_pods_leaks_no_resources() {
    if !can_run(
        "creating_and_deleting_200_pods_leaks_no_resources",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let mut before = None;
    for round in 0..=10 {
        // The first round is a warm-up: it opens connections and unpacks the image, and both persist.
        let replicas = if round == 0 { 2 } else { 20 };
        cluster.apply(&deployment(replicas));
        cluster.wait_all_ready("app=many", replicas as usize, Duration::from_secs(120));
        cluster.ctl_ok(&[
            "delete",
            "deployment/many",
            "--cascade",
            "foreground",
            &timeout_flag(120),
        ]);
        wait_for("no pods", Duration::from_secs(120), || {
            cluster.list("pods", "app=many").is_empty().then_some(())
        });
        // Without a grace period, a pod is deleted from the API before its node has removed it.
        wait_for(
            "the removal of all pod resources",
            Duration::from_secs(60),
            || (!has_pods(&cluster)).then_some(()),
        );
        if before.is_none() {
            wait_for("exactly one spare monitor", Duration::from_secs(20), || {
                let traces = cluster.host_resources().0;
                let mut spares = traces
                    .iter()
                    .filter(|trace| trace.contains("bulkhead-runtime spare"));
                spares.next().filter(|_| spares.next().is_none()).map(drop)
            });
            before = Some(count_resources(&cluster));
        }
    }
    let before = before.expect("a first round");
    // The descriptors of closed calls are released when the peer's last frame is read, shortly after the pods are removed.
    let mut last = None;
    let same = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        wait_for("the initial resource counts", Duration::from_secs(20), || {
            let now = count_resources(&cluster);
            let same = now == before;
            last = Some(now);
            same.then_some(())
        });
    }));
    assert!(same.is_ok(), "before {before:?}, after {last:?}");
    assert!(kernel::is_running(cluster.process("node-1").pid));
}

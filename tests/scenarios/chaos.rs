//! Kills random processes of a cluster at random times. In the end, exactly the desired state must exist.

use std::time::Duration;

use serde_json::Value;
use tests::cluster::string_at;
use tests::{Cluster, can_run, kernel, wait_for};

/// Kills per round.
const KILLS: usize = 24;

/// A small random number generator. The same seed gives the same kills.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, limit: usize) -> usize {
        // xorshift64 is good enough to select victims
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % limit as u64).expect("below a usize")
    }
}

fn deployment(name: &str, replicas: u32) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata:\n  name: {name}\nspec:\n  replicas: {replicas}\n  \
         selector:\n    matchLabels: {{app: {name}}}\n  template:\n    metadata:\n      labels: {{app: {name}}}\n    \
         spec:\n      terminationGracePeriodSeconds: 0\n      containers:\n        - name: main\n          \
         image: hello:1\n          command: [sleep, \"3600\"]\n"
    )
}

/// Returns the processes that may be killed: controllers, agents, monitors and containers.
fn victims(cluster: &Cluster) -> Vec<(String, i32)> {
    let mut all: Vec<(String, i32)> = cluster
        .processes()
        .into_iter()
        .filter(|process| kernel::is_running(process.pid))
        .map(|process| (process.name, process.pid))
        .collect();
    let run = format!("/run/bulkhead/{}/", cluster.name);
    for pid in kernel::processes() {
        let line = kernel::command_line(pid);
        let monitor = line
            .first()
            .is_some_and(|word| word.ends_with("bulkhead-runtime"))
            && line.iter().any(|word| word.contains(&run));
        if monitor && kernel::is_running(pid) {
            all.push(("a monitor".to_owned(), pid));
        }
    }
    let group = format!("/bulkhead-{}", cluster.name);
    all.extend(
        cluster
            .cgroup_pids(&group)
            .into_iter()
            .map(|pid| ("a container".to_owned(), pid)),
    );
    all
}

/// Returns the number of running containers of each pod.
fn container_counts(cluster: &Cluster, pods: &[Value]) -> Vec<usize> {
    pods.iter().map(|pod| cluster.container_pids(pod).len()).collect()
}

#[test]
fn cluster_converges_to_desired_state_after_random_kills() {
    if !can_run(
        "cluster_converges_to_desired_state_after_random_kills",
        &["ip", "nft"],
    ) {
        return;
    }
    // The chaos lane requests more rounds, each with another seed.
    let rounds = std::env::var("BULKHEAD_CHAOS_ROUNDS").map_or(1, |rounds| rounds.parse().expect("a number"));
    for round in 0..rounds {
        println!("round {round}");
        run_round(SeededRng(0x5eed_b01d + round));
    }
}

fn run_round(mut seeded: SeededRng) {
    let cluster = Cluster::up(3, 2);
    cluster.apply(&deployment("calm", 3));
    cluster.wait_all_ready("app=calm", 3, Duration::from_secs(60));
    for kill in 0..KILLS {
        // Pods are created, replaced and deleted meanwhile. A write may fail while there is no leader.
        let replicas = u32::try_from(2 + kill % 5).expect("a few");
        let path = cluster.write_file("churn.yaml", &deployment("churn", replicas));
        let written = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
        assert!([0, 1, 3].contains(&written.code), "{}", written.stderr);
        let victims = victims(&cluster);
        let (what, pid) = &victims[seeded.below(victims.len())];
        println!("kill {kill}: {what} ({pid})");
        if let Err(error) = nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(*pid),
            nix::sys::signal::Signal::SIGKILL,
        ) {
            assert_eq!(
                error,
                nix::errno::Errno::ESRCH,
                "only a process that has exited may be missing"
            );
        }
        // Restart it as a service manager would, and retry until its port is free.
        wait_for("all processes to restart", Duration::from_secs(30), || {
            let pid = (!kernel::is_running(*pid)).then_some(*pid)?;
            let up = cluster.try_bring_up();
            (up.code == 0).then_some(pid)
        });
    }
    wait_for("a write after the last kill", Duration::from_secs(30), || {
        let path = cluster.write_file("churn.yaml", &deployment("churn", 4));
        (cluster.ctl(&["apply", "-f", &path.display().to_string()]).code == 0).then_some(())
    });
    let calm = cluster.wait_all_ready("app=calm", 3, Duration::from_secs(120));
    let churn = cluster.wait_all_ready("app=churn", 4, Duration::from_secs(120));
    let pods: Vec<Value> = calm.into_iter().chain(churn).collect();
    wait_for("one container for each pod", Duration::from_secs(60), || {
        (container_counts(&cluster, &pods) == vec![1; pods.len()]).then_some(())
    });
    let wanted: Vec<String> = pods.iter().map(|pod| string_at(pod, "/metadata/uid")).collect();
    wait_for(
        "the removal of deleted pods' cgroups",
        Duration::from_secs(60),
        || {
            let top = kernel::cgroup_dir("pids", &format!("/bulkhead-{}", cluster.name))?;
            let left = kernel::cgroups_below(&top)
                .into_iter()
                .filter_map(|group| group.file_name().map(|name| name.to_string_lossy().into_owned()))
                .filter(|name| name.starts_with("pod-"))
                .filter(|name| !wanted.iter().any(|uid| name.contains(uid)))
                .count();
            (left == 0).then_some(())
        },
    );
    assert_members_agree(&cluster);
}

/// Queries each controller separately. Each responds from its own state after it has applied all committed entries.
fn assert_members_agree(cluster: &Cluster) {
    let config =
        std::fs::read_to_string(cluster.directory().join("config.yaml")).expect("the client's config");
    let endpoints: Vec<&str> = config
        .lines()
        .filter(|line| {
            let item = line.trim_start().strip_prefix("- ");
            item.is_some_and(|item| item.parse::<std::net::SocketAddr>().is_ok())
        })
        .collect();
    assert_eq!(endpoints.len(), 3, "unexpected configuration format");
    let of_one = |own: &&str| {
        let others = |line: &&str| line == own || !endpoints.contains(line);
        let text: Vec<&str> = config.lines().filter(others).collect();
        let path = cluster.write_file("one.yaml", &text.join("\n"));
        let output = cluster
            .command(&["get", "pods,deployments,replicasets", "-o", "json"])
            .env("BULKHEAD_CONFIG", path)
            .output()
            .expect("ctl");
        assert!(
            output.status.success(),
            "{own}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let list: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let items = list["items"].as_array().cloned().unwrap_or_default();
        assert!(!items.is_empty(), "{own}: {list}");
        let versions = items.iter().map(|item| {
            (
                string_at(item, "/metadata/uid"),
                string_at(item, "/metadata/resourceVersion"),
            )
        });
        versions.collect::<std::collections::BTreeMap<_, _>>()
    };
    // The comparison is valid only if no write happened while the three were queried.
    wait_for("a moment without writes", Duration::from_secs(30), || {
        let before = of_one(&endpoints[0]);
        let all: Vec<_> = endpoints.iter().map(of_one).collect();
        (before == of_one(&endpoints[0])).then(|| {
            for (endpoint, one) in endpoints.iter().zip(&all) {
                assert_eq!(*one, before, "{endpoint} has another state");
            }
        })
    });
}

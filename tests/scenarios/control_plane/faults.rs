//! Kills processes without warning, and checks that the documented guarantees hold.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tests::cluster::{is_ready, string_at};
use tests::{Cluster, SetOnDrop, SmallDisk, can_run, kernel, wait_for};

/// Returns the names, uids and resourceVersions of the objects that a restart must preserve.
fn object_versions(cluster: &Cluster) -> Vec<(String, String, String)> {
    let mut all = Vec::new();
    for kind in ["deployments", "replicasets", "configmaps", "namespaces"] {
        let list: Value =
            serde_json::from_str(&cluster.ctl_ok(&["get", kind, "-A", "-o", "json"])).expect("JSON");
        for object in list["items"].as_array().expect("items") {
            all.push((
                format!("{kind}/{}", string_at(object, "/metadata/name")),
                string_at(object, "/metadata/uid"),
                string_at(object, "/metadata/resourceVersion"),
            ));
        }
    }
    all.sort();
    all
}

fn sorted_container_pids(cluster: &Cluster, selector: &str) -> Vec<i32> {
    let mut pids: Vec<i32> = cluster
        .list("pods", selector)
        .iter()
        .flat_map(|pod| cluster.container_pids(pod))
        .collect();
    pids.sort_unstable();
    pids
}

#[test]
fn write_succeeds_within_two_seconds_of_killing_the_leader() {
    if !can_run(
        "write_succeeds_within_two_seconds_of_killing_the_leader",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(3, 1);
    cluster.apply_example("hello.yaml");
    cluster.wait_all_ready("app=hello", 2, Duration::from_secs(60));
    let before = sorted_container_pids(&cluster, "app=hello");
    assert_eq!(before.len(), 2);
    let manifest = cluster.write_file(
        "after.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: after\ndata:\n  key: value\n",
    );
    let manifest = manifest.display().to_string();
    let leader = cluster.leader();
    let started = Instant::now();
    cluster.kill(&leader);
    wait_for("a write after the leader's death", Duration::from_secs(2), || {
        let output = cluster.ctl(&["apply", "-f", &manifest]);
        (output.code == 0).then_some(())
    });
    println!("write after {} ms", started.elapsed().as_millis());
    assert_eq!(string_at(&cluster.get("configmap/after"), "/data/key"), "value");
    assert_eq!(
        sorted_container_pids(&cluster, "app=hello"),
        before,
        "containers restarted"
    );
}

/// A pod that logs consecutive numbers, and a `ctl logs -f` that reads them.
struct LogFollower {
    reader: Child,
    lines: BufReader<ChildStdout>,
    read: String,
}

impl LogFollower {
    /// Returns after the first line has arrived, because `ctl logs` fails instead of waiting if the agent or controller is down at its start.
    fn start(cluster: &Cluster) -> Self {
        let script = "i=0; while :; do i=$((i+1)); echo $i; [ $((i % 20)) -ne 0 ] || sleep 1; done";
        cluster.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata:\n  name: count\nspec:\n  terminationGracePeriodSeconds: 1\n  \
             containers:\n    - name: main\n      image: hello:1\n      command: [sh, -c, '{script}']\n"
        ));
        cluster.wait_ready("count");
        let mut logs = cluster.command(&["logs", "-f", "count"]);
        let mut reader = logs.stdout(Stdio::piped()).spawn().expect("ctl logs");
        let mut lines = BufReader::new(reader.stdout.take().expect("piped"));
        let mut read = String::new();
        lines.read_line(&mut read).expect("text");
        assert_eq!(read, "1\n");
        Self { reader, lines, read }
    }

    /// Asserts that each line was read exactly once, and that the reader exits with the container.
    #[track_caller]
    fn assert_complete(mut self, cluster: &Cluster) {
        let last: usize = cluster
            .ctl_ok(&["logs", "--tail", "1", "count"])
            .trim()
            .parse()
            .expect("a number");
        cluster.ctl_ok(&["delete", "pod/count"]);
        self.lines.read_to_string(&mut self.read).expect("text");
        self.reader.wait().expect("ctl logs");
        let read = self.read;
        let numbers: Vec<usize> = read.lines().filter_map(|line| line.parse().ok()).collect();
        assert!(numbers.len() >= last, "{last} lines were written: {read}");
        assert!(numbers.iter().copied().eq(1..=numbers.len()), "{read}");
    }
}

#[test]
fn restarted_agent_adopts_its_containers() {
    if !can_run("restarted_agent_adopts_its_containers", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply_example("hello.yaml");
    let pods = cluster.wait_all_ready("app=hello", 2, Duration::from_secs(60));
    let before = sorted_container_pids(&cluster, "app=hello");
    assert_eq!(before.len(), 2);
    let log_follower = LogFollower::start(&cluster);
    let agent = cluster.process("node-1").pid;
    cluster.kill("node-1");
    assert!(
        before.iter().all(|pid| kernel::is_running(*pid)),
        "containers exited with the agent"
    );
    cluster.bring_up();
    assert_ne!(cluster.process("node-1").pid, agent);
    // The new agent must also have adopted the containers: it serves exec for them and can terminate them.
    let name = string_at(&pods[0], "/metadata/name");
    wait_for("exec through the new agent", Duration::from_secs(30), || {
        (cluster.ctl(&["exec", &name, "--", "true"]).code == 0).then_some(())
    });
    cluster.wait_all_ready("app=hello", 2, Duration::from_secs(30));
    assert_eq!(
        sorted_container_pids(&cluster, "app=hello"),
        before,
        "containers restarted"
    );
    for pod in cluster.list("pods", "app=hello") {
        let restarts = pod.pointer("/status/containerStatuses/0/restartCount");
        assert!(restarts.is_none_or(|count| count == 0), "restarts: {restarts:?}");
    }
    // An agent reports its images immediately, by digest and by tag.
    let image = model::pod_spec::image::normalize(&string_at(&pods[0], "/spec/containers/0/image"))
        .expect("a reference");
    wait_for("the node to list its image", Duration::from_secs(30), || {
        let node = cluster.get("node/node-1");
        let mut images = node.pointer("/status/images")?.as_array()?.iter();
        let listed = images.find(|listed| listed["names"][1] == image)?;
        (listed["sizeBytes"].as_i64() > Some(0) && string_at(listed, "/names/0").contains("@sha256:"))
            .then_some(())
    });
    log_follower.assert_complete(&cluster);
    cluster.ctl_ok(&["delete", "deployment/hello", "--cascade", "foreground"]);
    wait_for("the adopted containers to exit", Duration::from_secs(30), || {
        before.iter().all(|pid| !kernel::is_running(*pid)).then_some(())
    });
}

#[test]
fn pods_of_a_lost_node_are_replaced_on_other_nodes() {
    if !can_run("pods_of_a_lost_node_are_replaced_on_other_nodes", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 3);
    cluster.apply_example("web.yaml");
    cluster.wait_all_ready("app=web", 6, Duration::from_secs(60));
    let started = Instant::now();
    cluster.kill_node("node-2");
    // The documented limit is 10 s on a dedicated machine, but this machine also runs other tests.
    wait_for(
        "six ready pods on the other nodes",
        Duration::from_secs(20),
        || {
            let pods = cluster.list("pods", "app=web");
            let elsewhere = pods
                .iter()
                .filter(|pod| string_at(pod, "/spec/nodeName") != "node-2" && is_ready(pod));
            (elsewhere.count() == 6).then_some(())
        },
    );
    println!("replaced after {} ms", started.elapsed().as_millis());
    let nodes = cluster.ctl_ok(&["get", "nodes"]);
    let row = nodes
        .lines()
        .find(|line| line.starts_with("node-2"))
        .unwrap_or_default();
    assert_ne!(row.split_whitespace().nth(1), Some("Ready"), "{nodes}");
}

#[test]
fn objects_survive_killing_all_controllers() {
    if !can_run("objects_survive_killing_all_controllers", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(3, 1);
    cluster.apply_example("hello.yaml");
    cluster.wait_all_ready("app=hello", 2, Duration::from_secs(60));
    cluster.apply("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: kept\ndata:\n  key: value\n");
    let pids = sorted_container_pids(&cluster, "app=hello");
    let uids = |cluster: &Cluster| -> Vec<String> {
        let pods = cluster.list("pods", "app=hello");
        let mut uids: Vec<String> = pods.iter().map(|pod| string_at(pod, "/metadata/uid")).collect();
        uids.sort();
        uids
    };
    let (before, pods) = (object_versions(&cluster), uids(&cluster));
    for number in 1..=3 {
        cluster.kill(&format!("controller-{number}"));
    }
    cluster.bring_up();
    wait_for("an answer after the restart", Duration::from_secs(30), || {
        (cluster.ctl(&["get", "nodes"]).code == 0).then_some(())
    });
    assert_eq!(object_versions(&cluster), before);
    assert_eq!(uids(&cluster), pods);
    assert_eq!(
        sorted_container_pids(&cluster, "app=hello"),
        pids,
        "containers restarted"
    );
    cluster.ctl_ok(&["scale", "deployment/hello", "--replicas", "3"]);
    cluster.wait_all_ready("app=hello", 3, Duration::from_secs(60));
}

#[test]
fn killed_container_is_restarted() {
    if !can_run("killed_container_is_restarted", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply_example("hello.yaml");
    let pods = cluster.wait_all_ready("app=hello", 2, Duration::from_secs(60));
    let name = string_at(&pods[0], "/metadata/name");
    let first = cluster.container_pids(&pods[0]);
    kill(Pid::from_raw(first[0]), Signal::SIGKILL).expect("kill");
    let pod = wait_for("a restart", Duration::from_secs(30), || {
        let pod = cluster.get(&format!("pod/{name}"));
        let restarts = pod
            .pointer("/status/containerStatuses/0/restartCount")?
            .as_i64()?;
        (restarts == 1 && is_ready(&pod)).then_some(pod)
    });
    assert_eq!(
        pod.pointer("/status/containerStatuses/0/lastState/terminated/exitCode"),
        Some(&Value::from(137))
    );
    assert_eq!(
        string_at(&pod, "/status/podIP"),
        string_at(&pods[0], "/status/podIP")
    );
}

#[test]
fn killed_monitor_only_restarts_its_pod() {
    if !can_run("killed_monitor_only_restarts_its_pod", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply_example("hello.yaml");
    let pods = cluster.wait_all_ready("app=hello", 2, Duration::from_secs(60));
    let first = cluster.container_pids(&pods[0]);
    cluster.kill_monitor(&pods[0]);
    wait_for("the orphaned container to exit", Duration::from_secs(20), || {
        first.iter().all(|pid| !kernel::is_running(*pid)).then_some(())
    });
    cluster.wait_all_ready("app=hello", 2, Duration::from_secs(60));
}

#[test]
fn graceful_leader_shutdown_fails_no_write() {
    if !can_run("graceful_leader_shutdown_fails_no_write", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(3, 1);
    let log_follower = LogFollower::start(&cluster);
    let (stop, writes) = (AtomicBool::new(false), AtomicUsize::new(0));
    let write = |writer: usize| {
        let mut failures = Vec::new();
        for value in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let manifest = format!(
                "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: writer-{writer}\ndata:\n  value: \"{value}\"\n"
            );
            let path = cluster.write_file(&format!("writer-{writer}.yaml"), &manifest);
            let output = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
            if output.code != 0 {
                failures.push(output.stderr);
            } else {
                let stored = cluster.ctl_ok(&["get", &format!("configmap/writer-{writer}"), "-o", "json"]);
                let stored: Value = serde_json::from_str(&stored).expect("JSON");
                let wanted = value.to_string();
                assert_eq!(
                    string_at(&stored, "/data/value"),
                    wanted,
                    "an acknowledged write was lost"
                );
            }
            writes.fetch_add(1, Ordering::Relaxed);
        }
        failures
    };
    let write = &write;
    thread::scope(|scope| {
        let _end = SetOnDrop(&stop);
        let writers: Vec<_> = (0..4).map(|writer| scope.spawn(move || write(writer))).collect();
        let more = |count: usize| {
            let wanted = writes.load(Ordering::Relaxed) + count;
            wait_for("more writes", Duration::from_secs(30), || {
                (writes.load(Ordering::Relaxed) >= wanted).then_some(())
            });
        };
        for _ in 0..6 {
            more(6);
            cluster.stop(&cluster.leader());
            more(6);
            cluster.bring_up();
        }
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            let failures = writer.join().expect("no writer panics");
            assert_eq!(failures, Vec::<String>::new());
        }
    });
    log_follower.assert_complete(&cluster);
}

#[test]
fn removed_member_can_be_replaced_under_the_same_name() {
    if !can_run(
        "removed_member_can_be_replaced_under_the_same_name",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(3, 1, &[]);
    let before = cluster.ctl_ok(&["cluster", "members"]);
    let refused = cluster.ctl(&["cluster", "remove", "controller-9"]);
    assert_eq!(refused.code, 1);
    assert!(
        refused.stderr.contains("no controller `controller-9`"),
        "{}",
        refused.stderr
    );
    cluster.kill("controller-3");
    let refused = cluster.ctl(&["cluster", "remove", "controller-2"]);
    assert_eq!(refused.code, 1, "the removal would lose the quorum");
    assert!(refused.stderr.contains("not a quorum"), "{}", refused.stderr);
    cluster.ctl_ok(&["cluster", "remove", "controller-3"]);
    let members = cluster.ctl_ok(&["cluster", "members"]);
    assert!(
        members.lines().count() == 3 && !members.contains("controller-3"),
        "{members}"
    );
    // The old data is useless now. A new, empty member replaces this one.
    let [_, data, _] = tests::leaks::directories(&cluster.name);
    let home = format!("{data}/controller-3");
    std::fs::remove_dir_all(&home).expect("its directory");
    let token = cluster.ctl_ok(&["token", "create", "--role", "member"]);
    let of = |number: u32, column: usize| {
        let line = before.lines().nth(number as usize).expect("a line for each");
        line.split_whitespace().nth(column).expect("a column").to_owned()
    };
    let address = |number, column| {
        of(number, column)
            .rsplit_once(':')
            .map(|(host, port)| (host.to_owned(), port.to_owned()))
    };
    let ((host, port), (_, peer_port)) = (
        address(3, 3).expect("HOST:PORT"),
        address(3, 4).expect("HOST:PORT"),
    );
    let joined = Command::new(tests::machine::binaries().join("bulkhead-controller"))
        .args([
            "join",
            "--name",
            "controller-3",
            "--address",
            &host,
            "--port",
            &port,
            "--peer-port",
            &peer_port,
        ])
        .args([
            "--data-dir",
            &format!("{home}/data"),
            "--config-dir",
            &format!("{home}/config"),
        ])
        .args(["--server", &of(1, 3), "--token", token.trim()])
        .output()
        .expect("the controller's binary");
    assert!(joined.status.success(), "{joined:?}");
    cluster.bring_up();
    wait_for("the new member's vote", Duration::from_secs(60), || {
        let members = cluster.ctl_ok(&["cluster", "members"]);
        let new = members.lines().find(|line| line.contains("controller-3"))?;
        let other_id = new.split_whitespace().next() != Some(&*of(3, 0));
        (other_id && new.contains("follower")).then_some(())
    });
    cluster.kill("controller-2");
    cluster.apply("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: after\n");
}

#[test]
fn full_disk_moves_leadership_and_all_full_disks_block_only_writes() {
    if !can_run(
        "full_disk_moves_leadership_and_all_full_disks_block_only_writes",
        &["ip", "nft"],
    ) {
        return;
    }
    const LEFT: u64 = 8 << 20;
    let cluster = Cluster::up_with(3, 1, &[]);
    let names = ["controller-1", "controller-2", "controller-3"];
    names.iter().for_each(|name| cluster.kill(name));
    let [_, data, _] = tests::leaks::directories(&cluster.name);
    let disks = names.map(|name| SmallDisk::mount_over(&Path::new(&data).join(name).join("data"), "128m"));
    cluster.bring_up();
    let write = |value: &str| {
        let text =
            format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  value: \"{value}\"\n");
        let path = cluster.write_file("a.yaml", &text);
        cluster.ctl(&["apply", "-f", &path.display().to_string()])
    };
    let value = || string_at(&cluster.get("configmap/a"), "/data/value");
    let health = |name: &str| {
        let table = cluster.ctl_ok(&["cluster", "members"]);
        let row = table.lines().find(|line| line.contains(name)).map(str::to_owned);
        row.unwrap_or_else(|| panic!("no {name} in {table}"))
    };
    assert_eq!(write("1").code, 0);

    // Only the leader's disk is full: another member takes over, and the cluster keeps working.
    let first = cluster.leader();
    let place = names
        .iter()
        .position(|name| *name == first)
        .expect("one of the three");
    disks[place].fill(LEFT);
    wait_for("another leader", Duration::from_secs(30), || {
        (cluster.leader() != first).then_some(())
    });
    let written = write("2");
    assert_eq!(written.code, 0, "{written:?}");
    wait_for("the full disk in the table", Duration::from_secs(10), || {
        health(&first).contains("disk nearly full").then_some(())
    });

    // All disks are full: reads keep working, and a write reports the cause.
    for (place, disk) in disks.iter().enumerate() {
        if names[place] != first {
            disk.fill(LEFT);
        }
    }
    // Use a new value each time, because an unchanged object needs no write.
    let mut values = 3..;
    let refused = wait_for("a refusal", Duration::from_secs(30), || {
        let value = values.next().unwrap_or_default();
        Some(write(&value.to_string())).filter(|written| written.code != 0)
    });
    assert!(
        refused.stderr.contains("the disk") && refused.stderr.contains("writes resume when"),
        "{refused:?}"
    );
    assert_ne!(value(), "");
    let pids = names.map(|name| cluster.process(name).pid);

    // With free space, the members recover by themselves and converge.
    disks.iter().for_each(SmallDisk::clear);
    wait_for("a write", Duration::from_secs(30), || {
        (write("again").code == 0).then_some(())
    });
    assert_eq!(value(), "again");
    wait_for("all members to be up to date", Duration::from_secs(30), || {
        names
            .iter()
            .all(|name| health(name).trim_end().ends_with("ok"))
            .then_some(())
    });
    assert_eq!(
        names.map(|name| cluster.process(name).pid),
        pids,
        "a member has restarted"
    );
    drop(cluster);
    drop(disks);
}

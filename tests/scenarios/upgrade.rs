//! Clusters that mix the programs of a release with today's. `tests/run upgrade` builds the release and sets `BULKHEAD_RELEASED`.

mod interface;
mod node_state;
mod ownership;
mod plugins;
mod rollback;
mod volume_operations;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tests::cluster::{is_ready, run, string_at};
use tests::{Cluster, Output, SetOnDrop, can_run, kernel, machine, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

/// The workloads that must survive the upgrade: web servers on both nodes, and one with a host port.
const WORKLOADS: &str = "\
apiVersion: v1
kind: ConfigMap
metadata: {name: words}
data: {word: apple}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: zq9}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: hello:1
        command: [sh, -c, 'hostname > /www/index.html; echo begun; exec httpd -f -p 80 -h /www']
        env: [{name: PASSWORD, valueFrom: {secretKeyRef: {name: login, key: password}}}]
        readinessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 1}
        resources: {requests: {cpu: 50m, memory: 16Mi}, limits: {cpu: '0.5', memory: 64Mi}}
        volumeMounts: [{name: words, mountPath: /words}]
      volumes: [{name: words, configMap: {name: words}}]
---
apiVersion: v1
kind: Pod
metadata: {name: door, labels: {kept: 'yes'}}
spec:
  terminationGracePeriodSeconds: 1
  nodeSelector: {kubernetes.io/hostname: node-1}
  containers:
  - name: main
    image: hello:1
    command: [sh, -c, 'hostname > /www/index.html; exec httpd -f -p 80 -h /www']
    ports: [{containerPort: 80, hostPort: 8080}]
";
/// The number of pods with the label `kept=yes`, which must keep running during the upgrade.
const WORKLOAD_PODS: usize = 5;

const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
";

/// The schema level of [`NEWEST_LEVEL_OBJECT`], the highest that added a kind for users.
const NEWEST_LEVEL: u64 = 17;
/// An object that older releases do not know.
const NEWEST_LEVEL_OBJECT: &str = "\
apiVersion: v1
kind: PodTemplate
metadata: {name: newest}
template: {spec: {containers: [{name: main, image: 'hello:1'}]}}
";

/// The schema level of `hostAliases`.
const ALIASES_LEVEL: u64 = 8;
/// A pod that agents below [`ALIASES_LEVEL`] cannot run.
const HOST_ALIASES_POD: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: aliases}
spec:
  terminationGracePeriodSeconds: 1
  hostAliases: [{ip: 10.1.2.3, hostnames: [there]}]
  containers: [{name: main, image: 'hello:1', command: [sleep, '3600']}]
";

/// Returns the directory of the last release's programs, or `None` if they have not been built.
fn released_binaries(test: &str) -> Option<PathBuf> {
    let Some(directory) = std::env::var_os("BULKHEAD_RELEASED") else {
        machine::skip(
            test,
            "needs the last release's programs: `tests/run upgrade` builds them",
        );
        return None;
    };
    can_run(test, &["ip", "nft"]).then(|| directory.into())
}

/// The schema level that a node's agent reports.
fn agent_level(cluster: &Cluster, node: &str) -> u64 {
    let node = cluster.get(&format!("node/{node}"));
    node["status"]["nodeInfo"]["schemaLevel"]
        .as_u64()
        .expect("a schema level")
}

/// Returns a directory with the controller and `ctl` of one version and the agent of another.
fn mix_binaries(controllers: &Path, agents: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    for (programs, name) in [
        (controllers, "bulkhead-controller"),
        (controllers, "ctl"),
        (agents, "bulkhead-agent"),
        (agents, "bulkhead-runtime"),
    ] {
        symlink(programs.join(name), directory.path().join(name)).expect("a link");
    }
    directory
}

/// The `ctl` of one version.
#[derive(Clone, Copy)]
struct Ctl<'a> {
    cluster: &'a Cluster,
    programs: &'a Path,
}

impl Ctl<'_> {
    fn run(self, words: &[&str]) -> Output {
        run(&mut self.cluster.command_from(self.programs, words))
    }

    #[track_caller]
    fn ok(self, words: &[&str]) -> String {
        let output = self.run(words);
        let (words, programs) = (words.join(" "), self.programs.display());
        assert_eq!(
            output.code, 0,
            "{programs}/ctl {words}\n{}{}",
            output.stdout, output.stderr
        );
        output.stdout
    }

    #[track_caller]
    fn json(self, words: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[words, &["-o", "json"]].concat())).expect("JSON")
    }

    fn try_apply(self, manifest: &str) -> Output {
        let path = self.cluster.write_file("upgrade.yaml", manifest);
        self.run(&["apply", "-f", &path.display().to_string()])
    }

    #[track_caller]
    fn apply(self, manifest: &str) -> String {
        let applied = self.try_apply(manifest);
        assert_eq!(applied.code, 0, "{applied:?}");
        applied.stdout
    }

    /// Runs the usual commands on a Deployment.
    #[track_caller]
    fn check_rollout_commands(self, name: &str) {
        let target = format!("deployment/{name}");
        let assert_prints = |word: &str| {
            self.ok(&["rollout", "status", &target, "--timeout", "60s"]);
            let pods = self.json(&["get", "pods", "-l", &format!("app={name}")]);
            let pods = pods["items"]
                .as_array()
                .expect("a list of pods")
                .iter()
                .filter(|pod| is_ready(pod));
            let pods: Vec<String> = pods.map(|pod| string_at(pod, "/metadata/name")).collect();
            assert_eq!(pods.len(), 2, "{pods:?}");
            for pod in pods {
                assert_eq!(self.ok(&["logs", &pod]), format!("{word}\n"));
                assert_eq!(
                    self.ok(&["exec", &pod, "--", "sh", "-c", "echo $WORD"]),
                    format!("{word}\n")
                );
            }
        };
        for word in ["first", "second"] {
            self.apply(&deployment(name, word));
            assert_prints(word);
        }
        self.ok(&["rollout", "undo", &target]);
        assert_prints("first");
        self.ok(&["scale", &target, "--replicas", "1"]);
        self.ok(&["delete", &target]);
    }
}

fn deployment(name: &str, word: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: {name}}}\nspec:\n  replicas: 2\n  selector: {{matchLabels: {{app: {name}}}}}\n  \
         template:\n    metadata: {{labels: {{app: {name}}}}}\n    spec:\n      terminationGracePeriodSeconds: 1\n      containers:\n      - name: main\n        \
         image: hello:1\n        command: [sh, -c, 'echo $WORD; exec sleep 3600']\n        env: [{{name: WORD, value: {word}}}]\n"
    )
}

/// Returns the container pids of all pods with the label `kept=yes`, by pod name.
fn pids_by_pod(cluster: &Cluster) -> BTreeMap<String, Vec<i32>> {
    let pods = cluster.list("pods", "kept=yes");
    let one = |pod: &Value| (string_at(pod, "/metadata/name"), cluster.container_pids(pod));
    pods.iter().map(one).collect()
}

/// Fetches the page at HOST:PORT from this machine.
fn fetch_page(address: &str) -> Option<String> {
    let mut stream =
        TcpStream::connect_timeout(&address.parse().expect("an address"), Duration::from_secs(1)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some(answer.split_once("\r\n\r\n")?.1.trim().to_owned())
}

/// Asserts that no container of the `kept=yes` pods has restarted, and that each is reachable from the other node and through its agent.
#[track_caller]
fn assert_workloads_undisturbed(cluster: &Cluster, before: &BTreeMap<String, Vec<i32>>) {
    let pods = cluster.wait_all_ready("kept=yes", WORKLOAD_PODS, MINUTE);
    assert_eq!(&pids_by_pod(cluster), before, "containers restarted");
    let web_on = |node: &str| {
        let found = pods.iter().find(|pod| {
            string_at(pod, "/metadata/labels/app") == "web" && string_at(pod, "/spec/nodeName") == node
        });
        found.expect("a pod on each node")
    };
    for (from, to) in [("node-1", "node-2"), ("node-2", "node-1")] {
        let (from, to) = (web_on(from), web_on(to));
        let script = format!(
            "timeout 5 wget -q -O - http://{}/",
            string_at(to, "/status/podIP")
        );
        let name = string_at(from, "/metadata/name");
        // The agent may have only just reconnected.
        let answer = wait_for("a page from the other node", Duration::from_secs(30), || {
            let answer = cluster.ctl(&["exec", &name, "--", "sh", "-c", &script]);
            (answer.code == 0).then_some(answer.stdout)
        });
        assert_eq!(answer.trim(), string_at(to, "/metadata/name"));
        assert_eq!(cluster.ctl_ok(&["logs", &name]), "begun\n");
    }
    assert_eq!(fetch_page("10.89.0.11:8080").as_deref(), Some("door"));
}

/// Asserts that a running pod sees a ConfigMap update.
#[track_caller]
fn assert_config_map_propagates(cluster: &Cluster, word: &str) {
    cluster.ctl_ok(&[
        "patch",
        "configmap/words",
        "-p",
        &format!("{{\"data\": {{\"word\": \"{word}\"}}}}"),
    ]);
    for pod in cluster.list("pods", "app=web") {
        let name = string_at(&pod, "/metadata/name");
        wait_for("the new value in each volume", MINUTE, || {
            let read = cluster.ctl(&["exec", &name, "--", "cat", "/words/word"]);
            (read.stdout == word).then_some(())
        });
    }
}

/// Returns whether `new` contains every field of `old` with the same value.
fn is_superset(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| is_superset(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| is_superset(new, old))
        }
        _ => new == old,
    }
}

/// Asserts that the output which scripts read is unchanged.
#[track_caller]
fn assert_same_output(old: Ctl, new: Ctl) {
    // A terminating pod could disappear between the two reads.
    wait_for("terminating pods to be deleted", MINUTE, || {
        let pods = new.json(&["get", "pods", "-A"]);
        let mut pods = pods["items"].as_array().into_iter().flatten();
        pods.all(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .then_some(())
    });
    for kind in [
        "nodes",
        "namespaces",
        "pods",
        "deployments",
        "replicasets",
        "configmaps",
        "secrets",
        "serviceaccounts",
        "roles",
        "clusterroles",
        "clusterrolebindings",
    ] {
        let words = ["get", kind, "-A"];
        let heading = |ctl: Ctl| {
            let table = ctl.ok(&words);
            let words = table.lines().next().unwrap_or_default().split_whitespace();
            words.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(heading(new), heading(old), "{kind}");
        let objects = |ctl: Ctl| {
            let mut list = ctl.json(&words);
            // The status changes between two reads.
            for object in list["items"].as_array_mut().into_iter().flatten() {
                object["status"].take();
                object["metadata"]["resourceVersion"].take();
            }
            list
        };
        let (new, old) = (objects(new), objects(old));
        assert!(is_superset(&new, &old), "{kind}: {new:#}\nwas {old:#}");
    }
}

/// Asserts that the cluster accepts the output of `ctl get`, which has defaults that an older controller may not know.
#[track_caller]
fn assert_exports_are_accepted(ctl: Ctl, targets: &[&str]) {
    for target in targets {
        let mut exported = ctl.json(&["get", target]);
        let metadata = exported["metadata"].as_object_mut().expect("metadata");
        metadata.remove("resourceVersion"); // the status may change meanwhile
        ctl.cluster.write_file("exported.json", &exported.to_string());
        ctl.ok(&["apply", "--dry-run=server", "-f", "exported.json"]);
    }
}

/// Waits until all controllers are healthy and up to date.
#[track_caller]
fn wait_for_healthy_members(ctl: Ctl) {
    wait_for("all members to be up to date", MINUTE, || {
        let table = ctl.run(&["cluster", "members"]).stdout;
        let well = table
            .lines()
            .filter(|line| line.trim_end().ends_with("ok"))
            .count();
        (well == 3).then_some(())
    });
}

/// Upgrades the controllers one by one, while both versions of `ctl` write and read.
fn upgrade_controllers(cluster: &Cluster, old: Ctl, new: Ctl) {
    let (stop, writes) = (AtomicBool::new(false), AtomicUsize::new(0));
    let work = || {
        let mut failures = Vec::new();
        for (value, ctl) in [old, new].into_iter().cycle().enumerate() {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let value = value.to_string();
            let patch = format!("{{\"data\": {{\"value\": \"{value}\"}}}}");
            let written = ctl.run(&["patch", "configmap/worked", "-p", &patch]);
            let read = ctl.run(&["get", "configmap/worked", "-o", "jsonpath={.data.value}"]);
            if written.code != 0 || read.stdout.trim_end() != value {
                failures.push(format!("{}: {written:?}, then {read:?}", ctl.programs.display()));
            }
            writes.fetch_add(1, Ordering::Relaxed);
        }
        failures
    };
    let more = || {
        let wanted = writes.load(Ordering::Relaxed) + 4;
        wait_for("more writes", MINUTE, || {
            (writes.load(Ordering::Relaxed) >= wanted).then_some(())
        });
    };
    old.ok(&["create", "configmap", "worked"]);
    let released_level = agent_level(cluster, "node-1");
    thread::scope(|scope| {
        let _end = SetOnDrop(&stop);
        let worker = scope.spawn(work);
        for number in 1..=3 {
            // While any controller is old, only objects of its schema level are accepted.
            let applied = new.try_apply(NEWEST_LEVEL_OBJECT);
            assert_eq!(applied.code == 0, released_level >= NEWEST_LEVEL, "{applied:?}");
            cluster.upgrade(&format!("controller-{number}"), new.programs);
            wait_for_healthy_members(new);
            more();
        }
        stop.store(true, Ordering::Relaxed);
        assert_eq!(worker.join().expect("no panic"), Vec::<String>::new());
    });
}

#[test]
fn rolling_upgrade_fails_no_write_and_restarts_no_container() {
    let Some(released) = released_binaries("rolling_upgrade_fails_no_write_and_restarts_no_container") else {
        return;
    };
    let current = machine::binaries();
    let cluster = Cluster::up_from(&released, 3, 2, &[]);
    let ctl = |programs| Ctl {
        cluster: &cluster,
        programs,
    };
    let (old, new) = (ctl(released.as_path()), ctl(current.as_path()));
    cluster.import_hello();
    old.apply(WORKLOADS);
    cluster.wait_all_ready("kept=yes", WORKLOAD_PODS, MINUTE);
    let before = pids_by_pod(&cluster);
    // Create two revisions, to roll back to the first after the upgrade.
    for word in ["first", "second"] {
        old.apply(&deployment("changed", word));
        old.ok(&["rollout", "status", "deployment/changed"]);
    }
    ownership::write_before_upgrade(old);
    new.check_rollout_commands("early");
    new.ok(&["cluster", "check-upgrade"]);
    assert_exports_are_accepted(new, &["deployment/web", "namespace/default"]);

    // A node that is newer than its controllers.
    cluster.upgrade("node-2", &current);
    assert_workloads_undisturbed(&cluster, &before);
    assert_config_map_propagates(&cluster, "pear");
    old.check_rollout_commands("ahead");

    upgrade_controllers(&cluster, old, new);
    wait_for("the cluster to raise its schema level", MINUTE, || {
        (new.try_apply(NEWEST_LEVEL_OBJECT).code == 0).then_some(())
    });
    new.apply(SERVICE);

    // A node that is older than its controllers.
    assert_workloads_undisturbed(&cluster, &before);
    assert_config_map_propagates(&cluster, "plum");
    old.check_rollout_commands("behind");
    assert_same_output(old, new);
    if agent_level(&cluster, "node-1") < ALIASES_LEVEL {
        new.apply(HOST_ALIASES_POD);
        assert_eq!(
            string_at(&cluster.wait_ready("aliases"), "/spec/nodeName"),
            "node-2"
        );
    }

    cluster.upgrade("node-1", &current);
    assert_workloads_undisturbed(&cluster, &before);
    assert_config_map_propagates(&cluster, "apple");
    ownership::assert_same_manifests_change_nothing(new, old);
    ownership::assert_omitted_fields_are_removed(old);
    let service = string_at(&cluster.get("service/web"), "/spec/clusterIP");
    let script = format!("timeout 5 wget -q -O - http://{service}/");
    for pod in cluster.list("pods", "app=web") {
        let name = string_at(&pod, "/metadata/name");
        wait_for("the Service on each node", MINUTE, || {
            let answer = cluster.ctl(&["exec", &name, "--", "sh", "-c", &script]);
            answer.stdout.starts_with("web-").then_some(())
        });
    }
    cluster.ctl_ok(&["rollout", "undo", "deployment/changed"]);
    cluster.ctl_ok(&["rollout", "status", "deployment/changed"]);
    let changed = cluster.get("deployment/changed");
    let word = string_at(&changed, "/spec/template/spec/containers/0/env/0/value");
    assert_eq!(word, "first");
    assert_eq!(pids_by_pod(&cluster), before, "containers restarted");
    assert_restarts_with_seccomp(&cluster, "door", before["door"][0]);
}

/// Restarts a container whose monitor is still from the last release, which does not accept a seccomp profile by name.
fn assert_restarts_with_seccomp(cluster: &Cluster, pod: &str, first: i32) {
    kill(Pid::from_raw(first), Signal::SIGKILL).expect("it runs");
    wait_for("the container's next run", MINUTE, || {
        let pod = cluster.get(&format!("pod/{pod}"));
        (is_ready(&pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1).then_some(())
    });
    assert_eq!(kernel::status(pids_by_pod(cluster)[pod][0])["Seccomp"], "2");
}

/// After an upgrade, a pod may still wait for its first container. Its old monitor closes the connection on a request to hold a container.
#[test]
fn released_monitor_starts_its_first_container_for_the_current_agent() {
    let Some(released) =
        released_binaries("released_monitor_starts_its_first_container_for_the_current_agent")
    else {
        return;
    };
    let programs = tempfile::tempdir().expect("a directory");
    // Use copies, not symlinks, because an agent runs the runtime next to its own file.
    let copy =
        |from: &Path, name: &str| std::fs::copy(from.join(name), programs.path().join(name)).expect("a copy");
    for name in ["bulkhead-controller", "bulkhead-agent", "ctl"] {
        copy(&machine::binaries(), name);
    }
    copy(&released, "bulkhead-runtime");
    let cluster = Cluster::up_from(programs.path(), 1, 1, &[]);
    cluster.import_hello();
    cluster.ctl_ok(&[
        "run",
        "--name",
        "first",
        "--command",
        "hello:1",
        "--",
        "sleep",
        "3600",
    ]);
    let pod = cluster.wait_ready("first");
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
    let events = cluster.ctl_ok(&["events"]);
    assert!(!events.contains("Warning"), "{events}");
    let monitor = &kernel::status(cluster.container_pids(&pod)[0])["PPid"];
    let program = std::fs::read(format!("/proc/{monitor}/exe")).expect("its program");
    assert!(program == std::fs::read(released.join("bulkhead-runtime")).expect("the runtime"));
}

/// Returns the data that a restore must bring back.
fn restored_data(cluster: &Cluster) -> [Value; 4] {
    let [mut words, mut login, mut web] =
        ["configmap/words", "secret/login", "deployment/web"].map(|name| cluster.get(name));
    [
        words["data"].take(),
        login["data"].take(),
        web["metadata"]["uid"].take(),
        web["spec"].take(),
    ]
}

#[test]
fn released_backup_restores_and_agents_join_across_versions() {
    let Some(released) = released_binaries("released_backup_restores_and_agents_join_across_versions") else {
        return;
    };
    let current = machine::binaries();
    let directory = tempfile::tempdir().expect("a directory");
    let [file, key] = ["backup", "key"].map(|name| directory.path().join(name).display().to_string());

    let programs = mix_binaries(&released, &current);
    let cluster = Cluster::up_from(programs.path(), 1, 1, &[]);
    let old = Ctl {
        cluster: &cluster,
        programs: &released,
    };
    cluster.import_hello();
    old.apply(WORKLOADS);
    cluster.wait_all_ready("kept=yes", WORKLOAD_PODS, MINUTE);
    let was = restored_data(&cluster);
    old.ok(&["cluster", "backup", &file, "--new-key-file", &key]);
    drop(cluster);

    let programs = mix_binaries(&current, &released);
    let cluster = Cluster::up_from(programs.path(), 1, 1, &[]);
    cluster.import_hello();
    cluster.ctl_ok(&["cluster", "verify", &file, "--key-file", &key]);
    cluster.ctl_ok(&["cluster", "restore", &file, "--key-file", &key]);
    assert_eq!(restored_data(&cluster), was);
    cluster.wait_all_ready("kept=yes", WORKLOAD_PODS, MINUTE);
    let old = Ctl {
        cluster: &cluster,
        programs: &released,
    };
    old.check_rollout_commands("later");
}

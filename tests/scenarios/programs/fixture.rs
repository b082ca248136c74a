//! A cluster of three controllers in which all pods connect to the same controller, so that a scenario can kill exactly that one.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{is_ready, string_at};
use tests::tools::{download_directory, run_checked};
use tests::{Cluster, ImageRoot, machine, wait_for};

/// The programs that the fixture needs on this machine.
pub(super) const TOOLS: &[&str] = &["ip", "nft", "ss"];
/// The time limit of a step. It covers the back-off of a program that reconnects.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// The controllers of `ctl dev up`, with the ports of their Kubernetes API.
const CONTROLLERS: [(&str, u16); 3] = [
    ("controller-1", 6443),
    ("controller-2", 6453),
    ("controller-3", 6463),
];

/// The cluster, and the namespace in which the program runs.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    namespace: &'static str,
    /// The name and port of the controller that receives all connections of pods until [`Fixture::kill_leader`].
    pinned: (&'static str, u16),
}

impl Fixture {
    /// Starts the cluster with the image `host:1`, and creates the namespace.
    pub(super) fn up(namespace: &'static str, nodes: u32) -> Self {
        let cluster = Cluster::up_with(3, nodes, &[]);
        import_host_image(&cluster);
        cluster.ctl_ok(&["create", "namespace", namespace]);
        let pinned = find_leader(&cluster);
        let ports = CONTROLLERS.map(|(_, port)| port.to_string()).join(", ");
        run_checked(Command::new("nft").arg(format!(
            "add table ip pin; add chain ip pin api {{ type nat hook prerouting priority dstnat; }}; \
             add rule ip pin api tcp dport {{ {ports} }} redirect to :{}",
            pinned.1
        )));
        Self {
            cluster,
            namespace,
            pinned,
        }
    }

    /// Runs `ctl` in the program's namespace. It must succeed.
    #[track_caller]
    pub(super) fn ctl(&self, args: &[&str]) -> String {
        self.cluster.ctl_ok(&[&["-n", self.namespace], args].concat())
    }

    /// Returns an object or a list. Returns null only if the object does not exist.
    #[track_caller]
    pub(super) fn get(&self, namespace: &str, target: &str) -> Value {
        let output = self.cluster.ctl(&["-n", namespace, "get", target, "-o", "json"]);
        if output.code != 0 {
            assert!(output.stderr.contains("not found"), "{output:?}");
            return Value::Null;
        }
        serde_json::from_str(&output.stdout).expect("JSON")
    }

    /// Returns the pods of a namespace.
    #[track_caller]
    pub(super) fn pods(&self, namespace: &str) -> Vec<Value> {
        serde_json::from_value(self.get(namespace, "pods")["items"].take()).expect("a list")
    }

    /// Waits until a pod of the program is ready.
    #[track_caller]
    pub(super) fn wait_ready(&self, pod: &str) {
        self.wait_until(&format!("{pod} to be ready"), || {
            is_ready(&self.get(self.namespace, &format!("pod/{pod}")))
        });
    }

    /// Waits until a namespace has exactly `count` pods, which are ready and have logged only `line`.
    #[track_caller]
    pub(super) fn wait_for_logs(&self, namespace: &str, count: usize, line: &str) {
        let log = |pod: &Value| {
            self.cluster
                .ctl(&["-n", namespace, "logs", &string_at(pod, "/metadata/name")])
        };
        self.wait_until(&format!("{count} pods that log `{line}`"), || {
            let pods = self.pods(namespace);
            pods.len() == count
                && pods.iter().all(is_ready)
                && pods.iter().all(|pod| log(pod).stdout.trim() == line)
        });
    }

    /// Waits for a condition. Fails at once if the program has exited, because a restart would hide a failure to reconnect.
    #[track_caller]
    pub(super) fn wait_until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        eprintln!("waiting for {what}");
        wait_for(what, TIMEOUT, || {
            let is_met = condition();
            for pod in self.pods(self.namespace) {
                for status in pod["status"]["containerStatuses"]
                    .as_array()
                    .into_iter()
                    .flatten()
                {
                    assert!(
                        status["lastState"]["terminated"].is_null(),
                        "the program has exited: {status}"
                    );
                }
            }
            is_met.then_some(())
        });
    }

    /// Returns the URL of the current leader's Kubernetes API.
    pub(super) fn leader_url(&self) -> String {
        format!("https://10.89.0.1:{}", find_leader(&self.cluster).1)
    }

    /// Kills the controller that the program uses while it is the leader, and waits for its successor. The controller stays down.
    /// Returns the number of connections that pods have lost.
    #[track_caller]
    pub(super) fn kill_leader(&self) -> usize {
        let (name, port) = self.pinned;
        // A busy machine may have caused an election since the start.
        wait_for(&format!("{name} to lead"), TIMEOUT, || {
            let leader = self.cluster.leader();
            if leader != name {
                self.kill_and_wait_for_election(&leader);
                self.cluster.bring_up();
            }
            (leader == name).then_some(())
        });
        let filter = format!("sport = :{port}");
        let connections = run_checked(Command::new("ss").args(["-Htn", "state", "established", &filter]));
        // The redirect rule must stay. Without it the kernel stops tracking connections, and the pods would not receive the FIN.
        run_checked(Command::new("nft").arg("insert rule ip pin api accept"));
        self.kill_and_wait_for_election(name);
        connections.lines().count()
    }

    fn kill_and_wait_for_election(&self, leader: &str) {
        self.cluster.kill(leader);
        wait_for("another leader", TIMEOUT, || {
            (self.cluster.leader() != leader).then_some(())
        });
    }

    /// Waits until the `kubernetes` Service no longer routes this pod's connections to the killed controller.
    #[track_caller]
    pub(super) fn wait_for_service(&self, pod: &str) {
        // With one dead endpoint in three, 40 connections all succeed once in ten million attempts.
        let script = "for _ in $(seq 40); do nc -w 2 $KUBERNETES_SERVICE_HOST 443 -e true || exit; done";
        let command = ["-n", self.namespace, "exec", pod, "--", "sh", "-c", script];
        wait_for(
            "the Service to omit the killed controller",
            Duration::from_secs(15),
            || (self.cluster.ctl(&command).code == 0).then_some(()),
        );
    }

    fn print_logs(&self) {
        let pods = self
            .cluster
            .ctl(&["-n", self.namespace, "get", "pods", "-o", "json"]);
        let pods: Value = serde_json::from_str(&pods.stdout).unwrap_or_default();
        for pod in pods["items"].as_array().into_iter().flatten() {
            for container in pod["spec"]["containers"].as_array().into_iter().flatten() {
                let (pod, container) = (string_at(pod, "/metadata/name"), string_at(container, "/name"));
                let logs = ["-n", self.namespace, "logs", &pod, "-c", &container, "--tail=80"];
                for args in [[&logs[..], &["--previous"]].concat(), logs.to_vec()] {
                    let output = self.cluster.ctl(&args);
                    eprintln!("--- ctl {}\n{}{}", args.join(" "), output.stdout, output.stderr);
                }
            }
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        } else {
            run_checked(Command::new("nft").arg("delete table ip pin"));
        }
    }
}

/// Reads a file of `tests/clients/programs`.
pub(super) fn read_file(name: &str) -> String {
    std::fs::read_to_string(machine::root().join("tests/clients/programs").join(name)).expect(name)
}

/// Reads a manifest, and replaces `$PACKAGE` with the directory of a downloaded package.
pub(super) fn read_manifest(name: &str, package: &str) -> String {
    read_file(name).replace("$PACKAGE", &download_directory(package).display().to_string())
}

fn find_leader(cluster: &Cluster) -> (&'static str, u16) {
    let leader = cluster.leader();
    let found = CONTROLLERS.into_iter().find(|(name, _)| *name == leader);
    found.expect("the leader's port")
}

/// Imports an image for pods that mount this machine's `/usr` and a package. Importing the programs would copy a gigabyte to each node.
fn import_host_image(cluster: &Cluster) {
    let image = ImageRoot::new(cluster, "host-image");
    for directory in ["lib", "lib64"] {
        symlink(format!("usr/{directory}"), image.path().join(directory)).expect("a symlink");
    }
    let users = "root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n";
    std::fs::write(image.path().join("etc/passwd"), users).expect("the users");
    image.import(cluster, "host:1");
}

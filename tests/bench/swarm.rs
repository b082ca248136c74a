//! Compares `ctl apply --wait` of a Deployment of 100 replicas with `docker service create` of 100, with one image on one node.
//!
//! Debian's dockerd runs as a one-node swarm in its own namespaces, with its default network and runtime. Its time ends when all tasks
//! are reported as running, and excludes the five seconds for which its client would then monitor them.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tests::{Cluster, can_run, kernel, wait_for};

const REPLICAS: usize = 100;
/// The result is the median of this many rounds.
const ROUNDS: usize = 3;
/// The largest allowed fraction of Docker's time.
const BUDGET: f64 = 0.3;
const TIMEOUT: Duration = Duration::from_secs(300);
/// The polling interval for Docker. Each poll starts a process, which competes with Docker for CPU.
const POLL: Duration = Duration::from_millis(250);
/// Debian's client. Another one may come first on PATH.
const CLIENT: &str = "/usr/bin/docker";

fn main() -> anyhow::Result<ExitCode> {
    if !can_run("swarm", &["ip", "nft", "dockerd", "setpriv"]) {
        return Ok(ExitCode::SUCCESS);
    }
    let cluster = Cluster::up(1, 1);
    let swarm = Swarm::new(&cluster.directory().join("hello-image"))?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        ours.push(time_apply(&cluster).as_secs_f64());
        theirs.push(swarm.time_service_create()?.as_secs_f64());
    }
    let [ours, theirs] = [ours, theirs].map(|mut times| {
        times.sort_by(f64::total_cmp);
        times
    });
    let shown = |times: &[f64]| {
        format!(
            "{:.1} s ({:.1} to {:.1})",
            times[ROUNDS / 2],
            times[0],
            times[ROUNDS - 1]
        )
    };
    let ratio = ours[ROUNDS / 2] / theirs[ROUNDS / 2];
    println!(
        "swarm                  {REPLICAS} replicas run after {} against Docker's {}: {ratio:.2} (budget {BUDGET}{})",
        shown(&ours),
        shown(&theirs),
        if ratio > BUDGET { ", MISSED" } else { "" },
    );
    Ok(if ratio > BUDGET {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

fn time_apply(cluster: &Cluster) -> Duration {
    let text = format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: bench}}, spec: {{replicas: {REPLICAS}, \
         selector: {{matchLabels: {{app: bench}}}}, template: {{metadata: {{labels: {{app: bench}}}}, spec: {{\
         terminationGracePeriodSeconds: 0, containers: [{{name: main, image: 'hello:1', command: [sleep, '3600']}}]}}}}}}}}"
    );
    let path = cluster.write_file("bench.yaml", &text).display().to_string();
    let began = Instant::now();
    cluster.ctl_ok(&["apply", "--wait", "-f", &path]);
    let took = began.elapsed();
    let pods = cluster.list("pods", "app=bench");
    assert_eq!(
        pods.iter().filter(|pod| tests::cluster::is_ready(pod)).count(),
        REPLICAS
    );
    let groups: Vec<_> = pods.iter().map(|pod| cluster.pod_cgroup(pod, "pids")).collect();
    cluster.ctl_ok(&["delete", "deployment/bench"]);
    // Without a grace period, pods are deleted from the API before the node has removed them.
    wait_for("the end of the pods", TIMEOUT, || {
        groups.iter().all(|group| !group.exists()).then_some(())
    });
    took
}

/// A dockerd that is the only manager and worker of a swarm. It is terminated on drop, with all its processes.
struct Swarm {
    directory: tempfile::TempDir,
    unshare: Child,
    /// The parent cgroup of its containers.
    parent: String,
    /// The image id, so that Docker does not try to pull it.
    image: String,
}

impl Swarm {
    fn new(root: &Path) -> anyhow::Result<Self> {
        // Use a disk, because overlayfs does not support every temporary file system as its upper layer.
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let at = |name: &str| directory.path().join(name);
        let parent = format!("bulkhead-bench-swarm-{}", std::process::id());
        let config = json!({
            "hosts": [format!("unix://{}", at("socket").display())],
            "data-root": at("data"),
            "exec-root": at("exec"),
            "pidfile": at("pid"),
            "deprecated-key-path": at("key.json"),
            "storage-driver": "overlay2",
            "iptables": false,
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "cgroup-parent": format!("/{parent}"),
        });
        fs::write(at("daemon.json"), config.to_string())?;
        let log = File::create(at("log"))?;
        // The shell is pid 1 of the namespace, and reaps the orphans of the shims.
        let script =
            "mount -t tmpfs tmpfs /run && ip link set lo up && dockerd --config-file daemon.json & wait $!";
        let unshare = Command::new("setpriv")
            .args([
                "--pdeathsig",
                "KILL",
                "unshare",
                "--mount",
                "--net",
                "--pid",
                "--fork",
            ])
            .args(["--kill-child", "--mount-proc", "sh", "-c", script])
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let archive = at("hello.tar");
        let mut swarm = Self {
            directory,
            unshare,
            parent,
            image: String::new(),
        };
        let packed = Command::new("tar")
            .arg("-C")
            .arg(root)
            .arg("-cf")
            .arg(&archive)
            .arg(".")
            .status()?;
        ensure!(packed.success(), "tar: {packed}");
        swarm.wait_until("it answers", |swarm| Ok(swarm.docker(&["version"]).is_ok()))?;
        swarm.image = swarm.docker(&["import", &archive.display().to_string()])?;
        swarm.docker(&["swarm", "init", "--advertise-addr", "127.0.0.1"])?;
        Ok(swarm)
    }

    fn time_service_create(&self) -> anyhow::Result<Duration> {
        let (replicas, all) = (REPLICAS.to_string(), format!("{REPLICAS}/{REPLICAS}"));
        let create = [
            "service",
            "create",
            "--detach",
            "--no-resolve-image",
            "--name",
            "bench",
        ];
        let what = [
            "--stop-grace-period",
            "0s",
            "--replicas",
            &replicas,
            &self.image,
            "sleep",
            "3600",
        ];
        let began = Instant::now();
        self.docker(&[&create[..], &what].concat())?;
        self.wait_until("all tasks run", |swarm| {
            Ok(swarm.docker(&["service", "ls", "--format", "{{.Replicas}}"])? == all)
        })?;
        let took = began.elapsed();
        self.docker(&["service", "rm", "bench"])?;
        self.wait_until("all containers are gone", |swarm| {
            Ok(swarm.docker(&["ps", "-aq"])?.is_empty())
        })?;
        Ok(took)
    }

    fn docker(&self, words: &[&str]) -> anyhow::Result<String> {
        let host = format!("unix://{}", self.directory.path().join("socket").display());
        let mut client = Command::new(CLIENT);
        client
            .args(["--host", &host])
            .args(words)
            .env("HOME", self.directory.path());
        let output = client.output().context(CLIENT)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "docker {}: {stderr}", words.join(" "));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn wait_until(&self, what: &str, holds: impl Fn(&Self) -> anyhow::Result<bool>) -> anyhow::Result<()> {
        let began = Instant::now();
        while !holds(self)? {
            if began.elapsed() > TIMEOUT {
                let log = fs::read_to_string(self.directory.path().join("log"))?;
                let last: Vec<&str> = log.lines().rev().take(20).collect();
                anyhow::bail!(
                    "dockerd: timed out waiting until {what}; its log, newest line first:\n{}",
                    last.join("\n")
                );
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn shut_down(&mut self) -> anyhow::Result<()> {
        let unshare = self.unshare.id();
        let children = fs::read_to_string(format!("/proc/{unshare}/task/{unshare}/children"))?;
        for pid in children.split_whitespace() {
            kill(Pid::from_raw(pid.parse()?), Signal::SIGKILL)?;
        }
        // Pid 1 of the namespace is reaped only after all its other processes.
        self.unshare.wait()?;
        for (_, root) in kernel::cgroup_hierarchies() {
            let groups = kernel::cgroups_below(&root.join(&self.parent));
            for group in groups.iter().rev().filter(|group| group.is_dir()) {
                fs::remove_dir(group).with_context(|| group.display().to_string())?;
            }
        }
        Ok(())
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        if let Err(cause) = self.shut_down() {
            eprintln!("cannot clean up after dockerd: {cause:#}");
        }
    }
}

//! A cluster of the built binaries for one test.

mod shared;
mod waits;

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nix::sched::CloneFlags;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use self::shared::Tenant;
use crate::leaks::{self, ClusterRegistration, HostResources};
use crate::{kernel, machine, patient_seconds, wait_for};

/// The number of lines of each log that are printed after a failure.
const LOG_LINES: usize = 60;

/// The time limit of a `ctl` call. The slowest call is a deletion that waits for its pods.
const CTL_SECONDS_MAX: u64 = 180;

static CLUSTER_COUNT: AtomicU32 = AtomicU32::new(0);

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct Output {
    /// The exit code; -1 if a signal terminated the process.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// A controller or agent process, as listed by `ctl dev status -o json`.
#[derive(Clone, Debug, serde::Deserialize)]
pub struct Process {
    /// The member or node name, such as `controller-1` or `node-1`.
    pub name: String,
    /// Either `controller` or `agent`.
    pub role: String,
    /// The process id.
    pub pid: i32,
    /// The command line.
    pub command: Vec<String>,
}

/// A running cluster of controllers and nodes. Dropping it removes the cluster and checks for leaked resources.
pub struct Cluster {
    /// The cluster's name, which also names its context, bridge, cgroup and directories.
    pub name: String,
    controllers: u32,
    nodes: u32,
    arguments: Vec<String>,
    /// The directory of the binaries that the cluster was started with.
    programs: PathBuf,
    directory: tempfile::TempDir,
    /// The thread's network namespace before the cluster was created.
    original_netns: OwnedFd,
    initial_resources: HostResources,
    /// Set if this value is a handle of the shared cluster.
    tenant: Option<Tenant>,
    _registration: Option<ClusterRegistration>,
}

impl Cluster {
    /// Starts a cluster and imports the image `hello:1` on its nodes.
    pub fn up(controllers: u32, nodes: u32) -> Self {
        let cluster = Self::up_with(controllers, nodes, &[]);
        cluster.import_hello();
        cluster
    }

    /// Starts a cluster with additional arguments for `ctl dev up`, and imports no image.
    pub fn up_with(controllers: u32, nodes: u32, arguments: &[&str]) -> Self {
        Self::up_from(&machine::binaries(), controllers, nodes, arguments)
    }

    /// As [`Cluster::up_with`], with the binaries in `programs`, including its `ctl`.
    pub fn up_from(programs: &Path, controllers: u32, nodes: u32, arguments: &[&str]) -> Self {
        // One process may create several clusters, so the name ends with a counter of up to two base-36 digits.
        let count = CLUSTER_COUNT.fetch_add(1, Ordering::Relaxed) % 1296;
        let name = format!("{}{}", base36(std::process::id()), base36(count));
        let outside = current_netns();
        nix::sched::unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace (run as root)");
        let status = Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status()
            .expect("ip");
        assert!(status.success(), "loopback: {status}");
        let cluster = Self {
            initial_resources: HostResources::scan(&name),
            _registration: ClusterRegistration::create(&name),
            name,
            controllers,
            nodes,
            arguments: arguments.iter().map(|&word| word.to_owned()).collect(),
            programs: programs.canonicalize().expect("the programs"),
            directory: tempfile::tempdir().expect("a directory"),
            original_netns: outside.into(),
            tenant: None,
        };
        let output = cluster.run_dev_up(programs, &[]);
        assert_eq!(output.code, 0, "ctl dev up\n{}{}", output.stdout, output.stderr);
        cluster
    }

    /// Runs `ctl dev up`, which restarts every controller and agent that has exited.
    #[track_caller]
    pub fn bring_up(&self) {
        let output = self.try_bring_up();
        assert_eq!(output.code, 0, "ctl dev up\n{}{}", output.stdout, output.stderr);
    }

    /// As [`Cluster::bring_up`], but returns a failure instead of panicking.
    pub fn try_bring_up(&self) -> Output {
        self.bring_up_with(&[])
    }

    /// As [`Cluster::try_bring_up`], with additional environment variables for the restarted processes.
    pub fn bring_up_with(&self, settings: &[(&str, &str)]) -> Output {
        self.run_dev_up(&machine::binaries(), settings)
    }

    fn run_dev_up(&self, ctl: &Path, settings: &[(&str, &str)]) -> Output {
        let (controllers, nodes) = (self.controllers.to_string(), self.nodes.to_string());
        let binaries = self.programs.display().to_string();
        let timeout = patient_seconds(120);
        let mut args = vec!["dev", "up", "--name", &self.name, "--bin-dir", &binaries];
        args.extend([
            "--controllers",
            &controllers,
            "--nodes",
            &nodes,
            "--timeout",
            &timeout,
        ]);
        args.extend(self.arguments.iter().map(String::as_str));
        let mut command = self.command_from(ctl, &args);
        if ctl != machine::binaries() {
            // A released `ctl` would let a current agent use the machine's /var/lib/kubelet.
            command.env("BULKHEAD_KUBELET_DIR", self.directory().join("kubelet"));
        }
        run(command.envs(settings.iter().copied()))
    }

    /// Upgrades or downgrades one process: stops it with SIGTERM and restarts it from the binaries in `programs`.
    #[track_caller]
    pub fn upgrade(&self, name: &str, programs: &Path) {
        self.stop(name);
        // `ctl dev up` restarts processes with the command lines in this file.
        let note = PathBuf::from(&leaks::directories(&self.name)[0]).join("cluster.json");
        let text = std::fs::read_to_string(&note).expect("cluster.json");
        let mut noted: Value = serde_json::from_str(&text).expect("JSON");
        let mut processes = noted["processes"].as_array_mut().into_iter().flatten();
        let process = processes.find(|process| process["name"] == name);
        let command = process.and_then(|process| process["command"].as_array_mut());
        for word in command.expect("the process") {
            let file = word.as_str().and_then(|word| word.rsplit_once('/'));
            if let Some((_, file @ ("bulkhead-controller" | "bulkhead-agent" | "bulkhead-runtime"))) = file {
                *word = programs.join(file).display().to_string().into();
            }
        }
        std::fs::write(&note, noted.to_string()).expect("cluster.json");
        self.bring_up();
    }

    /// Returns the test's temporary directory.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a `ctl` command that uses this cluster's context.
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_from(&machine::binaries(), args)
    }

    /// As [`Cluster::command`], with the `ctl` in `programs`.
    pub fn command_from(&self, programs: &Path, args: &[&str]) -> Command {
        // The global flag precedes the subcommand, so it is never part of a command after `--`.
        let namespace = self
            .tenant
            .as_ref()
            .map(|tenant| format!("--namespace={}", tenant.namespace));
        // `timeout` turns a hanging call into a test failure with logs.
        let mut command = Command::new("timeout");
        command
            .args([
                "--foreground",
                "--kill-after",
                "5",
                &patient_seconds(CTL_SECONDS_MAX),
            ])
            .arg(programs.join("ctl"))
            .args(namespace)
            .args(args)
            .env("BULKHEAD_CONFIG", self.directory().join("config.yaml"))
            .env("HOME", self.directory())
            .current_dir(self.directory())
            .stdin(Stdio::null());
        command
    }

    /// Runs `ctl` to completion.
    pub fn ctl(&self, args: &[&str]) -> Output {
        run(&mut self.command(args))
    }

    /// Runs `ctl` as another user, whose configuration file is in the test's directory.
    pub fn ctl_as(&self, config: impl AsRef<Path>, args: &[&str]) -> Output {
        let config = self.directory().join(config);
        run(self.command(args).env("BULKHEAD_CONFIG", config))
    }

    /// Runs `bulkhead-agent join` against the first controller, with new data and configuration directories.
    pub fn join(&self, name: &str, token: &str) -> Output {
        let directory = self.directory().join(name);
        run(Command::new(machine::binaries().join("bulkhead-agent"))
            .args(["join", "--server", "10.89.0.1:7443"])
            .args(["--name", name, "--token", token])
            .arg("--data-dir")
            .arg(directory.join("data"))
            .arg("--config-dir")
            .arg(directory.join("config")))
    }

    /// Runs `ctl`, which must succeed, and returns its standard output.
    #[track_caller]
    pub fn ctl_ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert_eq!(
            output.code,
            0,
            "ctl {}\n{}{}",
            args.join(" "),
            output.stdout,
            output.stderr
        );
        output.stdout
    }

    /// Writes the file `name` in the test's directory and returns its path.
    pub fn write_file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory().join(name);
        let mut file = File::create(&path).expect("a manifest");
        file.write_all(text.as_bytes()).expect("a manifest");
        path
    }

    /// Applies a manifest given as text.
    #[track_caller]
    pub fn apply(&self, text: &str) -> String {
        let path = self.write_file("manifest.yaml", text);
        self.ctl_ok(&["apply", "-f", &path.display().to_string()])
    }

    /// Applies a manifest from `deploy/examples`.
    #[track_caller]
    pub fn apply_example(&self, name: &str) -> String {
        let path = machine::root().join("deploy/examples").join(name);
        self.ctl_ok(&["apply", "-f", &path.display().to_string()])
    }

    /// Imports the examples' image, `hello:1`, on every node.
    #[track_caller]
    pub fn import_hello(&self) {
        let image = self.directory().join("hello-image");
        let script = machine::root().join("deploy/hello-image");
        let status = Command::new(script)
            .arg(&image)
            .status()
            .expect("deploy/hello-image");
        assert!(status.success(), "deploy/hello-image: {status}");
        self.ctl_ok(&["image", "import", &image.display().to_string(), "hello:1"]);
    }

    /// Returns an object as JSON, or null if `ctl get` fails.
    pub fn get(&self, target: &str) -> Value {
        let output = self.ctl(&["get", target, "-o", "json"]);
        if output.code != 0 {
            return Value::Null;
        }
        serde_json::from_str(&output.stdout).expect("JSON")
    }

    /// Returns all objects of a kind that match a label selector.
    #[track_caller]
    pub fn list(&self, kind: &str, selector: &str) -> Vec<Value> {
        let text = self.ctl_ok(&["get", kind, "-l", selector, "-o", "json"]);
        let list: Value = serde_json::from_str(&text).expect("JSON");
        match &list["items"] {
            Value::Array(items) => items.clone(),
            _ if list["kind"].is_string() => vec![list],
            other => panic!("no list: {other}"),
        }
    }

    /// Returns all controller and agent processes.
    #[track_caller]
    pub fn processes(&self) -> Vec<Process> {
        let text = self.ctl_ok(&["dev", "status", "--name", &self.name, "-o", "json"]);
        let mut status: Value = serde_json::from_str(&text).expect("JSON");
        serde_json::from_value(status["processes"].take()).expect("processes")
    }

    /// Returns the controller or agent with this name.
    #[track_caller]
    pub fn process(&self, name: &str) -> Process {
        let all = self.processes();
        let found = all.into_iter().find(|process| process.name == name);
        found.unwrap_or_else(|| panic!("no process {name}"))
    }

    /// Sends SIGTERM to a controller or agent, and waits until it has exited.
    #[track_caller]
    pub fn stop(&self, name: &str) {
        let pid = self.process(name).pid;
        kill(Pid::from_raw(pid), Signal::SIGTERM).expect("it runs");
        wait_for("the stopped process to exit", Duration::from_secs(30), || {
            (!kernel::is_running(pid)).then_some(())
        });
    }

    /// Sends SIGKILL to a controller or agent, and waits until it has exited.
    #[track_caller]
    pub fn kill(&self, name: &str) {
        kill_and_wait(self.process(name).pid);
    }

    /// Simulates a node crash by killing its agent, monitors and containers.
    #[track_caller]
    pub fn kill_node(&self, name: &str) {
        kill_and_wait(self.process(name).pid);
        let run = format!("{}/{name}", leaks::directories(&self.name)[0]);
        for pid in kernel::processes() {
            let line = kernel::command_line(pid);
            if line.iter().any(|word| word.contains(&run)) && kernel::is_running(pid) {
                kill_and_wait(pid);
            }
        }
        for pid in self.cgroup_pids(&format!("/bulkhead-{}/{name}", self.name)) {
            kill_and_wait(pid);
        }
    }

    /// Kills the monitor of a pod, so that the agent must create a new sandbox.
    pub fn kill_monitor(&self, pod: &Value) {
        let uid = string_at(pod, "/metadata/uid");
        let monitor = kernel::processes().into_iter().find(|pid| {
            let line = kernel::command_line(*pid);
            line.first()
                .is_some_and(|word| word.ends_with("bulkhead-runtime"))
                && line.iter().any(|word| word.contains(&uid))
        });
        kill_and_wait(monitor.expect("a monitor that names its pod"));
    }

    /// Waits for a Raft leader and returns its name.
    #[track_caller]
    pub fn leader(&self) -> String {
        wait_for("a leader", Duration::from_secs(10), || {
            let text = self.ctl(&["cluster", "members"]).stdout;
            let line = text
                .lines()
                .find(|line| line.split_whitespace().any(|word| word == "leader"))?;
            let name = line
                .split_whitespace()
                .find(|word| word.starts_with("controller-"))?;
            Some(name.to_owned())
        })
    }

    /// Returns the processes in a cgroup and its descendants, on cgroup v1 and v2.
    pub fn cgroup_pids(&self, group: &str) -> Vec<i32> {
        let Some(directory) = kernel::cgroup_dir("pids", group) else {
            return Vec::new();
        };
        kernel::cgroups_below(&directory)
            .iter()
            .flat_map(|below| kernel::cgroup_procs(below))
            .collect()
    }

    /// Returns the directory of a pod's cgroup in the hierarchy of `controller`.
    #[track_caller]
    pub fn pod_cgroup(&self, pod: &Value, controller: &str) -> PathBuf {
        let uid = pod["metadata"]["uid"].as_str().expect("a uid");
        let top = kernel::cgroup_dir(controller, &format!("/bulkhead-{}", self.name))
            .expect("the cluster's cgroup");
        let all = kernel::cgroups_below(&top);
        let found = all.into_iter().find(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.contains(uid)
        });
        found.unwrap_or_else(|| panic!("no {controller} cgroup for pod {uid}"))
    }

    /// Returns the directory of a container's cgroup in the hierarchy of `controller`.
    #[track_caller]
    pub fn container_cgroup(&self, pod: &Value, container: &str, controller: &str) -> PathBuf {
        let group = self.pod_cgroup(pod, controller);
        // Each restart of a container gets a new, numbered cgroup.
        let prefix = format!("{container}-");
        let runs = std::fs::read_dir(&group).expect("the pod's cgroup").flatten();
        let found = runs.map(|entry| entry.path()).find(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(&prefix)
        });
        found.unwrap_or_else(|| panic!("no group {prefix}N in {}", group.display()))
    }

    /// Returns the sorted host pids of a pod's containers, which are the processes with pid 1 in their pid namespace.
    pub fn container_pids(&self, pod: &Value) -> Vec<i32> {
        let uid = pod["metadata"]["uid"].as_str().expect("a uid");
        let Some(top) = kernel::cgroup_dir("pids", &format!("/bulkhead-{}", self.name)) else {
            return Vec::new();
        };
        let mut found: Vec<i32> = kernel::cgroups_below(&top)
            .iter()
            .filter(|path| path.display().to_string().contains(uid))
            .flat_map(|path| kernel::cgroup_procs(path))
            .filter(|pid| {
                let status = kernel::status(*pid);
                let ids: Vec<&str> = status
                    .get("NSpid")
                    .map(|ids| ids.split_whitespace().collect())
                    .unwrap_or_default();
                ids.len() > 1 && ids.last() == Some(&"1")
            })
            .collect();
        found.sort_unstable();
        found
    }

    /// Returns the resources that the cluster currently holds on this machine.
    pub fn host_resources(&self) -> HostResources {
        HostResources::scan(&self.name)
    }

    /// Returns the resources that existed before the cluster started.
    pub fn initial_host_resources(&self) -> &HostResources {
        &self.initial_resources
    }

    fn print_diagnostics(&self) {
        for args in [
            &["get", "pods,deployments,nodes", "-A", "-o", "wide"][..],
            &["events", "-A"],
            &["cluster", "members"],
            &["dev", "status", "--name", &self.name],
        ] {
            let output = self.ctl(args);
            eprintln!("--- ctl {}\n{}{}", args.join(" "), output.stdout, output.stderr);
        }
        let logs = &leaks::directories(&self.name)[2];
        let mut files: Vec<PathBuf> = std::fs::read_dir(logs)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .collect();
        files.sort();
        for file in files {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines.len().saturating_sub(LOG_LINES);
            eprintln!("--- {}\n{}", file.display(), lines[tail..].join("\n"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(tenant) = self.tenant.take() {
            self.leave(tenant);
            return;
        }
        let failed = std::thread::panicking();
        if failed {
            self.print_diagnostics();
        }
        let down = self.ctl(&["dev", "down", "--name", &self.name]);
        let after = self.host_resources();
        let back = nix::sched::setns(&self.original_netns, CloneFlags::CLONE_NEWNET);
        if failed {
            if down.code != 0 {
                eprintln!("--- ctl dev down\n{}", down.stderr);
            }
            return;
        }
        assert_eq!(down.code, 0, "ctl dev down: {}", down.stderr);
        let left: Vec<&String> = after.0.difference(&self.initial_resources.0).collect();
        assert!(left.is_empty(), "leaked resources: {left:#?}");
        back.expect("the original network namespace");
    }
}

/// Returns whether a pod is ready and not terminating.
pub fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    let ready = conditions.is_some_and(|conditions| {
        conditions
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    });
    ready && pod["metadata"]["deletionTimestamp"].is_null()
}

/// Returns the string at a JSON pointer, or an empty string if there is none.
pub fn string_at(object: &Value, pointer: &str) -> String {
    let value = object.pointer(pointer).and_then(Value::as_str);
    value.unwrap_or_default().to_owned()
}

/// Runs a command to completion.
#[track_caller]
pub fn run(command: &mut Command) -> Output {
    let output = command.output().expect("ctl");
    Output {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

fn current_netns() -> File {
    File::open("/proc/thread-self/ns/net").expect("the thread's network namespace")
}

fn kill_and_wait(pid: i32) {
    match kill(Pid::from_raw(pid), Signal::SIGKILL) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
        Err(error) => panic!("kill {pid}: {error}"),
    }
    wait_for("the killed process to exit", Duration::from_secs(10), || {
        (!kernel::is_running(pid)).then_some(())
    });
}

/// Encodes a number in base 36, because cluster names must be short.
fn base36(mut number: u32) -> String {
    let mut digits = Vec::new();
    loop {
        digits.push(char::from_digit(number % 36, 36).expect("below 36"));
        number /= 36;
        if number == 0 {
            return digits.into_iter().rev().collect();
        }
    }
}

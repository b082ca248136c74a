//! Tests the runtime with Debian's dockerd, without networking. Needs root, docker.io and busybox (static).

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Output;

use serde_json::{Value, json};
use testkit::wait_until;

use crate::support::engine::{
    self, Daemon, OOM_SCRIPT, SERVICE_SCRIPT, exit_code_and_output, parse_capability_mask, runtime_binary,
};

/// The absolute path of Debian's docker client, because another client may come first in PATH.
const CLIENT: &str = "/usr/bin/docker";

struct Docker(Daemon);

impl Docker {
    /// Returns `None` and reports a skip if docker.io is not installed. `before` is a shell prefix for the daemon's command, and
    /// `flags` are its flags.
    fn new(test: &str, before: &str, flags: &str) -> Option<Docker> {
        if !engine::are_installed(test, &["dockerd", "containerd", "docker", "nsenter", "setpriv"]) {
            return None;
        }
        let temp = engine::temp_directory();
        let archive = engine::build_rootfs_archive(temp.path());
        let at = |name: &str| temp.path().join(name);
        let config = json!({
            "runtimes": { "bulkhead": { "path": runtime_binary() } },
            "default-runtime": "bulkhead",
            "hosts": [format!("unix://{}", at("socket").display())],
            "data-root": at("data"),
            "exec-root": at("exec"),
            "pidfile": at("pid"),
            "deprecated-key-path": at("key.json"),
            "storage-driver": "vfs",
            "bridge": "none",
            "iptables": false,
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
        });
        fs::write(at("daemon.json"), config.to_string()).unwrap();
        let script = format!("{before} dockerd --config-file daemon.json {flags}");
        let docker = Docker(Daemon::new(test, temp, &script));
        docker.0.wait_ready(|| docker.call(&["version"]));
        docker.succeed(&["import", archive.to_str().unwrap(), "hello:1"]);
        Some(docker)
    }

    fn call(&self, words: &[&str]) -> Output {
        let host = format!("unix://{}", self.0.path("socket").display());
        let mut command = self.0.client(CLIENT);
        command.arg("--host").arg(host).args(words).output().unwrap()
    }

    #[track_caller]
    fn succeed(&self, words: &[&str]) -> String {
        let output = self.call(words);
        assert!(output.status.success(), "{words:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// `docker run` with these flags: exit code and output.
    fn run(&self, flags: &[&str], program: &[&str]) -> (i32, String) {
        let parent = self.0.cgroup_path.to_str().unwrap();
        let mut words = vec!["run", "--network", "none", "--cgroup-parent", parent];
        words.extend(flags);
        words.push("hello:1");
        words.extend(program);
        exit_code_and_output(self.call(&words))
    }

    #[track_caller]
    fn assert_output(&self, flags: &[&str], script: &str, expected: &str) {
        let mut all = vec!["--rm"];
        all.extend(flags);
        let result = self.run(&all, &["sh", "-c", script]);
        assert_eq!(result, (0, expected.to_owned()), "{flags:?} {script:?}");
    }

    /// Starts a long-running container.
    #[track_caller]
    fn run_detached(&self, name: &str, flags: &[&str]) {
        let mut all = vec!["--detach", "--name", name];
        all.extend(flags);
        let (code, text) = self.run(&all, &["sh", "-c", SERVICE_SCRIPT]);
        assert_eq!(code, 0, "{text}");
        wait_until("the program's first output", || {
            self.succeed(&["logs", name]) == "started\n"
        });
    }

    /// Returns the actions of all events so far, one per line.
    fn events(&self) -> String {
        // Round up to the next second; otherwise the events of the current second are omitted.
        let until = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1).to_string();
        let window = ["events", "--since", "0", "--until", &until];
        self.succeed(&[&window[..], &["--format", "{{.Action}}"]].concat())
    }

    fn inspect(&self, name: &str, field: &str) -> String {
        self.succeed(&["inspect", "--format", field, name])
            .trim()
            .to_owned()
    }
}

#[test]
fn docker_runs_containers() {
    let Some(docker) = Docker::new("docker_runs_containers", "", "") else {
        return;
    };
    docker.assert_output(&[], "echo hello", "hello\n");
    assert_eq!(docker.run(&["--rm"], &["sh", "-c", "exit 7"]).0, 7);
    // dockerd derives these exit codes from the error text.
    for (program, code) in [
        ("/no/such", 127),
        ("nosuch", 127),
        ("/etc", 126),
        ("/etc/passwd", 126),
    ] {
        let result = docker.run(&["--rm"], &[program]);
        assert_eq!(result.0, code, "{program}: {}", result.1);
    }
    let flags = [
        "--user",
        "user",
        "--hostname",
        "h",
        "--env",
        "A=b",
        "--workdir",
        "/tmp",
    ];
    docker.assert_output(&flags, "id -u; hostname; echo $A; pwd", "1000\nh\nb\n/tmp\n");
    let volume = docker.0.path("volume");
    fs::create_dir(&volume).unwrap();
    let bind = format!("{}:/v", volume.display());
    docker.assert_output(&["-v", &bind], "echo written > /v/file", "");
    assert_eq!(fs::read_to_string(volume.join("file")).unwrap(), "written\n");
    let read_only = format!("{bind}:ro");
    assert_ne!(
        docker.run(&["--rm", "-v", &read_only], &["touch", "/v/file"]).0,
        0
    );
    docker.succeed(&["volume", "create", "named"]);
    docker.assert_output(&["-v", "named:/v"], "echo kept > /v/file", "");
    docker.assert_output(&["-v", "named:/v"], "cat /v/file", "kept\n");
    docker.assert_output(
        &["--tmpfs", "/t:size=64k"],
        "grep -c ' /t tmpfs' /proc/mounts",
        "1\n",
    );
    assert_ne!(docker.run(&["--rm", "--read-only"], &["touch", "/x"]).0, 0);
    let effective = |flags: &[&str]| {
        let mut all = vec!["--rm"];
        all.extend(flags);
        let (code, text) = docker.run(&all, &["grep", "CapEff", "/proc/self/status"]);
        assert_eq!(code, 0, "{text}");
        parse_capability_mask(&text)
    };
    assert_ne!(effective(&[]) & 1, 0);
    assert_eq!(effective(&["--cap-drop", "CHOWN"]) & 1, 0);
    assert_eq!(effective(&["--cap-drop", "ALL"]), 0);
    assert_eq!(effective(&["--cap-drop", "ALL", "--cap-add", "NET_RAW"]), 1 << 13);
    let limits = "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/pids/pids.max \
                  /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null || \
                  { cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/pids.max /sys/fs/cgroup/cpu.max; }";
    let flags = ["--rm", "--memory", "64m", "--pids-limit", "50", "--cpus", "0.5"];
    let (code, text) = docker.run(&flags, &["sh", "-c", limits]);
    assert!(
        code == 0 && text.starts_with("67108864\n50\n50000"),
        "{code} {text}"
    );
    docker.assert_output(
        &["--tty"],
        "test -t 0 && test -t 1 && echo terminal",
        "terminal\r\n",
    );
    docker.assert_output(
        &[],
        "grep -E '^(Seccomp|NoNewPrivs):' /proc/self/status",
        "NoNewPrivs:\t0\nSeccomp:\t2\n",
    );
    let hard = [
        "--security-opt",
        "no-new-privileges",
        "--security-opt",
        "seccomp=unconfined",
    ];
    docker.assert_output(
        &hard,
        "grep -E '^(Seccomp|NoNewPrivs):' /proc/self/status",
        "NoNewPrivs:\t1\nSeccomp:\t0\n",
    );
    // Use dockerd's init process, then join another container's PID namespace.
    docker.assert_output(&["--init"], "grep -c init /proc/1/cmdline", "1\n");
    docker.run_detached("first", &[]);
    docker.assert_output(
        &["--pid", "container:first"],
        "grep -l started /proc/1/cmdline",
        "/proc/1/cmdline\n",
    );
}

#[test]
fn docker_manages_the_container_lifecycle() {
    let Some(docker) = Docker::new("docker_manages_the_container_lifecycle", "", "") else {
        return;
    };
    docker.run_detached("life", &["--memory", "64m", "--memory-swap", "64m"]);
    assert_eq!(docker.inspect("life", "{{.State.Status}}"), "running");
    assert_eq!(docker.succeed(&["exec", "life", "echo", "in"]), "in\n");
    let exec = |words: &[&str]| {
        let mut all = vec!["exec"];
        all.extend(words);
        exit_code_and_output(docker.call(&all))
    };
    let script = "id -u; echo $A; exit 9";
    let other = exec(&["--user", "user", "--env", "A=b", "life", "sh", "-c", script]);
    assert_eq!(other, (9, "1000\nb\n".to_owned()));
    for (program, words) in engine::UNEXECUTABLE_PROGRAMS {
        // This dockerd returns 126 for any failed exec, regardless of the message.
        let (code, text) = exec(&["life", program]);
        assert!(code == 126 && text.contains(words), "{program}: {code} {text}");
    }
    let terminal = exec(&["--tty", "life", "sh", "-c", "test -t 1 && echo terminal"]);
    assert_eq!(terminal, (0, "terminal\r\n".to_owned()));
    assert_eq!(exec(&["--detach", "life", "touch", "/detached"]).0, 0);
    wait_until("a detached exec", || exec(&["life", "ls", "/detached"]).0 == 0);
    docker.succeed(&["pause", "life"]);
    assert_eq!(docker.inspect("life", "{{.State.Status}}"), "paused");
    docker.succeed(&["unpause", "life"]);
    assert_eq!(docker.inspect("life", "{{.State.Status}}"), "running");
    let top = docker.succeed(&["top", "life", "-o", "pid,comm"]);
    assert!(top.contains("sh"), "{top}");
    docker.succeed(&[
        "update",
        "--memory",
        "48m",
        "--memory-swap",
        "48m",
        "--pids-limit",
        "40",
        "life",
    ]);
    let limits = "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/pids/pids.max 2>/dev/null || \
                  cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/pids.max";
    assert_eq!(exec(&["life", "sh", "-c", limits]).1, "50331648\n40\n");
    let stats: Value =
        serde_json::from_str(&docker.succeed(&["stats", "--no-stream", "--format", "{{json .}}", "life"]))
            .unwrap();
    assert!(
        stats["MemUsage"].as_str().unwrap().ends_with("/ 48MiB"),
        "{stats}"
    );
    docker.succeed(&["stop", "--time", "30", "life"]);
    assert_eq!(docker.inspect("life", "{{.State.ExitCode}}"), "5");
    docker.succeed(&["start", "life"]);
    docker.succeed(&["restart", "--time", "30", "life"]);
    docker.succeed(&["kill", "--signal", "KILL", "life"]);
    assert_eq!(docker.succeed(&["wait", "life"]), "137\n");
    docker.run_detached("hungry", &["--memory", "32m", "--memory-swap", "32m"]);
    let (code, text) = exec(&["hungry", "sh", "-c", OOM_SCRIPT]);
    assert_eq!(code, 137, "{text}");
    wait_until("the OOM event", || {
        docker.events().lines().any(|line| line == "oom")
    });
    docker.succeed(&["stop", "--time", "30", "hungry"]);
    assert_eq!(docker.inspect("hungry", "{{.State.OOMKilled}}"), "true");
    let events = docker.events();
    for action in ["create", "start", "pause", "unpause", "update", "die", "kill"] {
        assert!(
            events.lines().any(|line| line == action),
            "{action} not in {events}"
        );
    }
    docker.succeed(&["rm", "life", "hungry"]);
    assert_eq!(docker.succeed(&["ps", "--all", "--quiet"]), "");
}

#[test]
fn docker_userns_remap_maps_ids() {
    // Use private subordinate ID files, for a user that every Debian system has.
    let before = "echo daemon:700000:65536 > subid && \
                  for file in /etc/subuid /etc/subgid; do test -e $file || : >$file; done && \
                  mount --bind subid /etc/subuid && mount --bind subid /etc/subgid &&";
    let test = "docker_userns_remap_maps_ids";
    let Some(docker) = Docker::new(test, before, "--userns-remap daemon") else {
        return;
    };
    docker.assert_output(
        &[],
        "id -u; grep -c 700000 /proc/self/uid_map; touch /x",
        "0\n1\n",
    );
    let volume = docker.0.path("volume");
    fs::create_dir(&volume).unwrap();
    std::os::unix::fs::chown(&volume, Some(700_000), Some(700_000)).unwrap();
    let bind = format!("{}:/v", volume.display());
    docker.assert_output(&["-v", &bind, "--user", "root"], "touch /v/file", "");
    assert_eq!(fs::metadata(volume.join("file")).unwrap().uid(), 700_000);
    docker.run_detached("mapped", &[]);
    assert_eq!(docker.succeed(&["exec", "mapped", "id", "-u"]), "0\n");
    docker.succeed(&["stop", "--time", "30", "mapped"]);
    assert_eq!(docker.inspect("mapped", "{{.State.ExitCode}}"), "5");
}

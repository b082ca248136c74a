//! Compares `ctl apply --wait` of one pod with `podman run -d` of the same image, alternately, and measures the memory of idle processes.
//!
//! Prints both results of the same run, their ratio, the spread and the budget. On a machine with other load, only the ratios are
//! meaningful.

use std::process::Command;
use std::time::{Duration, Instant};

use tests::{Cluster, can_run, kernel, wait_for};

/// Starts of each kind. This many give a stable median on a machine with other load.
const ROUNDS: usize = 41;
/// The largest allowed fraction of podman's time.
const BUDGET: f64 = 0.3;
const BUDGET_MS: u32 = 25;
/// The idle period before CPU time and memory are read. An agent returns freed memory to the kernel every 30 seconds.
const IDLE_PERIOD: Duration = Duration::from_secs(35);
/// The idle period before a monitor's memory is read. A monitor returns its freed memory to the kernel after one second.
const MONITOR_IDLE_PERIOD: Duration = Duration::from_secs(3);
/// The number of monitors that share their program's pages.
const MONITORS: usize = 4;

fn main() {
    if !can_run("apply_vs_podman", &["ip", "nft", "podman"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    measure_idle(&cluster);
    let Some(podman) = Podman::new(&cluster) else {
        return;
    };
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for round in 0..=ROUNDS {
        let (own, other) = (time_apply(&cluster, round), podman.time_run(round));
        // The first round warms the caches.
        if round > 0 {
            ours.push(own);
            theirs.push(other);
        }
    }
    let (own, other) = (Timings::from_durations(ours), Timings::from_durations(theirs));
    println!("ctl apply to running   {own} (budget {BUDGET_MS} ms)");
    println!("podman run -d          {other}");
    let ratio = own.median / other.median;
    println!("ratio of the medians   {ratio:.2} (budget {BUDGET})");
}

/// The durations of many starts, in milliseconds.
struct Timings {
    median: f64,
    min: f64,
    max: f64,
}

impl Timings {
    fn from_durations(times: Vec<Duration>) -> Self {
        let mut times: Vec<f64> = times
            .into_iter()
            .map(|time| time.as_secs_f64() * 1000.0)
            .collect();
        times.sort_by(f64::total_cmp);
        Self {
            median: times[times.len() / 2],
            min: times[0],
            max: times[times.len() - 1],
        }
    }
}

impl std::fmt::Display for Timings {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            out,
            "median {:.1} ms, {:.0} to {:.0}",
            self.median, self.min, self.max
        )
    }
}

fn time_apply(cluster: &Cluster, round: usize) -> Duration {
    let path = cluster.write_file(
        "bench.yaml",
        &format!(
            "apiVersion: v1\nkind: Pod\nmetadata:\n  name: bench-{round}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
             containers:\n    - name: main\n      image: hello:1\n      command: [sleep, \"3600\"]\n      \
             resources:\n        limits: {{cpu: 500m, memory: 64Mi}}\n"
        ),
    );
    // Run `ctl` directly, like podman. The test harness would wrap it in `timeout`, which adds to the measured time.
    let mut ctl = Command::new(tests::machine::binaries().join("ctl"));
    ctl.args(["apply", "--wait", "-f"])
        .arg(path)
        .env("BULKHEAD_CONFIG", cluster.directory().join("config.yaml"))
        // Cargo sets this variable, and the loader would search all its directories for each library.
        .env_remove("LD_LIBRARY_PATH");
    let started = Instant::now();
    let output = ctl.output().expect("ctl");
    let time = started.elapsed();
    assert!(output.status.success(), "{output:?}");
    cluster.ctl_ok(&["delete", &format!("pod/bench-{round}")]);
    time
}

/// A podman with its own storage, which is removed on drop.
struct Podman {
    directory: tempfile::TempDir,
    runtime: &'static str,
}

impl Podman {
    fn new(cluster: &Cluster) -> Option<Self> {
        // Use a disk, because overlayfs does not support every temporary file system as its upper layer.
        let directory = tempfile::tempdir_in("/var/tmp").expect("a directory");
        let image = cluster.directory().join("hello-image");
        let archive = directory.path().join("hello.tar");
        let packed = Command::new("tar")
            .arg("-C")
            .arg(&image)
            .arg("-cf")
            .arg(&archive)
            .arg(".")
            .status();
        assert!(packed.expect("tar").success());
        for runtime in ["crun", "runc"] {
            let podman = Self {
                directory: tempfile::tempdir_in("/var/tmp").expect("a directory"),
                runtime,
            };
            let archive = archive.display().to_string();
            podman.ok(&["import", "-q", &archive, "hello:1"]);
            let first = podman.command(&[
                "run",
                "--rm",
                "--ulimit",
                "nofile=1024:1024",
                "--ulimit",
                "nproc=4096:4096",
                "hello:1",
                "true",
            ]);
            match first {
                Ok(_) => return Some(podman),
                // crun refuses the hybrid cgroup layout.
                Err(error) => println!("podman with {runtime} does not run here: {error}"),
            }
        }
        tests::machine::skip("apply_vs_podman", "podman starts no container here");
        None
    }

    fn command(&self, words: &[&str]) -> Result<String, String> {
        let path = |name: &str| self.directory.path().join(name).display().to_string();
        let output = Command::new("podman")
            .args(["--root", &path("root"), "--runroot", &path("run")])
            .args(["--cgroup-manager", "cgroupfs", "--storage-driver", "overlay"])
            .args(["--events-backend", "none", "--runtime", self.runtime])
            .args(words)
            .env_remove("LD_LIBRARY_PATH")
            .output()
            .expect("podman");
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
        }
    }

    #[track_caller]
    fn ok(&self, words: &[&str]) -> String {
        self.command(words)
            .unwrap_or_else(|error| panic!("podman {}: {error}", words.join(" ")))
    }

    fn time_run(&self, round: usize) -> Duration {
        let name = format!("bench-{round}");
        let words = ["run", "-d", "--name", &name, "--cpus", "0.5", "--memory", "64m"];
        let rest = [
            "--ulimit",
            "nofile=1024:1024",
            "--ulimit",
            "nproc=4096:4096",
            "hello:1",
            "sleep",
            "3600",
        ];
        let words = [&words[..], &rest[..]].concat();
        let started = Instant::now();
        self.ok(&words);
        let time = started.elapsed();
        self.ok(&["rm", "-f", "-t", "0", &name]);
        self.wait_for_cleanup();
        time
    }

    /// When a container exits, its conmon starts `podman container cleanup`. `podman rm` waits for neither process, and they would take
    /// CPU time from the next start.
    fn wait_for_cleanup(&self) {
        let ours = self.directory.path().display().to_string();
        let is_ours = |pid| kernel::command_line(pid).iter().any(|word| word.contains(&ours));
        wait_for("podman's last process", Duration::from_secs(30), || {
            (!kernel::processes().into_iter().any(is_ours)).then_some(())
        });
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        if let Err(error) = self.command(&["rm", "-f", "-t", "0", "-a"]) {
            eprintln!("podman rm: {error}");
        }
        // podman bind-mounts its storage onto itself. EINVAL means that it did not.
        let storage = self.directory.path().join("root/overlay");
        if let Err(error) = nix::mount::umount2(&storage, nix::mount::MntFlags::MNT_DETACH)
            && error != nix::errno::Errno::EINVAL
        {
            eprintln!("{}: {error}", storage.display());
        }
        // Without netavark, podman uses CNI plugins, which leave their bridge behind. The cluster's leak check would report it.
        if let Err(error) = Command::new("ip")
            .args(["link", "delete", "cni-podman0"])
            .output()
        {
            eprintln!("ip link delete: {error}");
        }
        // Remove podman's firewall tables. They exist only in this run's network namespace.
        for table in ["filter", "nat"] {
            let deleted = Command::new("nft")
                .args(["delete", "table", "ip", table])
                .output();
            match deleted {
                Ok(output) if output.status.success() => {}
                other => eprintln!("nft delete table ip {table}: {other:?}"),
            }
        }
        // podman leaves the parent cgroup of its containers behind.
        for (_, root) in kernel::cgroup_hierarchies() {
            let top = root.join("libpod_parent");
            if top.is_dir()
                && kernel::cgroups_below(&top)
                    .iter()
                    .all(|group| kernel::cgroup_procs(group).is_empty())
            {
                for group in kernel::cgroups_below(&top).iter().rev() {
                    if let Err(error) = std::fs::remove_dir(group) {
                        eprintln!("{}: {error}", group.display());
                    }
                }
            }
        }
    }
}

/// The memory of a process in KiB: its proportional set size, and its private pages.
struct MemoryUsage {
    shared_out: u64,
    private: u64,
}

impl MemoryUsage {
    fn read(pid: i32) -> Self {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))
            .expect("smaps_rollup of a running process");
        let of = |key: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(key))
                .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
                .expect("a number of KiB")
        };
        Self {
            shared_out: of("Pss:"),
            private: of("Private_Dirty:"),
        }
    }
}

/// Starts a pod and returns the pid of its monitor.
fn start_pod(cluster: &Cluster, pod: &str) -> i32 {
    cluster.ctl_ok(&[
        "run",
        "--name",
        pod,
        "--command",
        "hello:1",
        "--",
        "sleep",
        "3600",
    ]);
    let pod = cluster.wait_ready(pod);
    let uid = pod["metadata"]["uid"].as_str().expect("a uid");
    wait_for("the pod's monitor", Duration::from_secs(5), || {
        kernel::processes().into_iter().find(|pid| {
            let line = kernel::command_line(*pid);
            line.first()
                .is_some_and(|word| word.ends_with("bulkhead-runtime"))
                && line.iter().any(|word| word.contains(uid))
        })
    })
}

/// Measures the memory of each idle process with one pod on the node, then that of one monitor among several.
fn measure_idle(cluster: &Cluster) {
    let first = start_pod(cluster, "idle-0");
    let processes = [
        ("agent", cluster.process("node-1").pid, 12 << 10),
        ("controller", cluster.process("controller-1").pid, 25 << 10),
        ("monitor", first, 300),
    ];
    let busy = kernel::idle_cpu_percent(&processes.map(|(_, pid, _)| pid), IDLE_PERIOD);
    for ((what, pid, budget), busy) in processes.into_iter().zip(busy) {
        let MemoryUsage { shared_out, private } = MemoryUsage::read(pid);
        println!(
            "{what:<10} holds {shared_out:>6} KiB (PSS; private {private}), budget {budget} KiB: {:.2}; uses {busy:.2} % of a core",
            shared_out as f64 / f64::from(budget)
        );
    }
    for number in 1..MONITORS {
        start_pod(cluster, &format!("idle-{number}"));
    }
    std::thread::sleep(MONITOR_IDLE_PERIOD);
    let MemoryUsage { shared_out, private } = MemoryUsage::read(first);
    println!("monitor    holds {shared_out:>6} KiB (PSS; private {private}) as one of {MONITORS}");
    for number in 0..MONITORS {
        cluster.ctl_ok(&["delete", &format!("pod/idle-{number}")]);
    }
}

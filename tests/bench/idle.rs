//! Compares the CPU and memory usage of two builds of the agent on an idle node with 100 pods.
//!
//!     cargo bench --workspace --bench idle -- BASELINE_DIRECTORY NEW_DIRECTORY
//!
//! Each directory has the programs of one build, as in `target/bin`. Both clusters run at the same time, so they share the machine's noise.

use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;
use tests::{Cluster, can_run, kernel, leaks};

const PODS: usize = 100;
/// The largest allowed ratio of the new build to the baseline.
const BUDGET: f64 = 1.2;
/// The time in which the agents finish their work after the last start, and return their free memory to the kernel.
const SETTLE: Duration = Duration::from_secs(35);
/// The longest period of an idle agent's regular work.
const WINDOW: Duration = Duration::from_secs(60);
const WINDOWS: usize = 3;

/// The usage of some processes.
#[derive(Clone, Copy, Default)]
struct Usage {
    cpu_ms: f64,
    /// The proportional set size, which counts a shared executable once.
    memory_mib: f64,
}

fn main() -> ExitCode {
    let arguments = std::env::args().skip(1).filter(|argument| argument != "--bench");
    let Ok(directories) = <[String; 2]>::try_from(Vec::from_iter(arguments)) else {
        eprintln!("usage: idle BASELINE_DIRECTORY NEW_DIRECTORY");
        return ExitCode::FAILURE;
    };
    if !can_run("idle", &["ip", "nft"]) {
        return ExitCode::SUCCESS;
    }
    // Each cluster needs its own thread, which enters its network namespace. It runs until the sender for that thread is dropped.
    thread::scope(|scope| {
        let clusters = directories.each_ref().map(|programs| {
            let ((ready, name), (keep, released)) = (mpsc::channel(), mpsc::channel::<()>());
            scope.spawn(move || {
                let cluster = start(Path::new(programs));
                ready.send(cluster.name.clone()).expect("the main thread waits");
                released.recv().expect_err("nothing is sent");
            });
            (name.recv().expect("a cluster"), keep)
        });
        compare(clusters.each_ref().map(|(name, _)| name.as_str()))
    })
}

fn start(programs: &Path) -> Cluster {
    let cluster = Cluster::up_from(programs, 1, 1, &[]);
    cluster.import_hello();
    cluster.apply(&format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: idle}}
spec:
  replicas: {PODS}
  selector: {{matchLabels: {{app: idle}}}}
  template:
    metadata: {{labels: {{app: idle}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{{name: main, image: 'hello:1', command: [sleep, '86400']}}]
"
    ));
    cluster.wait_all_ready("app=idle", PODS, Duration::from_secs(600));
    cluster
}

fn compare(clusters: [&str; 2]) -> ExitCode {
    let groups = [
        ("the agent and its helper processes", &["bulkhead-agent"][..]),
        (
            "the same with the pods' monitors",
            &["bulkhead-agent", "bulkhead-runtime"],
        ),
    ];
    thread::sleep(SETTLE);
    let read_all = || groups.map(|(_, programs)| clusters.map(|cluster| read_usage(cluster, programs)));
    let mut readings = vec![read_all()];
    for _ in 0..WINDOWS {
        thread::sleep(WINDOW); // the idle period is the measurement
        readings.push(read_all());
    }
    let mut is_within_budget = true;
    for (group, (title, _)) in groups.iter().enumerate() {
        println!("{title}, with {PODS} idle pods");
        let windows = readings.windows(2).map(|pair| (pair[0][group], pair[1][group]));
        let cpu = windows
            .clone()
            .map(|(start, end)| [0, 1].map(|build| end[build].cpu_ms - start[build].cpu_ms));
        is_within_budget &= report("CPU", "ms per minute", cpu.collect());
        let memory = windows.map(|(_, end)| end.map(|usage| usage.memory_mib));
        is_within_budget &= report("memory", "MiB", memory.collect());
    }
    if is_within_budget {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Prints the window with the median ratio, and returns whether that ratio is within the budget.
fn report(what: &str, unit: &str, mut windows: Vec<[f64; 2]>) -> bool {
    let ratio = |[baseline, new]: [f64; 2]| new / baseline;
    windows.sort_by(|a, b| ratio(*a).total_cmp(&ratio(*b)));
    let median @ [baseline, new] = windows[WINDOWS / 2];
    println!(
        "  {what:<7}{new:.1} {unit}, baseline {baseline:.1}, ratio {:.2} ({:.2} to {:.2}; budget {BUDGET})",
        ratio(median),
        ratio(windows[0]),
        ratio(windows[WINDOWS - 1])
    );
    ratio(median) <= BUDGET
}

/// Adds up the processes of these programs whose arguments name the cluster's runtime directory.
fn read_usage(cluster: &str, programs: &[&str]) -> Usage {
    let directory = format!("{}/", leaks::directories(cluster)[0]);
    let mut usage = Usage::default();
    for pid in kernel::processes() {
        let words = kernel::command_line(pid);
        let is_program = words
            .first()
            .is_some_and(|path| programs.iter().any(|name| path.ends_with(name)));
        if !is_program || !words.iter().any(|word| word.contains(&directory)) {
            continue;
        }
        // Unlike /proc/PID/stat, this clock counts nanoseconds.
        let cpu = clock_getcpuclockid(Pid::from_raw(pid)).and_then(clock_gettime);
        usage.cpu_ms += Duration::from(cpu.expect("a running process")).as_secs_f64() * 1e3;
        let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).expect("a running process");
        let kib = rollup
            .lines()
            .find_map(|line| line.strip_prefix("Pss:")?.strip_suffix("kB"));
        usage.memory_mib += kib
            .and_then(|kib| kib.trim().parse::<f64>().ok())
            .expect("a size")
            / 1024.0;
    }
    assert!(
        usage.memory_mib > 0.0,
        "cluster {cluster} has no process of {programs:?}"
    );
    usage
}

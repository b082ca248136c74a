//! Compares the downtime of a move with that of a cold copy, and measures the memory of a move at two sizes.
//!
//! The downtime is the gap between two responses of a pod's Service. In a cold copy, the workload is scaled to zero, moved, and scaled up.
//! In a live move, 1 % of the data changes at the worst moment: after the last live pass, when the pod has received SIGTERM. The pod waits
//! for that change, and its duration is subtracted.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tests::cluster::string_at;
use tests::{Cluster, SetOnDrop, wait_for};

const BUDGET: f64 = 0.1;
/// The allowed factor between the peak memory at ten times the data and at the small size.
const MEMORY_GROWTH_MAX: f64 = 1.25;
/// The size of the data, unless the environment variable `BULKHEAD_MOVE_MIB` sets it.
const DEFAULT_MIB: u64 = 2048;
/// The unit of scattered changes: a page of PostgreSQL.
const PAGE_BYTES: u64 = 8 << 10;
/// Live moves of each layout.
const ROUNDS: usize = 2;
const LIMIT: Duration = Duration::from_secs(120);
const NODE_PORT: &str = "10.89.0.11:30080";
/// The pause between two requests, and between two checks for a file.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const WORKLOAD: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 4Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 8080, nodePort: 30080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
        - name: main
          image: hello:1
          command:
            - sh
            - -c
            - |
              trap ': >/data/stopping; until rm /data/stop 2>/dev/null; do usleep 2000; done; rm /data/stopping; exit' TERM
              httpd -f -p 8080 -h /www & wait
          volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
";

#[derive(Clone, Copy)]
struct Layout {
    name: &'static str,
    file_bytes: u64,
    /// The size of one change. Every hundredth such unit changes.
    change_bytes: u64,
}

const LAYOUTS: [Layout; 2] = [
    Layout {
        name: "1 % of the files",
        file_bytes: 256 << 10,
        change_bytes: 256 << 10,
    },
    Layout {
        name: "1 % of the pages",
        file_bytes: 128 << 20,
        change_bytes: PAGE_BYTES,
    },
];

/// Prints the rows for moves. Returns whether they meet the budgets.
pub(crate) fn run() -> bool {
    let cluster = Cluster::up(1, 2);
    cluster.apply(WORKLOAD);
    cluster.wait_all_ready("app=web", 1, LIMIT);
    // Large files fill the most buffers.
    fill(&cluster, LAYOUTS[1], data_bytes() / 10);
    let (small_peak, _) = move_cold_with_memory(&cluster, data_bytes() / 10);
    let mut is_met = true;
    for layout in LAYOUTS {
        fill(&cluster, layout, data_bytes());
        let (peak, cold) = move_cold_with_memory(&cluster, data_bytes());
        let cold = cold.as_secs_f64();
        let mut live = [0; ROUNDS].map(|_| move_live(&cluster, layout).as_secs_f64());
        live.sort_by(f64::total_cmp);
        let (best, worst) = (live[0], live[ROUNDS - 1]);
        println!(
            "move, {} changed ({} files)  downtime {best:.2} to {worst:.2} s, cold copy {cold:.2} s, ratio {:.3} to {:.3} (budget {BUDGET})",
            layout.name,
            data_bytes() / layout.file_bytes,
            best / cold,
            worst / cold
        );
        is_met &= worst / cold <= BUDGET && peak <= small_peak * MEMORY_GROWTH_MAX;
    }
    is_met
}

fn data_bytes() -> u64 {
    std::env::var("BULKHEAD_MOVE_MIB").map_or(DEFAULT_MIB, |text| {
        text.parse().expect("BULKHEAD_MOVE_MIB is a number")
    }) << 20
}

/// Returns the volume's directory, and the other node.
fn locate(cluster: &Cluster) -> (PathBuf, &'static str) {
    let name = string_at(&cluster.get("pvc/data"), "/spec/volumeName");
    let volume = cluster.get(&format!("pv/{name}"));
    let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
    let (node, path) = (string_at(&volume, node), string_at(&volume, "/spec/local/path"));
    let directory = format!("/var/lib/bulkhead/{}/{node}/data/{path}", cluster.name);
    (
        directory.into(),
        if node == "node-1" { "node-2" } else { "node-1" },
    )
}

fn random_bytes(length: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = File::open("/dev/urandom").and_then(|random| random.take(length).read_to_end(&mut bytes));
    read.expect("/dev/urandom");
    bytes
}

fn file_path(volume: &Path, number: u64) -> PathBuf {
    volume.join(format!("files/{}/{number}", number / 100))
}

/// Replaces the volume's data. A move neither compresses nor deduplicates, so the data may repeat.
fn fill(cluster: &Cluster, layout: Layout, bytes: u64) {
    let (volume, _) = locate(cluster);
    if volume.join("files").exists() {
        fs::remove_dir_all(volume.join("files")).expect("the old files");
    }
    let piece = random_bytes(256 << 10);
    for offset in (0..bytes).step_by(piece.len()) {
        let path = file_path(&volume, offset / layout.file_bytes);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        let file = File::options().append(true).create(true).open(path);
        file.and_then(|mut file| file.write_all(&piece)).expect("a file");
    }
    nix::unistd::syncfs(File::open(&volume).expect("the volume")).expect("a sync");
}

/// Changes one unit at a random place in each hundred.
fn change(volume: &Path, layout: Layout) {
    let units = data_bytes() / layout.change_bytes;
    let data = random_bytes(layout.change_bytes);
    for (hundred, random) in (0..).zip(random_bytes(units / 100)) {
        let offset = (hundred * 100 + u64::from(random) % 100) * layout.change_bytes;
        let file = File::options()
            .write(true)
            .open(file_path(volume, offset / layout.file_bytes));
        file.and_then(|file| file.write_all_at(&data, offset % layout.file_bytes))
            .expect("a change");
    }
}

fn move_cold(cluster: &Cluster) -> Duration {
    let (volume, target) = locate(cluster);
    fs::write(volume.join("stop"), "").expect("the pod may exit at once");
    downtime(cluster, || {
        cluster.ctl_ok(&["scale", "deployment/web", "--replicas", "0"]);
        wait_for("the pod to stop", LIMIT, || {
            cluster.list("pods", "app=web").is_empty().then_some(())
        });
        cluster.ctl_ok(&["volume", "move", "data", "--to", target]);
        cluster.ctl_ok(&["scale", "deployment/web", "--replicas", "1"]);
    })
}

fn move_live(cluster: &Cluster, layout: Layout) -> Duration {
    let (volume, target) = locate(cluster);
    let mut changing = Duration::ZERO;
    let gap = downtime(cluster, || {
        thread::scope(|scope| {
            let moving = scope.spawn(|| cluster.ctl_ok(&["volume", "move", "data", "--to", target]));
            while !volume.join("stopping").exists() && !moving.is_finished() {
                thread::sleep(POLL_INTERVAL);
            }
            let began = Instant::now();
            change(&volume, layout);
            changing = began.elapsed();
            fs::write(volume.join("stop"), "").expect("the pod may exit");
        });
    });
    gap - changing
}

/// Returns the longest time without a response from the Service during `work` and the following start of the pod.
fn downtime(cluster: &Cluster, work: impl FnOnce()) -> Duration {
    let responds = || wait_for("a response", LIMIT, || request().then_some(()));
    wait_for("the previous copy to be deleted", LIMIT, || {
        (cluster.list("pv", "").len() == 1).then_some(())
    });
    responds();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let client = scope.spawn(|| {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !is_done.load(Ordering::Relaxed) {
                if request() {
                    longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
                }
                thread::sleep(POLL_INTERVAL);
            }
            longest.max(last.elapsed())
        });
        let done = SetOnDrop(&is_done);
        work();
        responds();
        drop(done);
        client.join().expect("the client")
    })
}

fn request() -> bool {
    let address: SocketAddr = NODE_PORT.parse().expect("an address");
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_millis(50))?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0; 1])
    };
    exchange().is_ok()
}

/// Runs a cold copy. Returns the sum of the controller's and the agents' peak resident memory in MiB, and the downtime.
fn move_cold_with_memory(cluster: &Cluster, bytes: u64) -> (f64, Duration) {
    let processes = cluster.processes();
    for process in &processes {
        // proc_pid_clear_refs(5): 5 resets the peak.
        fs::write(format!("/proc/{}/clear_refs", process.pid), "5").expect("clear_refs");
    }
    let downtime = move_cold(cluster);
    let mut total = 0.0;
    print!("move of {:>4} MiB, peak memory in MiB:", bytes >> 20);
    for process in &processes {
        let status = fs::read_to_string(format!("/proc/{}/status", process.pid)).expect("a process");
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        let peak = peak.and_then(|peak| peak.parse::<f64>().ok()).expect("VmHWM") / 1024.0;
        print!(" {} {peak:.0},", process.name);
        total += peak;
    }
    println!(" total {total:.0}");
    (total, downtime)
}

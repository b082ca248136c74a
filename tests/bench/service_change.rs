//! The cost of one Service change among 10,000 Services of 10 endpoints, compared with the cost among 1,000: the time from
//! `ctl apply` until a client reaches the Service's address on the node. `BULKHEAD_SERVICES` sets the larger number.

use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::sched::CloneFlags;
use tests::{Cluster, can_run};

const SERVICES: usize = 10_000;
/// The number of Services in one apply.
const BATCH: usize = 500;
/// Samples of each change at each size.
const SAMPLES: usize = 21;
const RATIO_MAX: f64 = 2.0;
const LIMIT: Duration = Duration::from_secs(120);

const PODS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 10
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: web, image: 'hello:1', command: [httpd, -f, -p, '8080', -h, /www]}]
";

#[derive(Clone, Copy, Debug)]
enum Change {
    Creation,
    Port,
    AffinityTimeout,
}

const CHANGES: [Change; 3] = [Change::Creation, Change::Port, Change::AffinityTimeout];

fn main() -> ExitCode {
    if !can_run("service_change", &["ip", "nft"]) {
        return ExitCode::SUCCESS;
    }
    let large = std::env::var("BULKHEAD_SERVICES").map_or(SERVICES, |text| text.parse().expect("a number"));
    let small = large / 10;
    let cluster = Cluster::up(1, 1);
    cluster.apply(PODS);
    cluster.wait_all_ready("app=web", 10, LIMIT);
    let node =
        File::open(format!("/proc/{}/ns/net", cluster.process("node-1").pid)).expect("the node's network");
    let mut bench = Bench {
        cluster: &cluster,
        node,
        turn: 0,
    };
    let [few, many] = [0..small, small..large].map(|numbers| {
        let manifests: Vec<String> = numbers
            .map(|number| service(&format!("s{number}"), 80, ""))
            .collect();
        for batch in manifests.chunks(BATCH) {
            cluster.apply(&batch.join("\n---\n"));
        }
        CHANGES.map(|change| bench.measure(change))
    });
    let mut is_met = true;
    for ((change, few), many) in CHANGES.iter().zip(few).zip(many) {
        let ratio = many[1] / few[1];
        is_met &= ratio <= RATIO_MAX;
        let shown = |[low, median, high]: [f64; 3]| format!("{median:.1} ms ({low:.1} to {high:.1})");
        println!(
            "service_change         {change:?}: {} among {small}, {} among {large}: {ratio:.2} (at most {RATIO_MAX})",
            shown(few),
            shown(many)
        );
    }
    if is_met {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

struct Bench<'a> {
    cluster: &'a Cluster,
    /// The node's network namespace.
    node: File,
    /// Counts the changes, so that each has its own address, port or timeout.
    turn: u16,
}

impl Bench<'_> {
    /// Returns the quartiles in milliseconds. The first sample is discarded, because it waits for earlier changes.
    fn measure(&mut self, change: Change) -> [f64; 3] {
        let mut times: Vec<f64> = (0..=SAMPLES).map(|_| self.sample(change)).skip(1).collect();
        times.sort_by(f64::total_cmp);
        [1, 2, 3].map(|quarter| times[SAMPLES * quarter / 4])
    }

    fn sample(&mut self, change: Change) -> f64 {
        self.turn += 1;
        // The first 256 addresses of the range are allocated last, so they are free.
        let (host, port, extra) = match change {
            Change::Creation => (20 + self.turn, 80, String::new()),
            Change::Port => (20, 1000 + self.turn, String::new()),
            Change::AffinityTimeout => {
                let config = format!("{{clientIP: {{timeoutSeconds: {}}}}}", 100 + self.turn);
                (
                    20 + self.turn,
                    80,
                    format!("sessionAffinity: ClientIP, sessionAffinityConfig: {config},"),
                )
            }
        };
        let manifest = service(
            &format!("changed{host}"),
            port,
            &format!("clusterIP: 10.96.0.{host}, {extra}"),
        );
        let target: SocketAddr = format!("10.96.0.{host}:{port}").parse().expect("an address");
        let began = Instant::now();
        self.cluster.apply(&manifest);
        let connect = || {
            nix::sched::setns(&self.node, CloneFlags::CLONE_NEWNET).expect("the node's network");
            while TcpStream::connect_timeout(&target, Duration::from_millis(2)).is_err() {
                assert!(began.elapsed() < LIMIT, "{target} is not served");
            }
            began.elapsed().as_secs_f64() * 1e3
        };
        std::thread::scope(|scope| scope.spawn(connect).join().expect("the Service is served"))
    }
}

fn service(name: &str, port: u16, extra: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{{extra} selector: {{app: web}}, \
         ports: [{{port: {port}, targetPort: 8080}}]}}}}"
    )
}

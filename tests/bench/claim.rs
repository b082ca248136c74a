//! Compares the start of a pod with and without a PersistentVolumeClaim, from `ctl apply` until the pod's program connects back.
//!
//! The budget applies to a claim that is already bound, as at every start except the first. The first start must wait until the volume
//! is on the node's disk and in the Raft log; that cost is printed separately.

use std::net::TcpListener;
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use tests::{Cluster, can_run, wait_for};

/// Starts of each kind. A single start varies by several times the budget.
const ROUNDS: usize = 200;
/// The extra time that a claim may cost, in milliseconds.
const BUDGET_MS: f64 = 1.0;
const LIMIT: Duration = Duration::from_secs(30);
/// The address that pods connect to: this machine, in the cluster's network.
const HOST: &str = "10.89.0.1";

fn main() {
    if !can_run("claim", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let pods = PodStarter::new(&cluster);
    cluster.apply(&claim("kept"));
    // These starts warm the caches and create the volume.
    pods.time_start(None);
    pods.time_start(Some("kept"));
    let (mut without, mut with, mut first) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        // Alternate the order, so that neither variant always runs second.
        for has_claim in [round % 2 == 0, round % 2 == 1] {
            match has_claim {
                true => with.push(pods.time_start(Some("kept"))),
                false => without.push(pods.time_start(None)),
            }
        }
    }
    for _ in 0..ROUNDS / 10 {
        cluster.apply(&claim("new"));
        first.push(pods.time_start(Some("new")));
        cluster.ctl_ok(&["delete", "pvc/new"]);
        wait_for("the volume to be deleted", LIMIT, || {
            (cluster.list("pv", "").len() == 1).then_some(())
        });
    }
    let more = sorted(
        with.iter()
            .zip(&without)
            .map(|(with, without)| with - without)
            .collect(),
    );
    let [without, with, first] = [without, with, first].map(sorted);
    for (what, times) in [
        ("without a claim", &without),
        ("with a claim", &with),
        ("with a new claim", &first),
    ] {
        let quarter = times.len() / 4;
        println!(
            "start {what:<17} median {:.1} ms, the middle half {:.1} to {:.1}",
            median(times),
            times[quarter],
            times[3 * quarter]
        );
    }
    // The number of n samples below the true median is binomial: with 95 % probability it is within sqrt(n) of n/2.
    let reach = ROUNDS.isqrt();
    println!(
        "a claim costs           {:.2} ms more (budget {BUDGET_MS}; {:.2} to {:.2} with 95 %), ratio {:.2}; a new one {:.1} ms more",
        median(&more),
        more[ROUNDS / 2 - reach],
        more[ROUNDS / 2 + reach],
        median(&with) / median(&without),
        median(&first) - median(&without)
    );
}

fn sorted(mut times: Vec<f64>) -> Vec<f64> {
    times.sort_by(f64::total_cmp);
    times
}

fn median(sorted: &[f64]) -> f64 {
    sorted[sorted.len() / 2]
}

fn claim(name: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, \
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
    )
}

/// Starts pods that connect back when they run.
struct PodStarter<'a> {
    cluster: &'a Cluster,
    port: u16,
    connections: Receiver<Instant>,
}

impl<'a> PodStarter<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let listener = TcpListener::bind((HOST, 0)).expect("a port");
        let port = listener.local_addr().expect("a port").port();
        let (sender, calls) = mpsc::channel();
        std::thread::spawn(move || {
            for call in listener.incoming() {
                let now = Instant::now();
                call.expect("a call");
                sender.send(now).expect("the receiver exists");
            }
        });
        Self {
            cluster,
            port,
            connections: calls,
        }
    }

    /// Returns the milliseconds until a pod runs, and deletes the pod.
    fn time_start(&self, claim: Option<&str>) -> f64 {
        let (mounts, volumes) = claim.map_or_else(Default::default, |claim| {
            let volume = format!("{{name: data, persistentVolumeClaim: {{claimName: {claim}}}}}");
            ("{name: data, mountPath: /data}", volume)
        });
        let manifest = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: bench}}, spec: {{restartPolicy: Never, terminationGracePeriodSeconds: 1, \
             volumes: [{volumes}], containers: [{{name: main, image: 'hello:1', command: [nc, {HOST}, '{}'], volumeMounts: [{mounts}]}}]}}}}",
            self.port
        );
        let path = self.cluster.write_file("bench.yaml", &manifest);
        let mut apply = self
            .cluster
            .command(&["apply", "-f", &path.display().to_string()]);
        let started = Instant::now();
        assert!(apply.stdout(Stdio::null()).status().expect("ctl").success());
        let called = self.connections.recv_timeout(LIMIT).expect("the pod connects");
        self.cluster.ctl_ok(&["delete", "pod/bench"]);
        (called - started).as_secs_f64() * 1000.0
    }
}

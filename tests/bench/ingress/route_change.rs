//! The cost of one more Ingress with its own TLS Secret, among 1,000 and among 10,000.
//!
//! The cost is the CPU time of the controller, the agent and the proxy, from `ctl apply` until the node serves the new host with its
//! certificate. Every second Ingress is a path of one shared host, so the cost must be independent of both the number of hosts and the
//! number of paths of a host. `BULKHEAD_BENCH_INGRESSES` sets the smaller number.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::time::Duration;

use serde_json::json;
use tests::{Cluster, kernel, leaks, wait_for};

use crate::proxies::cpu_time;

const PROCESSES: [&str; 3] = ["controller", "agent", "proxy"];
/// The cost at one size is that of the median round.
const ROUNDS: usize = 5;
const CHANGES: usize = 20;
/// Ingresses in one apply during the setup.
const BATCH: usize = 250;
const LIMIT: Duration = Duration::from_secs(120);
const RATIO_MAX: f64 = 2.0;

/// Prints the results, and returns whether they are within the budget.
pub(crate) fn run() -> bool {
    let small =
        std::env::var("BULKHEAD_BENCH_INGRESSES").map_or(1_000, |count| count.parse().expect("a number"));
    let pair = rcgen::generate_simple_self_signed(["*.example.com".to_owned()]).expect("a certificate");
    let mut site = IngressFixture {
        cluster: Cluster::up_with(1, 1, &[]),
        data: json!({"tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem()}),
        count: 0,
    };
    let [few, many] = [small, 10 * small].map(|size| {
        while site.count < size {
            site.add(BATCH.min(size - site.count));
        }
        let mut rounds: Vec<[f64; 3]> = (0..ROUNDS).map(|_| site.measure()).collect();
        let total = |round: &[f64; 3]| round.iter().sum::<f64>();
        rounds.sort_by(|a, b| total(a).total_cmp(&total(b)));
        let median = rounds[ROUNDS / 2];
        let each = PROCESSES
            .iter()
            .zip(median)
            .map(|(name, ms)| format!("{name} {ms:.2}"));
        println!(
            "ingress                one more among {size}: {:.2} ms of CPU ({}); rounds from {:.2} to {:.2}",
            total(&median),
            each.collect::<Vec<_>>().join(", "),
            total(&rounds[0]),
            total(&rounds[ROUNDS - 1]),
        );
        total(&median)
    });
    println!(
        "ingress                ratio {:.2} (budget {RATIO_MAX})",
        many / few
    );
    many / few <= RATIO_MAX
}

struct IngressFixture {
    cluster: Cluster,
    /// The content of every Secret.
    data: serde_json::Value,
    count: usize,
}

impl IngressFixture {
    /// Adds Ingresses, and waits until the node serves the last one.
    fn add(&mut self, count: usize) {
        self.cluster
            .apply(&self.manifests(self.count..self.count + count));
        self.count += count;
        wait_for("the new host", LIMIT, || has_route(self.count - 1).then_some(()));
    }

    fn manifests(&self, numbers: Range<usize>) -> String {
        let objects = numbers.flat_map(|number| {
            let name = format!("h{number}");
            let backend = json!({"service": {"name": name, "port": {"number": 80}}});
            let paths = json!([{"path": format!("/{name}"), "pathType": "Prefix", "backend": backend}]);
            let rule = json!({"host": host(number), "http": {"paths": paths}});
            [
                json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
                       "type": "kubernetes.io/tls", "stringData": self.data}),
                json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name},
                       "spec": {"tls": [{"secretName": name}], "rules": [rule]}}),
            ]
        });
        objects.map(|object| format!("---\n{object}\n")).collect()
    }

    /// Returns the milliseconds of CPU time that each of `PROCESSES` needs for one change.
    fn measure(&mut self) -> [f64; 3] {
        let directory = &leaks::directories(&self.cluster.name)[0];
        let is_proxy = |pid: &i32| matches!(&kernel::command_line(*pid)[..], [_, verb, path] if verb == "ingress" && path.starts_with(directory));
        let proxy = kernel::processes().into_iter().find(is_proxy).expect("the proxy");
        let pids = [
            self.cluster.process("controller-1").pid,
            self.cluster.process("node-1").pid,
            proxy,
        ];
        let before = pids.map(cpu_time);
        for _ in 0..CHANGES {
            self.add(1);
        }
        [0, 1, 2].map(|index| (cpu_time(pids[index]) - before[index]).as_secs_f64() * 1e3 / CHANGES as f64)
    }
}

fn host(number: usize) -> String {
    match number % 2 {
        0 => format!("h{number}.example.com"),
        _ => "shared.example.com".to_owned(),
    }
}

/// The proxy redirects to HTTPS once it has the route, which is applied together with its certificate.
fn has_route(number: usize) -> bool {
    let status = TcpStream::connect("10.89.0.11:80").and_then(|mut stream| {
        stream.write_all(format!("GET /h{number} HTTP/1.1\r\nHost: {}\r\n\r\n", host(number)).as_bytes())?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).map(|()| status)
    });
    status.is_ok_and(|status| status.ends_with(b"308"))
}

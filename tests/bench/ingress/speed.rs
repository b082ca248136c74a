//! The proxy beside nginx and HAProxy, in a network namespace of its own.
//!
//! The proxies take turns within each round. A value is the median of the rounds. A ratio divides Bulkhead's value by the peer's in the same
//! round, and is printed as the median with the lowest and the highest.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};

use crate::load::{Load, Protocol, Sample, idle_connection_kib};
use crate::proxies::{Proxy, Site};

const ROUNDS: usize = 3;
const IDLE_KIB_MAX: f64 = 5.0;
const CASES: [(&str, Load); 9] = [
    ("HTTP/1.1, 64", Load::Steady(Protocol::Plain, 64)),
    ("HTTP/1.1, 512", Load::Steady(Protocol::Plain, 512)),
    ("TLS, 64", Load::Steady(Protocol::Tls, 64)),
    ("TLS, 512", Load::Steady(Protocol::Tls, 512)),
    ("HTTP/2, 64", Load::Steady(Protocol::Http2, 64)),
    ("HTTP/2, 512", Load::Steady(Protocol::Http2, 512)),
    ("handshake", Load::Handshakes),
    ("1 MiB, plain", Load::Large(Protocol::Plain)),
    ("1 MiB, h2", Load::Large(Protocol::Http2)),
];

/// The values of all rounds, sorted.
struct Spread(Vec<f64>);

/// Prints the rows whose name contains `filter`, and returns whether they are within their budgets. Moves this thread to a new namespace.
pub(crate) fn run(binaries: &Path, filter: &str) -> bool {
    unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace (run as root)");
    let loopback = Command::new("ip").args(["link", "set", "lo", "up"]).status();
    assert!(loopback.expect("ip").success());
    let rounds =
        std::env::var("BULKHEAD_BENCH_ROUNDS").map_or(ROUNDS, |count| count.parse().expect("a number"));
    let site = Site::start();
    let mut proxies = vec![
        site.bulkhead("Bulkhead", binaries, 8_010),
        site.nginx(8_020),
        site.haproxy(8_030),
    ];
    let baseline = std::env::var_os("BULKHEAD_BENCH_BASELINE").map(PathBuf::from);
    proxies.extend(baseline.map(|binaries| site.bulkhead("baseline", &binaries, 8_040)));
    let mut is_within_budget = !"idle connection".contains(filter) || compare_memory(&proxies);
    for (name, load) in CASES.into_iter().filter(|(name, _)| name.contains(filter)) {
        let is_needed = |proxy: &&Proxy| proxy.name != "baseline" || !matches!(load, Load::Steady(..));
        let proxies: Vec<&Proxy> = proxies.iter().filter(is_needed).collect();
        let round = |_| proxies.iter().map(|proxy| load.measure(&site, proxy)).collect();
        let samples: Vec<Vec<Sample>> = (0..rounds).map(round).collect();
        for (index, proxy) in proxies.iter().enumerate() {
            is_within_budget &= report(name, load, proxy.name, &samples, index);
        }
    }
    is_within_budget
}

fn compare_memory(proxies: &[Proxy]) -> bool {
    let sizes: Vec<f64> = proxies.iter().map(idle_connection_kib).collect();
    let each = proxies.iter().zip(&sizes);
    let each: Vec<String> = each
        .map(|(proxy, kib)| format!("{} {kib:.1} KiB", proxy.name))
        .collect();
    println!(
        "ingress  idle connection  {} (budget {IDLE_KIB_MAX} KiB)",
        each.join(", ")
    );
    sizes[0] <= IDLE_KIB_MAX
}

/// Prints the row of the proxy at `index`, and returns whether Bulkhead, at index 0, is within its budget against that proxy.
fn report(case: &str, load: Load, peer: &str, rounds: &[Vec<Sample>], index: usize) -> bool {
    let median =
        |value: fn(&Sample) -> f64| Spread::new(rounds.iter().map(|round| value(&round[index]))).median();
    let ratio = |value: fn(&Sample) -> f64| {
        Spread::new(rounds.iter().map(|round| value(&round[0]) / value(&round[index])))
    };
    let (cpu, p99) = (
        ratio(|sample| sample.cpu_micros),
        ratio(|sample| sample.p99_millis),
    );
    let (is_met, budget) = match (peer, load) {
        ("nginx", Load::Steady(..)) => (
            cpu.median() <= 1.0 && p99.median() <= 1.0,
            "; budget 1.0 for both",
        ),
        // The expected ratio is close to 1 here, so only a loss in every round counts.
        ("baseline", _) => (cpu.0[0] <= 1.0, "; budget 1.0 for CPU in some round"),
        _ => (true, ""),
    };
    let comparison = match index {
        0 => String::new(),
        _ => format!(
            "  ratio: CPU {cpu}, p99 {p99}{budget}{}",
            if is_met { "" } else { ", MISSED" }
        ),
    };
    println!(
        "ingress  {case:<15}  {peer:<8} {:>7.1} µs of CPU {:>7.0} requests/s  p99 {:>6.1} ms{comparison}",
        median(|sample| sample.cpu_micros),
        median(|sample| sample.requests_per_second),
        median(|sample| sample.p99_millis),
    );
    is_met
}

impl Spread {
    fn new(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        Self(values)
    }

    fn median(&self) -> f64 {
        self.0[self.0.len() / 2]
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (lowest, highest) = (self.0[0], self.0[self.0.len() - 1]);
        write!(formatter, "{:.2} ({lowest:.2} to {highest:.2})", self.median())
    }
}

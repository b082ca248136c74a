//! Runs Kubernetes' unmodified tools against a real cluster.

mod charts;
mod client_libraries;
mod custom_resources;
mod exhaustion;
mod limits;
mod read_commands;
mod streams;
mod tenants;
mod write_commands;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use tests::{Cluster, Release, Tools, can_run};

const MINUTE: Duration = Duration::from_secs(60);

/// A named check of one command or a few related ones. [`FIXTURES`] is running before the check and must be unchanged after it.
type Check = (&'static str, fn(&Tools));

/// The pod `echo` echoes the data that it receives on its port, and sends `end` after the end of the input.
const FIXTURES: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: echo, labels: {app: echo}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: hello:1
    command: [sh, -c, 'echo one; echo two; echo three; exec nc -ll -p 7000 -e sh -c \"cat; echo end\"']
    readinessProbe: {tcpSocket: {port: 7000}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
";

const ALL_KINDS_MANIFEST: &str = include_str!("../clients/kinds.yaml");

/// Returns a Deployment of web servers.
fn deployment(name: &str, replicas: u32) -> String {
    format!(
        "\
apiVersion: apps/v1
kind: Deployment
metadata: {{name: {name}}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: main
        image: hello:1
        command: [sh, -c, 'echo begun; exec httpd -f -p 8080 -h /www']
        env: [{{name: COLOUR, value: green}}, {{name: SHAPE, value: round}}]
"
    )
}

/// Returns a cluster that runs [`FIXTURES`] and the Deployment `web`.
fn cluster_with_fixtures() -> Cluster {
    let cluster = Cluster::up(1, 1);
    cluster.apply(&format!("{FIXTURES}---\n{}", deployment("web", 1)));
    cluster.wait_ready("echo");
    cluster.wait_all_ready("app=web", 1, MINUTE);
    cluster
}

/// Runs all checks, and reports the failures together.
fn run_checks(test: &str, release: Release, checks: &[&[Check]]) {
    if !can_run(test, &["ip", "nft", "python3"]) || !release.ensure_downloaded(test) {
        return;
    }
    let cluster = cluster_with_fixtures();
    let tools = Tools::new(&cluster, release);
    let mut failed = Vec::new();
    for (name, check) in checks.concat() {
        let begin = Instant::now();
        if catch_unwind(AssertUnwindSafe(|| check(&tools))).is_err() {
            failed.push(name);
        }
        println!("{name}: {:.1} s", begin.elapsed().as_secs_f64());
    }
    assert!(failed.is_empty(), "failed checks with {release:?}: {failed:?}");
}

/// `top` needs pods that have run for a while, and `drain` must be last because it evicts all pods.
const ALL_CHECKS: &[&[Check]] = &[
    read_commands::CHECKS,
    write_commands::CHECKS,
    streams::CHECKS,
    &[
        ("top", read_commands::check_top),
        ("drain", write_commands::check_drain),
    ],
];

#[test]
fn every_command_of_an_old_kubectl_works() {
    run_checks("every_command_of_an_old_kubectl_works", Release::Old, ALL_CHECKS);
}

#[test]
fn every_command_of_a_new_kubectl_works() {
    run_checks("every_command_of_a_new_kubectl_works", Release::New, ALL_CHECKS);
}

#[test]
fn kubectl_that_mixes_spdy_and_websocket_streams_to_pods() {
    let test = "kubectl_that_mixes_spdy_and_websocket_streams_to_pods";
    run_checks(test, Release::Middle, &[streams::CHECKS]);
}

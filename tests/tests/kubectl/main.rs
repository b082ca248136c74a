//! Kubernetes' own tools at a real cluster, unchanged.

mod charts;
mod definitions;
mod exhaustion;
mod libraries;
mod limits;
mod reading;
mod streams;
mod tenants;
mod writing;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use tests::{Cluster, Release, Tools, can_run};

const MINUTE: Duration = Duration::from_secs(60);

/// What a command does, or a few that belong together. It finds [`THERE`] running, and leaves that as it is.
type Row = (&'static str, fn(&Tools));

/// The pod `echo` says back what it is told at its port, and `end` once that has ended.
const THERE: &str = "\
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

const KINDS: &str = include_str!("../../clients/kinds.yaml");

/// Web servers, of this name.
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

/// A cluster on which [`THERE`] and the Deployment `web` run.
fn inhabited() -> Cluster {
    let cluster = Cluster::up(1, 1);
    cluster.apply(&format!("{THERE}---\n{}", deployment("web", 1)));
    cluster.ready("echo");
    cluster.all_ready("app=web", 1, MINUTE);
    cluster
}

/// All rows are tried, and those that fail are named together.
fn all_work(test: &str, release: Release, rows: &[&[Row]]) {
    if !can_run(test, &["ip", "nft", "python3"]) || !release.is_fetched(test) {
        return;
    }
    let cluster = inhabited();
    let tools = Tools::of(&cluster, release);
    let mut failed = Vec::new();
    for (name, row) in rows.concat() {
        let begin = Instant::now();
        if catch_unwind(AssertUnwindSafe(|| row(&tools))).is_err() {
            failed.push(name);
        }
        println!("{name}: {:.1} s", begin.elapsed().as_secs_f64());
    }
    assert!(failed.is_empty(), "of {release:?} failed: {failed:?}");
}

/// `top` needs pods that have run for a while, and nothing runs after `drain`.
const ALL: &[&[Row]] = &[
    reading::ROWS,
    writing::ROWS,
    streams::ROWS,
    &[("top", reading::top), ("drain", writing::drain)],
];

#[test]
fn every_command_of_an_old_kubectl_works() {
    all_work("every_command_of_an_old_kubectl_works", Release::Old, ALL);
}

#[test]
fn every_command_of_a_new_kubectl_works() {
    all_work("every_command_of_a_new_kubectl_works", Release::New, ALL);
}

#[test]
fn a_kubectl_between_spdy_and_websockets_talks_to_pods() {
    let test = "a_kubectl_between_spdy_and_websockets_talks_to_pods";
    all_work(test, Release::Middle, &[streams::ROWS]);
}

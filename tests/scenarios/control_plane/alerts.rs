//! The alert rules and the Grafana dashboard in `deploy/monitoring`.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use regex::Regex;
use serde_json::{Value, json};
use tests::registry::run_successfully;
use tests::{Cluster, can_run, machine, wait_for};

use super::metrics::scrape;

fn read(path: &str) -> String {
    fs::read_to_string(machine::root().join(path)).expect(path)
}

fn array(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn alerts() -> Vec<Value> {
    let file: Value = serde_saphyr::from_str(&read("deploy/monitoring/alerts.yaml")).expect("YAML");
    let rules = array(&file["groups"]).flat_map(|group| array(&group["rules"]));
    rules.cloned().collect()
}

/// Returns the queries of the dashboard and of the alerts.
fn queries() -> Vec<String> {
    let dashboard = read("deploy/monitoring/dashboard.json").replace("$__rate_interval", "1m");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("JSON");
    let targets = array(&dashboard["panels"]).flat_map(|panel| array(&panel["targets"]));
    let all = targets.cloned().chain(alerts());
    all.map(|it| it["expr"].as_str().expect("a query").to_owned())
        .collect()
}

#[test]
fn every_alert_is_tested_and_documented_and_every_query_is_valid() {
    if !can_run(
        "every_alert_is_tested_and_documented_and_every_query_is_valid",
        &["promtool"],
    ) {
        return;
    }
    let tests = "deploy/monitoring/alerts.test.yaml";
    run_successfully(
        Command::new("promtool")
            .args(["test", "rules"])
            .arg(machine::root().join(tests)),
    );
    for alert in alerts() {
        let name = alert["alert"].as_str().expect("a name");
        for path in [tests, "docs/reference/metrics.md"] {
            assert!(read(path).contains(name), "{path} lacks {name}");
        }
    }
    let rule = |(index, query)| json!({"record": format!("query{index}"), "expr": query});
    let rules = Vec::from_iter(queries().into_iter().enumerate().map(rule));
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(
        &file,
        json!({"groups": [{"name": "all", "rules": rules}]}).to_string(),
    )
    .expect("a file");
    run_successfully(Command::new("promtool").args(["check", "rules"]).arg(file.path()));
}

#[test]
fn dashboard_and_alerts_use_only_exported_series_and_labels() {
    if !can_run(
        "dashboard_and_alerts_use_only_exported_series_and_labels",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    // The histogram of pod starts has no series until a pod runs.
    cluster.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: one}, spec: {terminationGracePeriodSeconds: 0, \
         containers: [{name: main, image: 'hello:1', command: [sleep, '600']}]}}",
    );
    let mut samples = wait_for("a started pod", Duration::from_secs(60), || {
        let samples = scrape(&cluster, "controller-1");
        let has_started = samples.keys().any(|name| name.starts_with("bulkhead_pod_start"));
        has_started.then_some(samples)
    });
    samples.extend(scrape(&cluster, "node-1"));
    let word = Regex::new(r"\w+").expect("a pattern");
    let words = |text: &str| BTreeSet::from_iter(word.find_iter(text).map(|it| it.as_str().to_owned()));
    let label = Regex::new(r#"by \(([^)]*)\)|(\w+)(?:=~|!~)|(\w+="[^"]*")"#).expect("a pattern");
    for query in queries() {
        // Prometheus adds `instance` to every series.
        let mut exported = words("instance");
        for name in words(&query).iter().filter(|name| name.starts_with("bulkhead_")) {
            let series = samples
                .keys()
                .filter(|it| it.split('{').next() == Some(name.as_str()));
            exported.extend(series.flat_map(|series| words(series)));
            assert!(exported.contains(name), "{name} is not exported: {query}");
        }
        for captures in label.captures_iter(&query) {
            let used = words(captures.extract::<1>().1[0]);
            assert!(used.is_subset(&exported), "{used:?} in {query}");
        }
    }
}

//! `ctl check` predicts the result of a real apply.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tests::{Cluster, can_run, machine};

/// Manifests that only admission or the state machine rejects or warns about, each with its expected verdict.
const CASES: [(&str, &str); 7] = [
    (
        "refused",
        "{apiVersion: v1, kind: Service, metadata: {name: exported, uid: 0c0d4e2e-65b1-4c5e-9d6a-0f2d8f3b7a11, resourceVersion: '7'}, \
         spec: {clusterIP: 10.43.0.9, clusterIPs: [10.43.0.9], ports: [{port: 80}]}, status: {loadBalancer: {}}}",
    ),
    (
        "refused",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: owned, ownerReferences: \
         [{apiVersion: apps/v1, kind: Deployment, name: web, uid: 0c0d4e2e-65b1-4c5e-9d6a-0f2d8f3b7a11}]}}",
    ),
    (
        "refused",
        "{apiVersion: v1, kind: Namespace, metadata: {name: safe, labels: {pod-security.kubernetes.io/enforce: baseline}}}\n---\n\
         {apiVersion: v1, kind: Pod, metadata: {name: p, namespace: safe}, spec: {hostPID: true, containers: [{name: c, image: i}]}}",
    ),
    (
        "refused",
        "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {priorityClassName: none, containers: [{name: c, image: i}]}}",
    ),
    (
        "refused",
        "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: standard}, provisioner: example.com/other}",
    ),
    (
        "affected",
        "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: \
         [{name: c, image: i, securityContext: {capabilities: {add: [SYS_TIME]}}}]}}",
    ),
    (
        "accepted",
        "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {priorityClassName: system-node-critical, containers: [{name: c, image: i}]}}",
    ),
];

/// Asserts that the check and a dry run in the cluster report the same errors and warnings at the same places. Returns the objects.
fn compare(cluster: &Cluster, file: &Path) -> Vec<Value> {
    let file = file.to_str().expect("a UTF-8 path");
    let checked = cluster.ctl(&["check", "-o", "json", "-f", file]);
    let mut report: Value = serde_json::from_str(&checked.stdout).expect(&checked.stderr);
    for namespace in report["assumedNamespaces"].as_array().expect("a list") {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}}}}}"
        ));
    }
    let applied = cluster.ctl(&["apply", "--dry-run=server", "-f", file]);
    let context = format!("{file}\n{}{}", checked.stdout, applied.stderr);
    assert_eq!(checked.code, applied.code, "{context}");
    let objects: Vec<Value> = serde_json::from_value(report["objects"].take()).expect("a list");
    let findings = objects
        .iter()
        .flat_map(|object| object["findings"].as_array().expect("a list"));
    let places = Vec::from_iter(findings.map(|finding| {
        let severity = finding["severity"].as_str().expect("a severity");
        format!("{severity}: {file}:{}:{}:", finding["line"], finding["column"])
    }));
    for line in applied.stderr.lines() {
        assert!(
            places.iter().any(|place| line.starts_with(place)),
            "{line}\n{context}"
        );
    }
    objects
}

fn list_files(directory: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(machine::root().join(directory)).expect(directory);
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

#[test]
fn check_agrees_with_a_real_apply() {
    if !can_run("check_agrees_with_a_real_apply", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    for (verdict, manifest) in CASES {
        let objects = compare(&cluster, &cluster.write_file("case.yaml", manifest));
        assert_eq!(
            objects.last().expect("an object")["verdict"],
            verdict,
            "{objects:#?}"
        );
    }
    for directory in ["deploy/examples", "proto/model/tests/model/manifests"] {
        for file in list_files(directory) {
            assert!(!compare(&cluster, &file).is_empty());
        }
    }

    let chart = cluster.directory().join("chart");
    fs::create_dir_all(chart.join("templates")).expect("a directory");
    cluster.write_file("chart/Chart.yaml", "apiVersion: v2\nname: shop\nversion: 1.0.0\n");
    cluster.write_file("chart/templates/a.yaml", "apiVersion: v1\n{{- if .Values.a }}\n");
    let unrendered = cluster.ctl(&["check", chart.to_str().expect("a UTF-8 path")]);
    assert_eq!(unrendered.code, 5);
    assert!(
        unrendered.stdout.contains("helm template"),
        "{}",
        unrendered.stdout
    );
    assert_eq!(
        cluster.ctl(&["check", "/dev/null"]).code,
        1,
        "empty input is a failure"
    );
}

//! The API through which other controllers take part: status writes, ReplicaSets and ControllerRevisions, schedulers, load balancers and
//! provisioners. The tests play these controllers.

mod charts;
mod external;
mod inactive;
mod status;
mod workloads;

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::{Value, json};
use tests::rest::KubeClient;
use tests::{Cluster, can_run};

const CORE: &str = "/api/v1/namespaces/default";
const APPS: &str = "/apis/apps/v1/namespaces/default";

type Check = (&'static str, fn(&Cluster, &KubeClient));

#[test]
fn status_is_writable_and_cannot_lie() {
    run_checks("status_is_writable_and_cannot_lie", 1, status::CHECKS);
}

#[test]
fn replica_sets_revisions_and_slices_are_ordinary_objects() {
    run_checks(
        "replica_sets_revisions_and_slices_are_ordinary_objects",
        1,
        workloads::CHECKS,
    );
}

#[test]
fn external_controllers_take_part() {
    run_checks("external_controllers_take_part", 2, external::CHECKS);
}

#[test]
fn manifests_of_charts_behave_as_in_kubernetes() {
    run_checks("manifests_of_charts_behave_as_in_kubernetes", 1, charts::CHECKS);
}

#[test]
fn inactive_kinds_are_stored_and_run_no_pod() {
    run_checks("inactive_kinds_are_stored_and_run_no_pod", 1, inactive::CHECKS);
}

/// Runs all checks in one cluster, and reports the failures together.
fn run_checks(test: &str, nodes: u32, checks: &[Check]) {
    if !can_run(test, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, nodes);
    let api = KubeClient::admin(&cluster);
    let fails = |(_, check): &&Check| catch_unwind(AssertUnwindSafe(|| check(&cluster, &api))).is_err();
    let failed: Vec<&str> = checks.iter().filter(fails).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed checks: {failed:?}");
}

/// Returns a pod or a pod template with the label `app: NAME`. `spec` adds fields to its spec.
fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({
        "metadata": { "name": name, "labels": { "app": name } },
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{ "name": "main", "image": "hello:1", "command": ["sleep", "3600"] }],
        },
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

/// Returns a workload whose pods have the label `app: APP`. `spec` adds fields to its spec.
fn workload(name: &str, app: &str, spec: Value) -> Value {
    let mut template = pod(app, json!({}));
    template["metadata"] = json!({ "labels": { "app": app } });
    let mut workload = json!({
        "metadata": { "name": name, "labels": { "app": app } },
        "spec": { "selector": { "matchLabels": { "app": app } }, "template": template },
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        workload["spec"][field] = value.clone();
    }
    workload
}

/// Returns the status of a condition, or an empty string if the object lacks it.
fn condition<'a>(object: &'a Value, name: &str) -> &'a str {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let found = conditions.find(|condition| condition["type"] == name);
    found
        .and_then(|condition| condition["status"].as_str())
        .unwrap_or_default()
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map_or(&[], Vec::as_slice)
}

fn wait_ready(api: &KubeClient, pod: &str) -> Value {
    api.wait_until(&format!("{CORE}/pods/{pod}"), |pod| {
        condition(pod, "Ready") == "True"
    })
}

/// Returns the path of the first node.
fn node_path(api: &KubeClient) -> String {
    let nodes = api.get("/api/v1/nodes").ok();
    format!(
        "/api/v1/nodes/{}",
        items(&nodes)[0]["metadata"]["name"]
            .as_str()
            .expect("an object has a name")
    )
}

/// Returns the output of `ctl why`, whose exit code depends on the severity.
fn why(cluster: &Cluster, object: &str) -> String {
    cluster.ctl(&["why", object]).stdout
}

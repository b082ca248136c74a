//! Requests that reach pods through the agents' sessions: the `proxy` subresources and aggregated APIs.

mod aggregation;
mod autoscaling;
mod conversion;
mod proxy;
mod server;
mod websockets;

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::{Value, json};
use tests::rest::KubeClient;
use tests::{Cluster, can_run};

const CORE: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";

type Check = (&'static str, fn(&Cluster, &KubeClient));

/// With three members and two nodes, at least one member has no session and relays every connection.
#[test]
fn every_controller_proxies_to_pods_and_services() {
    let checks = [proxy::CHECKS, websockets::CHECKS].concat();
    run_checks("every_controller_proxies_to_pods_and_services", 3, 2, &checks);
}

#[test]
fn aggregated_apis_are_served() {
    run_checks("aggregated_apis_are_served", 1, 1, aggregation::CHECKS);
}

#[test]
fn controller_calls_adapters_and_converters_in_pods() {
    let checks: [Check; 2] = [
        (
            "conversion",
            conversion::webhook_behind_a_service_converts_objects,
        ),
        ("autoscaling", autoscaling::adapter_metrics_drive_scaling),
    ];
    run_checks("controller_calls_adapters_and_converters_in_pods", 1, 1, &checks);
}

/// Runs all checks in one cluster, and reports the failures together.
fn run_checks(test: &str, controllers: u32, nodes: u32, checks: &[Check]) {
    if !can_run(test, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(controllers, nodes);
    let api = KubeClient::admin(&cluster);
    let fails = |(_, check): &&Check| catch_unwind(AssertUnwindSafe(|| check(&cluster, &api))).is_err();
    let failed: Vec<&str> = checks.iter().filter(fails).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed checks: {failed:?}");
}

/// Starts a pod with the label `app: APP` and the port `web` (8080), on which nothing listens yet.
fn start_pod(cluster: &Cluster, api: &KubeClient, name: &str, app: &str) -> Value {
    let container = json!({
        "name": "main", "image": "hello:1", "command": ["sh", "-c", "echo started; exec sleep 3600"],
        "ports": [{ "name": "web", "containerPort": 8080 }],
    });
    let pod = json!({
        "metadata": { "name": name, "labels": { "app": app } },
        "spec": { "terminationGracePeriodSeconds": 0, "containers": [container] },
    });
    api.post(&format!("{CORE}/pods"), &pod).ok();
    cluster.wait_ready(name)
}

/// Creates a Service whose port `main` (443) targets the port `web` of the pods with the label `app: NAME`.
fn create_service(api: &KubeClient, name: &str) {
    let spec = json!({ "selector": { "app": name }, "ports": [{ "name": "main", "port": 443, "targetPort": "web" }] });
    api.post(
        &format!("{CORE}/services"),
        &json!({ "metadata": { "name": name }, "spec": spec }),
    )
    .ok();
}

/// Grants a rule to a user in the namespace `default`, and returns a client that impersonates the user.
fn user_with_rule(api: &KubeClient, user: &str, rule: &Value) -> KubeClient {
    api.post(
        &format!("{RBAC}/roles"),
        &json!({ "metadata": { "name": user }, "rules": [rule] }),
    )
    .ok();
    let binding = json!({
        "metadata": { "name": user },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": user },
        "subjects": [{ "kind": "User", "name": user }],
    });
    api.post(&format!("{RBAC}/rolebindings"), &binding).ok();
    api.impersonate(user)
}

//! HorizontalPodAutoscalers with custom and external metrics, with the test in the role of the metrics adapter.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::KubeClient;

use super::aggregation::register;
use super::server::{PodServer, Received, response, tls_config};
use super::{create_service, start_pod};

const AUTOSCALERS: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const ROLLOUTS: &str = "/apis/example.com/v1/namespaces/default/rollouts";
const QUEUE_LENGTH: &str =
    "GET /apis/external.metrics.k8s.io/v1beta1/namespaces/default/length?labelSelector=queue%3Dmail";
const REQUEST_RATE: &str =
    "GET /apis/custom.metrics.k8s.io/v1beta1/namespaces/default/services/adapter/requests";

fn respond(request: &Received) -> Vec<u8> {
    let (status, body) = match request.line.as_str() {
        QUEUE_LENGTH => (200, json!({ "items": [{ "value": "20" }, { "value": "9500m" }] })),
        REQUEST_RATE => (200, json!({ "items": [{ "value": "40" }] })),
        line if line.ends_with("/v1beta1") => (200, json!({ "kind": "APIResourceList", "resources": [] })),
        _ => (404, json!({ "kind": "Status", "message": "no such series" })),
    };
    response(status, "content-type: application/json\r\n", &body.to_string())
}

fn autoscale(api: &KubeClient, [version, kind, name]: [&str; 3], metric: &Value) {
    let target = json!({ "apiVersion": version, "kind": kind, "name": name });
    let spec = json!({ "scaleTargetRef": target, "maxReplicas": 5, "metrics": [metric] });
    api.post(
        AUTOSCALERS,
        &json!({ "metadata": { "name": name }, "spec": spec }),
    )
    .ok();
}

fn external(name: &str) -> Value {
    json!({ "type": "External", "external": {
        "metric": { "name": name, "selector": { "matchLabels": { "queue": "mail" } } },
        "target": { "type": "AverageValue", "averageValue": "10" },
    } })
}

/// The pods are gated, because these metrics need no running pod.
fn create_deployment(api: &KubeClient, name: &str) {
    let labels = json!({ "app": name });
    let pod = json!({ "schedulingGates": [{ "name": "example.com/never" }], "containers": [{ "name": "main", "image": "hello:1" }] });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } });
    api.post(
        DEPLOYMENTS,
        &json!({ "metadata": { "name": name }, "spec": spec }),
    )
    .ok();
}

fn create_rollout(api: &KubeClient) {
    let scale = json!({ "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size", "labelSelectorPath": ".spec.selector" });
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": { "scale": scale },
        "schema": { "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } },
    });
    let crd = json!({
        "metadata": { "name": "rollouts.example.com" },
        "spec": { "group": "example.com", "scope": "Namespaced", "names": { "kind": "Rollout", "plural": "rollouts" }, "versions": [version] },
    });
    api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &crd)
        .ok();
    let rollout = json!({
        "apiVersion": "example.com/v1", "kind": "Rollout", "metadata": { "name": "shop" }, "spec": { "size": 1, "selector": "app=shop" },
    });
    api.post(ROLLOUTS, &rollout).ok();
}

pub(super) fn adapter_metrics_drive_scaling(cluster: &Cluster, api: &KubeClient) {
    create_service(api, "adapter");
    let pod = start_pod(cluster, api, "adapter", "adapter");
    let (tls, _) = tls_config("adapter.default.svc", None);
    let _adapter = PodServer::start(cluster, &pod, "0.0.0.0:8080", Some(tls), respond);
    for group in ["custom.metrics.k8s.io", "external.metrics.k8s.io"] {
        let path = register(api, group, "v1beta1", "adapter");
        api.wait_until(&path, |found| {
            found["status"]["conditions"][0]["status"] == "True"
        });
    }
    for (name, metric) in [("mailer", "length"), ("idle", "missing")] {
        create_deployment(api, name);
        autoscale(api, ["apps/v1", "Deployment", name], &external(metric));
    }
    create_rollout(api);
    let rate = json!({ "type": "Object", "object": {
        "describedObject": { "apiVersion": "v1", "kind": "Service", "name": "adapter" },
        "metric": { "name": "requests" }, "target": { "type": "AverageValue", "averageValue": "10" },
    } });
    autoscale(api, ["example.com/v1", "Rollout", "shop"], &rate);

    api.wait_until(&format!("{DEPLOYMENTS}/mailer"), |it| it["spec"]["replicas"] == 3);
    let status = api.get(&format!("{AUTOSCALERS}/mailer")).ok()["status"].take();
    assert_eq!(
        status["currentMetrics"][0]["external"]["metric"]["name"],
        "length"
    );
    assert!(cluster.ctl_ok(&["get", "hpa", "mailer"]).contains("/10 (avg)"));

    let scaled = api.wait_until(&format!("{ROLLOUTS}/shop"), |it| it["spec"]["size"] == 4);
    let entries = scaled["metadata"]["managedFields"].as_array().expect("a list");
    assert!(
        entries
            .iter()
            .any(|it| it["manager"] == "kube-controller-manager" && it["subresource"] == "scale"),
        "{scaled}"
    );

    api.wait_until(&format!("{AUTOSCALERS}/idle"), |it| {
        it["status"]["conditions"].to_string().contains("no such series")
    });
    let why = cluster.ctl(&["why", "hpa/idle"]).stdout;
    assert!(
        why.contains("external metric missing") && why.contains("ctl get apiservices"),
        "{why}"
    );
}

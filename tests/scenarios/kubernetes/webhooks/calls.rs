//! Subresources, connections and the writing calls that only `ctl` uses.

use rpc::v1::api_client::ApiClient;
use rpc::v1::{PodRef, PortForwardInput, PortForwardStart, port_forward_input};
use serde_json::{Value, json};
use tests::Access;
use tests::rest::PatchType;
use tests::webhook::WebhookServer;

use super::{Check, MUTATING, Setup, VALIDATING, add, config_map, workload};

pub(super) const CHECKS: &[Check] = &[
    ("pod-calls", subresources_of_pods_are_reviewed),
    ("ctl-calls", calls_of_ctl_are_reviewed),
    ("other-calls", events_tokens_and_autoscalers_are_reviewed),
];

/// Denies every request with a message such as `UPDATE pods/status Pod`.
fn deny_all() -> WebhookServer {
    WebhookServer::on_loopback(|call| {
        let text = |pointer: &str| {
            call.request()
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let [operation, resource, subresource, kind] =
            ["/operation", "/resource/resource", "/subResource", "/kind/kind"].map(text);
        call.deny(&format!("{operation} {resource}/{subresource} {kind}"))
    })
}

fn subresources_of_pods_are_reviewed(setup: &Setup) {
    let (api, server) = (&setup.api, deny_all());
    setup.run_pod("web");
    setup.install(
        VALIDATING,
        &[setup.webhook("no", server.url_config("/"), &["pods/*"], json!({}))],
    );
    let path = |subresource: &str| setup.core(&format!("pods/web/{subresource}"));
    let patch = |subresource: &str, patch: Value| api.patch(&path(subresource), PatchType::Strategic, &patch);

    let condition =
        json!({ "status": { "conditions": [{ "type": "example.com/Checked", "status": "True" }] } });
    patch("status", condition).fails(403, "UPDATE pods/status Pod");
    let debugger = json!({ "spec": { "ephemeralContainers": [{ "name": "debug", "image": "hello:1" }] } });
    patch("ephemeralcontainers", debugger).fails(403, "UPDATE pods/ephemeralcontainers Pod");
    patch("resize", json!({})).fails(403, "UPDATE pods/resize Pod");
    let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": "web" } });
    api.post(&path("eviction"), &eviction)
        .fails(403, "CREATE pods/eviction Eviction");
    let binding = json!({ "metadata": { "name": "web" }, "target": { "kind": "Node", "name": "node-1" } });
    api.post(&path("binding"), &binding)
        .fails(403, "CREATE pods/binding Binding");
    api.delete(&setup.core("pods")).fails(403, "DELETE pods/ Pod");

    server.take_calls();
    setup.ctl_fails(
        &["exec", "web", "--", "echo", "hi"],
        "CONNECT pods/exec PodExecOptions",
    );
    assert_eq!(
        server.take_calls()[0].request()["object"]["command"],
        json!(["echo", "hi"])
    );
    setup.ctl_fails(&["attach", "web"], "CONNECT pods/attach PodAttachOptions");
    assert!(port_forward_error(setup).contains("CONNECT pods/portforward PodPortForwardOptions"));
    assert_eq!(
        api.get(&setup.core("pods/web")).ok()["metadata"]["deletionTimestamp"],
        Value::Null
    );
}

/// Opens one forwarded connection to the pod `web`, as `ctl port-forward` does for each client, and returns the error.
fn port_forward_error(setup: &Setup) -> String {
    let pod = PodRef {
        namespace: setup.namespace.to_owned(),
        name: "web".to_owned(),
        container: String::new(),
    };
    let start = PortForwardStart {
        pod: Some(pod),
        port: 80,
    };
    let input = Some(port_forward_input::Input::Start(start));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut api = ApiClient::new(Access::for_admin(setup.cluster).channel(0).expect("a channel"));
        let opened = api
            .port_forward(tokio_stream::iter([PortForwardInput { input }]))
            .await;
        opened.map(drop).expect_err("a denial").message().to_owned()
    })
}

fn calls_of_ctl_are_reviewed(setup: &Setup) {
    let (api, server) = (&setup.api, deny_all());
    let web = setup.apps("deployments/web");
    api.post(&setup.apps("deployments"), &workload("web", Some(0)))
        .ok();
    let revision = |number: &'static str| {
        move |it: &Value| it["metadata"]["annotations"]["deployment.kubernetes.io/revision"] == number
    };
    api.wait_until(&web, revision("1"));
    let change = json!({ "spec": { "template": { "metadata": { "annotations": { "a": "b" } } } } });
    api.patch(&web, PatchType::Merge, &change).ok();
    api.wait_until(&web, revision("2"));
    let apply = |name: &str| {
        let text =
            format!("{{apiVersion: v1, kind: Secret, metadata: {{name: {name}, labels: {{set: a}}}}}}");
        setup
            .cluster
            .write_file("set.yaml", &text)
            .to_str()
            .expect("a UTF-8 path")
            .to_owned()
    };
    setup.ctl_ok(&["apply", "-f", &apply("old")]);

    let mut webhook = setup.webhook(
        "no",
        server.url_config("/"),
        &["deployments/*", "nodes"],
        json!({}),
    );
    let deletions = json!({ "operations": ["DELETE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"] });
    webhook["rules"].as_array_mut().expect("a list").push(deletions);
    setup.install(VALIDATING, &[webhook]);
    setup.ctl_fails(
        &["scale", "deployment/web", "--replicas", "1"],
        "UPDATE deployments/scale Scale",
    );
    setup.ctl_fails(
        &["rollout", "undo", "deployment/web"],
        "UPDATE deployments/ Deployment",
    );
    setup.ctl_fails(&["undo", "deployment/web"], "UPDATE deployments/ Deployment");
    setup.ctl_fails(&["delete", "deployment/web"], "DELETE deployments/ Deployment");
    setup.ctl_fails(&["cordon", "node-1"], "UPDATE nodes/ Node");
    setup.ctl_fails(
        &["apply", "--prune", "-l", "set=a", "-f", &apply("new")],
        "DELETE secrets/ Secret",
    );
    api.get(&setup.core("secrets/new")).fails(404, "not found");
    setup.remove_webhooks();

    let server = WebhookServer::on_loopback(|call| match call.request()["kind"]["kind"].as_str() {
        Some("Scale") => call.patch(&add("/spec/replicas", json!(0))),
        _ => call.patch(&add("/spec/minReadySeconds", json!(7))),
    });
    setup.install(
        MUTATING,
        &[setup.webhook("set", server.url_config("/"), &["deployments/*"], json!({}))],
    );
    setup.ctl_ok(&["scale", "deployment/web", "--replicas", "5"]);
    setup.ctl_ok(&["rollout", "undo", "deployment/web"]);
    let spec = api.get(&web).ok()["spec"].take();
    assert_eq!(
        (&spec["replicas"], &spec["minReadySeconds"]),
        (&json!(0), &json!(7))
    );
    assert_eq!(spec["template"]["metadata"]["annotations"], Value::Null);
}

fn events_tokens_and_autoscalers_are_reviewed(setup: &Setup) {
    let (api, server) = (&setup.api, deny_all());
    api.post(
        &setup.core("serviceaccounts"),
        &json!({ "metadata": { "name": "robot" } }),
    )
    .ok();
    let rules = json!([{
        "operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["v1"],
        "resources": ["events", "serviceaccounts/token", "horizontalpodautoscalers"],
    }]);
    setup.install(
        VALIDATING,
        &[setup.webhook("no", server.url_config("/"), &[], json!({ "rules": rules }))],
    );
    let event = json!({
        "metadata": { "name": "a" }, "reason": "Tested", "type": "Normal",
        "involvedObject": { "kind": "Pod", "namespace": setup.namespace, "name": "web" },
    });
    api.post(&setup.core("events"), &event)
        .fails(403, "CREATE events/ Event");
    let token = api.post(&setup.core("serviceaccounts/robot/token"), &json!({ "spec": {} }));
    token.fails(403, "CREATE serviceaccounts/token TokenRequest");
    let autoscaler = json!({
        "metadata": { "name": "web" },
        "spec": { "maxReplicas": 2, "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "web" } },
    });
    let path = format!(
        "/apis/autoscaling/v2/namespaces/{}/horizontalpodautoscalers",
        setup.namespace
    );
    api.post(&path, &autoscaler)
        .fails(403, "CREATE horizontalpodautoscalers/");
    assert_eq!(
        server.calls()[2].request()["object"]["apiVersion"],
        "autoscaling/v1"
    );
    api.post(&setup.core("configmaps"), &config_map("other", json!({})))
        .ok();
}

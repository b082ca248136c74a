//! APIServices, with the test in the role of the extension API server.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::rest::{KubeClient, PatchType};
use tests::{Access, Cluster, assert_faster_than, wait_for};

use super::server::{PodServer, Received, response, tls_config};
use super::{CORE, Check, create_service, start_pod, user_with_rule};

pub(super) const CHECKS: &[Check] = &[
    ("built_in_objects_are_maintained", built_in_objects_are_maintained),
    (
        "requests_reach_the_server_as_their_user",
        requests_reach_the_server_as_their_user,
    ),
    (
        "server_that_is_down_blocks_nothing_else",
        server_that_is_down_blocks_nothing_else,
    ),
    ("one_healthy_replica_is_enough", one_healthy_replica_is_enough),
    ("metrics_api_can_be_replaced", metrics_api_can_be_replaced),
];

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AUTHENTICATION: &str = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
const AGGREGATED_DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const MINUTE: Duration = Duration::from_secs(60);

fn respond(request: &Received) -> Vec<u8> {
    let json = "content-type: application/json\r\n";
    let resources = json!({ "kind": "APIResourceList", "resources": [
        { "name": "carts", "namespaced": true, "kind": "Cart", "verbs": ["list", "deletecollection"] },
    ] });
    match request.line.split('/').nth(4) {
        None => response(200, json, &resources.to_string()),
        Some("moved") => response(302, "location: /elsewhere\r\n", ""),
        Some("carts?watch=1") => {
            b"HTTP/1.1 200 -\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{}\n\r\n".to_vec()
        }
        Some(_) => response(200, json, &json!({ "line": request.line }).to_string()),
    }
}

/// Starts a server that requires the front-proxy certificate, as k8s.io/apiserver does. Returns it with its certificate.
fn start_server(cluster: &Cluster, api: &KubeClient, pod: &Value, service: &str) -> (PodServer, String) {
    let front_proxy = string_at(
        &api.wait_until(AUTHENTICATION, |_| true),
        "/data/requestheader-client-ca-file",
    );
    let (tls, certificate) = tls_config(&format!("{service}.default.svc"), Some(&front_proxy));
    (
        PodServer::start(cluster, pod, "0.0.0.0:8080", Some(tls), respond),
        certificate,
    )
}

/// Registers a Service as the server of `GROUP/VERSION`, without verifying its certificate. Returns the APIService's path.
pub(super) fn register(api: &KubeClient, group: &str, version: &str, service: &str) -> String {
    let spec = json!({
        "group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 10, "insecureSkipTLSVerify": true,
        "service": { "namespace": "default", "name": service },
    });
    let name = format!("{version}.{group}");
    api.post(
        API_SERVICES,
        &json!({ "metadata": { "name": name }, "spec": spec }),
    )
    .ok();
    format!("{API_SERVICES}/{name}")
}

#[track_caller]
fn wait_for_reason(api: &KubeClient, path: &str, reason: &str) -> Value {
    api.wait_until(path, |found| found["status"]["conditions"][0]["reason"] == reason)
}

/// Returns the entry of a group's preferred version in aggregated discovery.
fn discovered(api: &KubeClient, group: &str) -> Value {
    let all = api
        .send("GET", "/apis", &[("accept", AGGREGATED_DISCOVERY)], "")
        .ok();
    let mut groups = all["items"].as_array().expect("groups").iter();
    let found = groups.find(|item| item["metadata"]["name"] == group);
    found.map(|item| item["versions"][0].clone()).unwrap_or_default()
}

fn built_in_objects_are_maintained(cluster: &Cluster, api: &KubeClient) {
    let apps = format!("{API_SERVICES}/v1.apps");
    let first = wait_for_reason(api, &apps, "Local");
    wait_for_reason(api, &format!("{API_SERVICES}/v1."), "Local");
    let takeover = json!({ "spec": { "service": { "namespace": "default", "name": "web" } } });
    api.patch(&apps, PatchType::Merge, &takeover)
        .fails(422, "a built-in API cannot be replaced");
    api.delete(&apps).ok();
    api.wait_until(&apps, |found| {
        found["metadata"]["uid"] != first["metadata"]["uid"]
    });

    let data = api.wait_until(AUTHENTICATION, |_| true)["data"].take();
    assert_eq!(data["client-ca-file"], Access::for_admin(cluster).ca);
    assert_ne!(data["requestheader-client-ca-file"], data["client-ca-file"]);
    let tampered = json!({ "data": { "requestheader-allowed-names": "[]" } });
    api.patch(AUTHENTICATION, PatchType::Merge, &tampered).ok();
    api.wait_until(AUTHENTICATION, |found| found["data"] == data);
    let reader = "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system/roles/extension-apiserver-authentication-reader";
    api.wait_until(reader, |role| {
        role["rules"][0]["resourceNames"][0] == "extension-apiserver-authentication"
    });
}

fn requests_reach_the_server_as_their_user(cluster: &Cluster, api: &KubeClient) {
    let path = register(api, "shop.example.com", "v1", "shop");
    wait_for_reason(api, &path, "ServiceNotFound");
    create_service(api, "shop");
    wait_for_reason(api, &path, "MissingEndpoints");
    let (server, certificate) = start_server(cluster, api, &start_pod(cluster, api, "shop", "shop"), "shop");
    let trust = |pem: &str| {
        let spec =
            json!({ "insecureSkipTLSVerify": null, "caBundle": tests::webhook::base64(pem.as_bytes()) });
        api.patch(&path, PatchType::Merge, &json!({ "spec": spec })).ok();
    };
    trust(&tls_config("shop.default.svc", None).1);
    api.wait_until(&path, |found| {
        found["status"]["conditions"][0]["message"]
            .to_string()
            .contains("TLS handshake failed")
    });
    trust(&certificate);
    wait_for_reason(api, &path, "Passed");

    let current =
        || Some(discovered(api, "shop.example.com")).filter(|version| version["freshness"] == "Current");
    assert_eq!(
        wait_for("discovery", MINUTE, current)["resources"][0]["resource"],
        "carts"
    );
    assert_eq!(
        api.get("/apis/shop.example.com").ok()["preferredVersion"]["version"],
        "v1"
    );
    assert!(api.get("/apis").text().contains("shop.example.com/v1"));

    let root = "/apis/shop.example.com/v1";
    let rule = json!({ "apiGroups": ["shop.example.com"], "resources": ["carts"], "verbs": ["list"] });
    let ann = user_with_rule(api, "ann", &rule).with_header("x-remote-group", "system:masters");
    let carts = format!("{root}/namespaces/default/carts");
    assert_eq!(ann.get(root).ok()["kind"], "APIResourceList");
    ann.get(&carts).ok();
    let received = server.received(&format!("GET {carts}"));
    assert_eq!(received.header("x-remote-user"), ["ann"]);
    assert_eq!(received.header("x-remote-group"), ["system:authenticated"]);
    assert_eq!(received.header("impersonate-user"), [""; 0]);
    ann.get(&format!("{carts}?watch=1")).fails(403, "watch");
    ann.get(&format!("{root}/carts")).fails(403, "carts");
    ann.post(&carts, &json!({})).fails(403, "create");
    ann.get(&format!("{root}/namespaces/default/../carts"))
        .fails(400, "`..`");

    api.post(&carts, &json!({ "kind": "Cart" })).ok();
    assert_eq!(server.received("POST").body, br#"{"kind":"Cart"}"#);
    assert_eq!(
        api.watch(&format!("{root}/carts?watch=1")).next_event(),
        Some(json!({}))
    );
    api.get(&format!("{root}/moved")).fails(502, "redirect");

    api.delete(&path).ok();
    assert_eq!(api.get(&carts).code, 404);
    assert_eq!(discovered(api, "shop.example.com"), Value::Null);
}

fn server_that_is_down_blocks_nothing_else(cluster: &Cluster, api: &KubeClient) {
    create_service(api, "flaky");
    let pod = start_pod(cluster, api, "flaky", "flaky");
    let silent = PodServer::start(
        cluster,
        &pod,
        "0.0.0.0:8080",
        Some(tls_config("any", None).0),
        |_| Vec::new(),
    );
    let path = register(api, "flaky.example.com", "v1", "flaky");
    assert_eq!(discovered(api, "flaky.example.com")["freshness"], "Stale");
    api.wait_until(&path, |found| {
        found["status"]["conditions"][0]["message"]
            .to_string()
            .contains("no response within")
    });
    // A request that reached the silent server would take a minute.
    let began = Instant::now();
    assert_eq!(discovered(api, "flaky.example.com")["freshness"], "Stale");
    api.get("/apis/flaky.example.com/v1")
        .fails(503, "v1.flaky.example.com");
    assert_faster_than("the rejection", began.elapsed(), MINUTE / 2);
    assert!(
        cluster
            .ctl(&["why", "apiservice/v1.flaky.example.com"])
            .stdout
            .contains("no response within")
    );

    api.post("/api/v1/namespaces", &json!({ "metadata": { "name": "brief" } }))
        .ok();
    api.delete("/api/v1/namespaces/brief").ok();
    api.wait_deleted("/api/v1/namespaces/brief");
    drop(silent);
    let (server, _) = start_server(cluster, api, &pod, "flaky");
    wait_for("the cleanup of the deleted namespace", MINUTE, || {
        let mut requests = server.requests().into_iter();
        requests.find(|request| request.line == "DELETE /apis/flaky.example.com/v1/namespaces/brief/carts")
    });
    api.delete(&path).ok();
    api.delete(&format!("{CORE}/pods/flaky")).ok();
}

fn metrics_api_can_be_replaced(cluster: &Cluster, api: &KubeClient) {
    let nodes = "/apis/metrics.k8s.io/v1beta1/nodes";
    create_service(api, "metrics");
    let _server = start_server(
        cluster,
        api,
        &start_pod(cluster, api, "metrics", "metrics"),
        "metrics",
    );
    let path = register(api, "metrics.k8s.io", "v1beta1", "metrics");
    wait_for_reason(api, &path, "Passed");
    assert_eq!(api.get(nodes).ok()["line"], format!("GET {nodes}"));
    api.delete(&path).ok();
    assert_eq!(api.get(nodes).ok()["kind"], "NodeMetricsList");
}

fn one_healthy_replica_is_enough(cluster: &Cluster, api: &KubeClient) {
    create_service(api, "pair");
    let pods = ["pair-0", "pair-1"].map(|name| start_pod(cluster, api, name, "pair"));
    for (group, failure) in [
        ("failing.example.com", response(500, "", "")),
        ("silent.example.com", Vec::new()),
    ] {
        // The replica that receives the first request fails from then on.
        let broken = Arc::new(OnceLock::new());
        let _servers =
            [0, 1].map(|index| {
                let (broken, failure, tls) = (broken.clone(), failure.clone(), tls_config("any", None).0);
                PodServer::start(cluster, &pods[index], "0.0.0.0:8080", Some(tls), move |request| {
                    match *broken.get_or_init(|| index) == index {
                        true => failure.clone(),
                        false => respond(request),
                    }
                })
            });
        let mut changes = api.watch(&format!(
            "{API_SERVICES}?watch=1&fieldSelector=metadata.name=v1.{group}"
        ));
        let path = register(api, group, "v1", "pair");
        let reason = |event: &Value| event["object"]["status"]["conditions"][0]["reason"].clone();
        assert_eq!(
            reason(&changes.wait_until(|event| reason(event).is_string())),
            "Passed"
        );
        if !failure.is_empty() {
            api.wait_until(&format!("/apis/{group}/v1/carts"), |found| {
                found["line"].is_string()
            });
        }
        api.delete(&path).ok();
    }
}

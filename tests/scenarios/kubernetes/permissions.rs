//! RBAC verbs, paginated lists and error messages. The differential tests compare these with kube-apiserver if it is available.

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Cluster, can_run};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

#[test]
fn requests_need_and_return_the_same_as_in_kubernetes() {
    if !can_run(
        "requests_need_and_return_the_same_as_in_kubernetes",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let api = KubeClient::admin(&cluster);
    api.wait_until(
        &format!("{RBAC}/namespaces/kube-system/roles/extension-apiserver-authentication-reader"),
        |_| true,
    );
    for name in ["a", "b", "c"] {
        api.post(
            SECRETS,
            &json!({ "metadata": { "name": name }, "data": { "key": "MQ==" } }),
        )
        .ok();
    }
    check_pagination(&api);
    check_error_phrases(&api);
    check_verbs(&api);
}

/// Returns a user with one verb on one resource.
fn user(api: &KubeClient, verb: &str, group: &str, resource: &str) -> KubeClient {
    let name = format!("{verb}-{resource}");
    let rule = json!({ "apiGroups": [group], "resources": [resource], "verbs": [verb] });
    api.post(
        &format!("{RBAC}/clusterroles"),
        &json!({ "metadata": { "name": name }, "rules": [rule] }),
    )
    .ok();
    let binding = json!({
        "metadata": { "name": name }, "roleRef": { "kind": "ClusterRole", "name": name }, "subjects": [{ "kind": "User", "name": name }],
    });
    api.post(&format!("{RBAC}/clusterrolebindings"), &binding).ok();
    api.impersonate(&name)
}

fn check_verbs(api: &KubeClient) {
    let one = format!("{SECRETS}/a");
    let lister = user(api, "list", "", "secrets");
    assert_eq!(lister.get(SECRETS).ok()["items"][0]["data"]["key"], "MQ==");
    lister.get(&one).fails(
        403,
        r#"User "list-secrets" cannot get resource "secrets" in API group "" in the namespace "default""#,
    );
    let mut watch = user(api, "watch", "", "secrets").watch(&format!("{SECRETS}?watch=1"));
    assert_eq!(watch.next_event().expect("an event")["type"], "ADDED");

    let patcher = user(api, "patch", "", "secrets");
    patcher
        .patch(&one, PatchType::Merge, &json!({ "data": { "more": "Mg==" } }))
        .ok();
    patcher.get(&one).fails(403, "cannot get");
    let manifest = json!({ "apiVersion": "v1", "kind": "Secret" });
    patcher
        .apply(&format!("{SECRETS}/new"), "test", &manifest)
        .fails(403, "cannot create");

    let event = json!({
        "metadata": { "name": "a" }, "regarding": { "namespace": "default" }, "eventTime": "2020-01-01T00:00:00.000001Z",
        "action": "Test", "reason": "Tested", "type": "Normal", "reportingController": "tester", "reportingInstance": "here",
    });
    let events = "/apis/events.k8s.io/v1/namespaces/default/events";
    user(api, "create", "", "events").post(events, &event).ok();
    user(api, "list", "", "events")
        .get(events)
        .fails(403, "events.k8s.io");

    let metrics = "/apis/metrics.k8s.io/v1beta1";
    user(api, "list", "metrics.k8s.io", "pods")
        .get(&format!("{metrics}/pods"))
        .ok();
    user(api, "list", "", "nodes")
        .get(&format!("{metrics}/nodes"))
        .fails(403, "metrics.k8s.io");

    user(api, "delete", "", "secrets")
        .delete(SECRETS)
        .fails(403, "cannot deletecollection");
    user(api, "deletecollection", "", "secrets").delete(SECRETS).ok();
    assert_eq!(api.get(SECRETS).ok()["items"], json!([]));
}

fn check_pagination(api: &KubeClient) {
    let page = |token: &Value| {
        api.get(&format!(
            "{SECRETS}?limit=1&continue={}",
            token.as_str().expect("a token")
        ))
    };
    let first = page(&json!("")).ok();
    let second = page(&first["metadata"]["continue"]).ok();
    let third = page(&second["metadata"]["continue"]).ok();
    let remaining = [first, second, third].map(|page| page["metadata"]["remainingItemCount"].as_u64());
    assert_eq!(remaining, [Some(2), Some(1), None]);
    // The controller has no snapshot of revision 1.
    let expired = page(&json!("1:1:default/a")).fails(410, "expired");
    assert_eq!(
        page(&expired["metadata"]["continue"]).ok()["items"][0]["metadata"]["name"],
        "b"
    );
}

fn check_error_phrases(api: &KubeClient) {
    let pod = json!({ "metadata": { "name": "Web" }, "spec": { "containers": [{ "name": "main" }] } });
    let reply = api.post("/api/v1/namespaces/default/pods", &pod);
    reply.fails(422, r#"metadata.name: Invalid value: "Web": "#);
    reply.fails(422, "spec.containers[0].image: Required value");
    let as_table = api.with_header("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
    as_table
        .post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({}))
        .fails(406, "Table");
}

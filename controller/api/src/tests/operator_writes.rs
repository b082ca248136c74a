//! Writes that operators make to built-in kinds through the Kubernetes API: Events, Ingress status, and updates of existing objects.

use identity::principal::Identity;
use kube_api::KubeEndpoint;
use serde_json::{Value, json};

use super::crd::send_as_admin;
use super::rest::{ALL_USERS, TestUser, endpoint_with_roles, send_request};
use super::service::TestMember;

const EVENTS: &str = "/api/v1/namespaces/default/events";
const EVENTS_V1: &str = "/apis/events.k8s.io/v1/namespaces/default/events";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";

/// Returns the identity of a ServiceAccount that is bound to a role with one rule.
async fn service_account_with_role(
    endpoint: &KubeEndpoint,
    name: &str,
    group: &str,
    resource: &str,
    verbs: &[&str],
) -> Identity {
    let rule = json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs });
    let role = json!({ "metadata": { "name": name }, "rules": [rule] });
    let binding = json!({
        "metadata": { "name": name }, "roleRef": { "kind": "Role", "name": name },
        "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": "default" }],
    });
    for (kind, object) in [("roles", role), ("rolebindings", binding)] {
        let (code, response) = send_as_admin(endpoint, "POST", &format!("{RBAC}/{kind}"), object).await;
        assert_eq!(code, 201, "{response}");
    }
    Identity::User {
        name: format!("system:serviceaccount:default:{name}"),
        groups: Vec::new(),
    }
}

/// Builds an Event as client-go's recorder sends it.
fn event() -> Value {
    json!({
        "metadata": { "name": "web.17a", "namespace": "default", "creationTimestamp": null },
        "involvedObject": { "kind": "Widget", "namespace": "default", "name": "web", "uid": "u1" },
        "reason": "Synced", "message": "all is well", "source": { "component": "operator" }, "type": "Normal", "count": 1,
        "firstTimestamp": "2026-01-31T10:00:00Z", "lastTimestamp": "2026-01-31T10:00:00Z", "eventTime": null,
        "reportingComponent": "operator", "reportingInstance": "",
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_account_records_events_without_read_permission() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let operator = service_account_with_role(&endpoint, "operator", "", "events", &["create", "patch"]).await;
    let send = async |method: &str, path: &str, body: &Value| {
        send_request(
            &endpoint,
            operator.clone(),
            method,
            &format!("{EVENTS}{path}"),
            &body.to_string(),
        )
        .await
    };
    let again = json!({ "count": 2, "lastTimestamp": "2026-01-31T10:00:30Z" });
    assert_eq!(send("POST", "?dryRun=All", &event()).await.0, 201);
    assert_eq!(
        send("PATCH", "/web.17a", &again).await.0,
        404,
        "the Event does not exist yet"
    );
    let (code, created) = send("POST", "", &event()).await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(send("POST", "", &event()).await.0, 409);
    let (code, response) = send("PATCH", "/web.17a", &again).await;
    assert_eq!(code, 200, "{response}");
    let about = format!("{EVENTS}?fieldSelector=involvedObject.uid=u1");
    let (_, list) = send_as_admin(&endpoint, "GET", &about, Value::Null).await;
    let [kept] = list["items"].as_array().unwrap().as_slice() else {
        panic!("{list}")
    };
    assert_eq!(
        (&kept["count"], &kept["message"]),
        (&json!(2), &json!("all is well"))
    );
    assert_eq!(kept["metadata"]["uid"], created["metadata"]["uid"]);

    for (patch, code) in [
        (json!({ "involvedObject": { "namespace": "kube-system" } }), 422),
        (json!({ "metadata": { "name": "other" } }), 400),
        (json!({ "metadata": { "finalizers": ["example.com/a"] } }), 422),
        (
            json!({ "metadata": { "annotations": { "a": "b".repeat(10_000) } } }),
            422,
        ),
        (json!({ "metadata": { "resourceVersion": "1" } }), 409),
        (json!({ "mesage": "x" }), 400),
        (json!({ "message": "x".repeat(60_000) }), 200),
    ] {
        let (got, response) = send("PATCH", "/web.17a", &patch).await;
        assert_eq!(got, code, "{response}");
    }
    let mut unnamed = event();
    unnamed["metadata"] = json!({ "generateName": "web-" });
    let (_, created) = send("POST", "", &unnamed).await;
    assert!(
        created["metadata"]["name"]
            .as_str()
            .is_some_and(|name| name.len() == 9),
        "{created}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_k8s_io_writes_the_same_events_as_the_core_group() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let operator = service_account_with_role(
        &endpoint,
        "operator",
        "events.k8s.io",
        "events",
        &["create", "patch"],
    )
    .await;
    let mut event = json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": { "name": "web.1" },
        "eventTime": "2026-01-31T10:00:00.123456Z", "reportingController": "example.com/operator", "reportingInstance": "a",
        "action": "Sync", "reason": "Synced", "note": "all is well", "type": "Normal",
        "regarding": { "kind": "Widget", "namespace": "default", "name": "web" },
        // Protobuf clients send zero values for unset fields.
        "deprecatedSource": { "component": "", "host": "" }, "deprecatedCount": 0,
    });
    let (code, created) =
        send_request(&endpoint, operator.clone(), "POST", EVENTS_V1, &event.to_string()).await;
    assert_eq!(code, 201, "{created}");
    for field in [
        "apiVersion",
        "eventTime",
        "note",
        "regarding",
        "action",
        "reportingController",
    ] {
        assert_eq!(created[field], event[field], "{created}");
    }
    // kube-rs sends the whole Event as the patch.
    event["series"] = json!({ "count": 3, "lastObservedTime": "2026-01-31T10:05:00.000000Z" });
    let (code, response) = send_request(
        &endpoint,
        operator,
        "PATCH",
        &format!("{EVENTS_V1}/web.1"),
        &event.to_string(),
    )
    .await;
    assert_eq!(code, 200, "{response}");
    let (_, kept) = send_as_admin(&endpoint, "GET", &format!("{EVENTS}/web.1"), Value::Null).await;
    let fields = ["/message", "/series/count", "/count", "/reportingComponent"];
    assert_eq!(
        json!(fields.map(|field| kept.pointer(field))),
        json!(["all is well", 3, null, "example.com/operator"])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_permitted_users_write_events() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let reader = service_account_with_role(&endpoint, "reader", "", "events", &["get", "list"]).await;
    let operator = service_account_with_role(&endpoint, "operator", "", "events", &["create", "patch"]).await;
    let (code, created) =
        send_request(&endpoint, operator.clone(), "POST", EVENTS, &event().to_string()).await;
    assert_eq!(code, 201, "{created}");
    let readers = ALL_USERS.into_iter().filter(|who| *who < TestUser::Edit);
    for who in readers.map(TestUser::identity).chain([reader]) {
        let refused = if who == Identity::Anonymous { 401 } else { 403 };
        for all in [EVENTS, EVENTS_V1] {
            // The endpoint checks the rules of `events.k8s.io` before the permission.
            let body = json!({ "eventTime": "2026-01-31T10:00:00.000000Z", "type": "Normal" }).to_string();
            for (method, path) in [("POST", all.to_owned()), ("PATCH", format!("{all}/web.17a"))] {
                let (code, response) = send_request(&endpoint, who.clone(), method, &path, &body).await;
                assert_eq!(code, refused, "{method} {path} by {who:?}: {response}");
            }
        }
    }
    let elsewhere = "/api/v1/namespaces/kube-system/events";
    assert_eq!(
        send_request(&endpoint, operator.clone(), "POST", elsewhere, "{}")
            .await
            .0,
        403
    );

    let about = model::object::with_key(model::Kind::Pod, "default", "web");
    let own = nodes::events::about(&about, "Warning", "BackOff", String::new(), "agent", 1);
    one.service.events.record(vec![own]);
    let (_, list) = send_as_admin(
        &endpoint,
        "GET",
        &format!("{EVENTS}?fieldSelector=reason=BackOff"),
        Value::Null,
    )
    .await;
    let path = format!(
        "{EVENTS}/{}",
        list["items"][0]["metadata"]["name"].as_str().unwrap()
    );
    assert_eq!(
        send_request(&endpoint, operator, "PATCH", &path, r#"{"type":"Normal"}"#)
            .await
            .0,
        403
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn third_party_controller_writes_ingress_status() {
    const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let proxy = service_account_with_role(
        &endpoint,
        "proxy",
        "networking.k8s.io",
        "ingresses/status",
        &["update"],
    )
    .await;
    let make = async |class: &str| {
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        let ingress = json!({ "metadata": { "name": class }, "spec": { "ingressClassName": class, "defaultBackend": backend } });
        let (code, created) = send_as_admin(&endpoint, "POST", INGRESSES, ingress).await;
        assert_eq!(code, 201, "{created}");
        created
    };
    let put = async |who: &Identity, mut ingress: Value, at: Value| {
        ingress["status"] = json!({ "loadBalancer": { "ingress": [at] } });
        let path = format!(
            "{INGRESSES}/{}/status",
            ingress["metadata"]["name"].as_str().unwrap()
        );
        send_request(&endpoint, who.clone(), "PUT", &path, &ingress.to_string()).await
    };
    let (own, other) = (make("nginx").await, make("other").await);
    let at = json!({ "ip": "192.0.2.7" });
    assert_eq!(put(&proxy, own, at.clone()).await.0, 200);
    for who in ALL_USERS.into_iter().filter(|who| *who != TestUser::ClusterAdmin) {
        let (code, response) = put(&who.identity(), other.clone(), at.clone()).await;
        assert_eq!(
            code,
            if who == TestUser::Stranger { 401 } else { 403 },
            "{who:?}: {response}"
        );
    }
    for wrong in [
        json!({ "ip": "there" }),
        json!({ "hostname": "192.0.2.7" }),
        json!({ "hostname": "a b" }),
    ] {
        assert_eq!(put(&proxy, other.clone(), wrong).await.0, 422);
    }
    let (code, response) = put(&proxy, other.clone(), at.clone()).await;
    assert_eq!(
        (code, &response["status"]["loadBalancer"]["ingress"][0]),
        (200, &at),
        "{response}"
    );
    assert_eq!(response["spec"], other["spec"]);
    assert_eq!(put(&proxy, other, at).await.0, 409, "it was read before that");
    let misspelt = json!({ "status": { "loadBalancr": {} } });
    let (code, response) =
        send_as_admin(&endpoint, "PATCH", &format!("{INGRESSES}/other/status"), misspelt).await;
    assert_eq!(code, 400, "{response}");
    let status = json!({ "loadBalancer": { "ingress": [{ "hostname": "lb.example.com" }] } });
    let (_, response) = send_as_admin(
        &endpoint,
        "PATCH",
        &format!("{INGRESSES}/other/status"),
        json!({ "status": status }),
    )
    .await;
    assert_eq!(
        response["status"]["loadBalancer"], status["loadBalancer"],
        "{response}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminating_object_accepts_every_write_except_new_finalizers() {
    const MAP: &str = "/api/v1/namespaces/default/configmaps";
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let map =
        json!({ "metadata": { "name": "a", "finalizers": ["example.com/keep"] }, "data": { "a": "b" } });
    assert_eq!(send_as_admin(&endpoint, "POST", MAP, map.clone()).await.0, 201);
    let path = format!("{MAP}/a");
    assert_eq!(
        send_as_admin(&endpoint, "DELETE", &path, Value::Null).await.0,
        200
    );
    let (code, response) = send_as_admin(
        &endpoint,
        "PATCH",
        &path,
        json!({ "metadata": { "annotations": { "step": "2" } } }),
    )
    .await;
    assert_eq!(
        (code, &response["metadata"]["annotations"]["step"]),
        (200, &json!("2")),
        "{response}"
    );
    assert!(
        response["metadata"]["deletionTimestamp"].is_string(),
        "{response}"
    );
    let more = json!({ "metadata": { "finalizers": ["example.com/keep", "example.com/more"] } });
    let (code, response) = send_as_admin(&endpoint, "PATCH", &path, more).await;
    assert!(
        code >= 400 && response.to_string().contains("is being deleted"),
        "{response}"
    );
    for (query, patch) in [("?fieldManager=test", map), ("", json!({ "data": { "a": "c" } }))] {
        let (code, response) = send_as_admin(&endpoint, "PATCH", &format!("{path}{query}"), patch).await;
        assert_eq!(code, 200, "{response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_update_may_add_tolerations_and_shorten_the_deadline() {
    const HERE: &str = "/api/v1/namespaces/default";
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    for name in ["a", "b"] {
        let pod = json!({ "metadata": { "name": name }, "spec": { "containers": [{ "name": "main", "image": "hello:1" }] } });
        let (code, response) = send_as_admin(&endpoint, "POST", &format!("{HERE}/pods"), pod).await;
        assert_eq!(code, 201, "{response}");
    }
    let patch = async |name: &str, spec: Value| {
        send_as_admin(
            &endpoint,
            "PATCH",
            &format!("{HERE}/pods/{name}"),
            json!({ "spec": spec }),
        )
        .await
    };
    let of =
        |keys: &[&str]| Vec::from_iter(keys.iter().map(|key| json!({ "key": key, "operator": "Exists" })));
    for (spec, code) in [
        (json!({ "tolerations": of(&["gpu"]) }), 200),
        (json!({ "tolerations": of(&["slow", "gpu"]) }), 200),
        (json!({ "tolerations": of(&["slow"]) }), 422),
        (json!({ "activeDeadlineSeconds": 60 }), 200),
        (json!({ "activeDeadlineSeconds": 1 }), 200),
        (json!({ "activeDeadlineSeconds": 2 }), 422),
        (json!({ "activeDeadlineSeconds": null }), 422),
    ] {
        let (got, response) = patch("a", spec.clone()).await;
        assert_eq!(got, code, "{spec}: {response}");
    }
    // The `resize` subresource can change neither the deadline nor the tolerations.
    for spec in [
        json!({ "activeDeadlineSeconds": 1 }),
        json!({ "tolerations": of(&["gpu"]) }),
    ] {
        let (code, response) = send_as_admin(
            &endpoint,
            "PATCH",
            &format!("{HERE}/pods/b/resize"),
            json!({ "spec": spec }),
        )
        .await;
        assert_eq!(code, 422, "{spec}: {response}");
    }
    let quota = json!({ "metadata": { "name": "brief" }, "spec": { "hard": { "pods": "1" }, "scopes": ["Terminating"] } });
    assert_eq!(
        send_as_admin(&endpoint, "POST", &format!("{HERE}/resourcequotas"), quota)
            .await
            .0,
        201
    );
    // The deadline moves the pod into the scope of the quota, in which the pod `a` already is.
    for (hard, expected, part) in [
        (json!({ "pods": "1" }), 403, "exceeded quota: brief"),
        (json!({ "pods": "2", "cpu": "1" }), 422, "must specify cpu"),
        (json!({ "cpu": null }), 200, "activeDeadlineSeconds"),
    ] {
        let (path, change) = (
            format!("{HERE}/resourcequotas/brief"),
            json!({ "spec": { "hard": hard } }),
        );
        assert_eq!(send_as_admin(&endpoint, "PATCH", &path, change).await.0, 200);
        let (code, response) = patch("b", json!({ "activeDeadlineSeconds": 60 })).await;
        assert!(
            code == expected && response.to_string().contains(part),
            "{response}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_denies_a_creation_before_its_name_conflicts() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let rule = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"] });
    let validation = json!({ "expression": "!has(object.data) && object.metadata.uid != ''" });
    for (resource, spec) in [
        (
            "policies",
            json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": [validation] }),
        ),
        (
            "policybindings",
            json!({ "policyName": "empty", "validationActions": ["Deny"] }),
        ),
    ] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmission{resource}");
        let body = json!({ "metadata": { "name": "empty" }, "spec": spec });
        assert_eq!(send_as_admin(&endpoint, "POST", &path, body).await.0, 201);
    }
    for (data, expected) in [(Value::Null, 201), (Value::Null, 409), (json!({ "a": "b" }), 422)] {
        // A creation ignores the uid of an exported object.
        let meta = json!({ "name": "a", "uid": "00000000-0000-4000-8000-000000000000" });
        let body = json!({ "metadata": meta, "data": data });
        let (code, response) =
            send_as_admin(&endpoint, "POST", "/api/v1/namespaces/default/configmaps", body).await;
        assert_eq!(code, expected, "{response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_the_service_type_releases_its_node_ports() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let service =
        json!({ "metadata": { "name": "web" }, "spec": { "type": "NodePort", "ports": [{ "port": 80 }] } });
    let (code, mut service) = send_as_admin(&endpoint, "POST", SERVICES, service).await;
    assert!(
        code == 201 && service["spec"]["ports"][0]["nodePort"].is_number(),
        "{service}"
    );
    service["spec"]["type"] = "ClusterIP".into();
    let (code, mut service) = send_as_admin(&endpoint, "PUT", &format!("{SERVICES}/web"), service).await;
    assert!(
        code == 200 && service["spec"]["ports"][0]["nodePort"].is_null(),
        "{service}"
    );
    service["spec"]["ports"][0]["nodePort"] = 30_001.into();
    let (code, response) = send_as_admin(&endpoint, "PUT", &format!("{SERVICES}/web"), service).await;
    assert_eq!(
        (code, &response["details"]["causes"][0]["field"]),
        (422, &json!("spec.ports[0].nodePort")),
        "{response}"
    );
}

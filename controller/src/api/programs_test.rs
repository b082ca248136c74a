//! Writes that operators make to built-in kinds through the Kubernetes API: Events, Ingress status, and updates of existing objects.

use kube::Door;
use serde_json::{Value, json};

use super::custom_test::by_admin;
use super::rest_test::{ALL, Who, ask, with_roles};
use super::service_test::One;
use crate::security::identity::Identity;

const EVENTS: &str = "/api/v1/namespaces/default/events";
const NEWER: &str = "/apis/events.k8s.io/v1/namespaces/default/events";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";

/// Returns the identity of a ServiceAccount that is bound to a role with one rule.
async fn program(door: &Door, name: &str, group: &str, resource: &str, verbs: &[&str]) -> Identity {
    let rule = json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs });
    let role = json!({ "metadata": { "name": name }, "rules": [rule] });
    let binding = json!({
        "metadata": { "name": name }, "roleRef": { "kind": "Role", "name": name },
        "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": "default" }],
    });
    for (kind, object) in [("roles", role), ("rolebindings", binding)] {
        let (code, said) = by_admin(door, "POST", &format!("{RBAC}/{kind}"), object).await;
        assert_eq!(code, 201, "{said}");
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
async fn a_program_records_events_that_it_may_not_read() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let operator = program(&door, "operator", "", "events", &["create", "patch"]).await;
    let send = async |method: &str, path: &str, body: &Value| {
        ask(
            &door,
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
    let (code, made) = send("POST", "", &event()).await;
    assert_eq!(code, 201, "{made}");
    assert_eq!(send("POST", "", &event()).await.0, 409);
    let (code, said) = send("PATCH", "/web.17a", &again).await;
    assert_eq!(code, 200, "{said}");
    let about = format!("{EVENTS}?fieldSelector=involvedObject.uid=u1");
    let (_, list) = by_admin(&door, "GET", &about, Value::Null).await;
    let [kept] = list["items"].as_array().unwrap().as_slice() else {
        panic!("{list}")
    };
    assert_eq!(
        (&kept["count"], &kept["message"]),
        (&json!(2), &json!("all is well"))
    );
    assert_eq!(kept["metadata"]["uid"], made["metadata"]["uid"]);

    for (patch, code) in [
        (json!({ "involvedObject": { "namespace": "kube-system" } }), 422),
        (json!({ "metadata": { "name": "other" } }), 422),
        (json!({ "metadata": { "finalizers": ["example.com/a"] } }), 422),
        (
            json!({ "metadata": { "annotations": { "a": "b".repeat(10_000) } } }),
            422,
        ),
        (json!({ "metadata": { "resourceVersion": "1" } }), 409),
        (json!({ "mesage": "x" }), 422),
        (json!({ "message": "x".repeat(60_000) }), 200),
    ] {
        let (got, said) = send("PATCH", "/web.17a", &patch).await;
        assert_eq!(got, code, "{said}");
    }
    let mut unnamed = event();
    unnamed["metadata"] = json!({ "generateName": "web-" });
    let (_, made) = send("POST", "", &unnamed).await;
    assert!(
        made["metadata"]["name"]
            .as_str()
            .is_some_and(|name| name.len() == 9),
        "{made}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newer_group_writes_the_same_events() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let operator = program(&door, "operator", "events.k8s.io", "events", &["create", "patch"]).await;
    let mut event = json!({
        "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": { "name": "web.1" },
        "eventTime": "2026-01-31T10:00:00.123456Z", "reportingController": "example.com/operator", "reportingInstance": "a",
        "action": "Sync", "reason": "Synced", "note": "all is well", "type": "Normal",
        "regarding": { "kind": "Widget", "namespace": "default", "name": "web" },
        // Protobuf clients send zero values for unset fields.
        "deprecatedSource": { "component": "", "host": "" }, "deprecatedCount": 0,
    });
    let (code, made) = ask(&door, operator.clone(), "POST", NEWER, &event.to_string()).await;
    assert_eq!(code, 201, "{made}");
    for field in [
        "apiVersion",
        "eventTime",
        "note",
        "regarding",
        "action",
        "reportingController",
    ] {
        assert_eq!(made[field], event[field], "{made}");
    }
    // kube-rs sends the whole Event as the patch.
    event["series"] = json!({ "count": 3, "lastObservedTime": "2026-01-31T10:05:00.000000Z" });
    let (code, said) = ask(
        &door,
        operator,
        "PATCH",
        &format!("{NEWER}/web.1"),
        &event.to_string(),
    )
    .await;
    assert_eq!(code, 200, "{said}");
    let (_, kept) = by_admin(&door, "GET", &format!("{EVENTS}/web.1"), Value::Null).await;
    let fields = ["/message", "/count", "/lastTimestamp", "/source/component"];
    assert_eq!(
        json!(fields.map(|field| kept.pointer(field))),
        json!(["all is well", 3, "2026-01-31T10:05:00Z", "example.com/operator"])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_written_by_programs_with_the_right_alone_and_the_clusters_by_none() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let reader = program(&door, "reader", "", "events", &["get", "list"]).await;
    let operator = program(&door, "operator", "", "events", &["create", "patch"]).await;
    let (code, made) = ask(&door, operator.clone(), "POST", EVENTS, &event().to_string()).await;
    assert_eq!(code, 201, "{made}");
    for who in ALL.map(Who::identity).into_iter().chain([reader]) {
        let refused = if who == Identity::Anonymous { 401 } else { 403 };
        for all in [EVENTS, NEWER] {
            for (method, path) in [("POST", all.to_owned()), ("PATCH", format!("{all}/web.17a"))] {
                let (code, said) = ask(&door, who.clone(), method, &path, "{}").await;
                assert_eq!(code, refused, "{method} {path} by {who:?}: {said}");
            }
        }
    }
    let elsewhere = "/api/v1/namespaces/kube-system/events";
    assert_eq!(ask(&door, operator.clone(), "POST", elsewhere, "{}").await.0, 403);

    let about = model::object::named(model::Kind::Pod, "default", "web");
    let own = crate::events::about(&about, "Warning", "BackOff", String::new(), "agent", 1);
    one.service.events.record(vec![own]);
    let (_, list) = by_admin(
        &door,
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
        ask(&door, operator, "PATCH", &path, r#"{"type":"Normal"}"#)
            .await
            .0,
        403
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_controller_of_another_class_says_where_its_ingresses_are_reached() {
    const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let one = One::new().await;
    let door = with_roles(&one).await;
    let proxy = program(
        &door,
        "proxy",
        "networking.k8s.io",
        "ingresses/status",
        &["update"],
    )
    .await;
    let make = async |class: &str| {
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        let ingress = json!({ "metadata": { "name": class }, "spec": { "ingressClassName": class, "defaultBackend": backend } });
        let (code, made) = by_admin(&door, "POST", INGRESSES, ingress).await;
        assert_eq!(code, 201, "{made}");
        made
    };
    let put = async |who: &Identity, mut ingress: Value, at: Value| {
        ingress["status"] = json!({ "loadBalancer": { "ingress": [at] } });
        let path = format!(
            "{INGRESSES}/{}/status",
            ingress["metadata"]["name"].as_str().unwrap()
        );
        ask(&door, who.clone(), "PUT", &path, &ingress.to_string()).await
    };
    let (own, other) = (make("nginx").await, make("other").await);
    let at = json!({ "ip": "192.0.2.7" });
    assert_eq!(put(&proxy, own, at.clone()).await.0, 403, "the nodes serve it");
    for who in ALL.into_iter().filter(|who| *who != Who::ClusterAdmin) {
        let (code, said) = put(&who.identity(), other.clone(), at.clone()).await;
        assert_eq!(
            code,
            if who == Who::Stranger { 401 } else { 403 },
            "{who:?}: {said}"
        );
    }
    for wrong in [
        json!({ "ip": "there" }),
        json!({ "hostname": "192.0.2.7" }),
        json!({ "hostname": "a b" }),
    ] {
        assert_eq!(put(&proxy, other.clone(), wrong).await.0, 422);
    }
    let (code, said) = put(&proxy, other.clone(), at.clone()).await;
    assert_eq!(
        (code, &said["status"]["loadBalancer"]["ingress"][0]),
        (200, &at),
        "{said}"
    );
    assert_eq!(said["spec"], other["spec"]);
    assert_eq!(put(&proxy, other, at).await.0, 409, "it was read before that");
    let misspelt = json!({ "status": { "loadBalancr": {} } });
    let (code, said) = by_admin(&door, "PATCH", &format!("{INGRESSES}/other/status"), misspelt).await;
    assert_eq!(code, 400, "{said}");
    let status = json!({ "loadBalancer": { "ingress": [{ "hostname": "lb.example.com" }] } });
    let (_, said) = by_admin(
        &door,
        "PATCH",
        &format!("{INGRESSES}/other/status"),
        json!({ "status": status }),
    )
    .await;
    assert_eq!(said["status"]["loadBalancer"], status["loadBalancer"], "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_being_deleted_takes_notes_and_nothing_else() {
    const MAP: &str = "/api/v1/namespaces/default/configmaps";
    let one = One::new().await;
    let door = with_roles(&one).await;
    let map =
        json!({ "metadata": { "name": "a", "finalizers": ["example.com/keep"] }, "data": { "a": "b" } });
    assert_eq!(by_admin(&door, "POST", MAP, map.clone()).await.0, 201);
    let path = format!("{MAP}/a");
    assert_eq!(by_admin(&door, "DELETE", &path, Value::Null).await.0, 200);
    let (code, said) = by_admin(
        &door,
        "PATCH",
        &path,
        json!({ "metadata": { "annotations": { "step": "2" } } }),
    )
    .await;
    assert_eq!(
        (code, &said["metadata"]["annotations"]["step"]),
        (200, &json!("2")),
        "{said}"
    );
    assert!(said["metadata"]["deletionTimestamp"].is_string(), "{said}");
    let more = json!({ "metadata": { "finalizers": ["example.com/keep", "example.com/more"] } });
    for (query, patch) in [
        ("", json!({ "data": { "a": "c" } })),
        ("", more),
        ("?fieldManager=test", map),
    ] {
        let (code, said) = by_admin(&door, "PATCH", &format!("{path}{query}"), patch).await;
        assert!(
            code >= 400 && said.to_string().contains("is being deleted"),
            "{said}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_gets_more_tolerations_and_an_earlier_deadline() {
    const HERE: &str = "/api/v1/namespaces/default";
    let one = One::new().await;
    let door = with_roles(&one).await;
    for name in ["a", "b"] {
        let pod = json!({ "metadata": { "name": name }, "spec": { "containers": [{ "name": "main", "image": "hello:1" }] } });
        let (code, said) = by_admin(&door, "POST", &format!("{HERE}/pods"), pod).await;
        assert_eq!(code, 201, "{said}");
    }
    let patch = async |name: &str, spec: Value| {
        by_admin(
            &door,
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
        let (got, said) = patch("a", spec.clone()).await;
        assert_eq!(got, code, "{spec}: {said}");
    }
    // The `resize` subresource can change neither the deadline nor the tolerations.
    for spec in [
        json!({ "activeDeadlineSeconds": 1 }),
        json!({ "tolerations": of(&["gpu"]) }),
    ] {
        let (code, said) = by_admin(
            &door,
            "PATCH",
            &format!("{HERE}/pods/b/resize"),
            json!({ "spec": spec }),
        )
        .await;
        assert_eq!(code, 422, "{spec}: {said}");
    }
    let quota = json!({ "metadata": { "name": "brief" }, "spec": { "hard": { "pods": "1" }, "scopes": ["Terminating"] } });
    assert_eq!(
        by_admin(&door, "POST", &format!("{HERE}/resourcequotas"), quota)
            .await
            .0,
        201
    );
    let (code, said) = patch("b", json!({ "activeDeadlineSeconds": 60 })).await;
    assert!(code == 422 && said.to_string().contains("brief"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_is_put_back_with_another_type_loses_its_node_ports() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let one = One::new().await;
    let door = with_roles(&one).await;
    let service =
        json!({ "metadata": { "name": "web" }, "spec": { "type": "NodePort", "ports": [{ "port": 80 }] } });
    let (code, mut service) = by_admin(&door, "POST", SERVICES, service).await;
    assert!(
        code == 201 && service["spec"]["ports"][0]["nodePort"].is_number(),
        "{service}"
    );
    service["spec"]["type"] = "ClusterIP".into();
    let (code, mut service) = by_admin(&door, "PUT", &format!("{SERVICES}/web"), service).await;
    assert!(
        code == 200 && service["spec"]["ports"][0]["nodePort"].is_null(),
        "{service}"
    );
    service["spec"]["ports"][0]["nodePort"] = 30_001.into();
    let (code, said) = by_admin(&door, "PUT", &format!("{SERVICES}/web"), service).await;
    assert_eq!(
        (code, &said["details"]["causes"][0]["field"]),
        (422, &json!("spec.ports[0].nodePort")),
        "{said}"
    );
}

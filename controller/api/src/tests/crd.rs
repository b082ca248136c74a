//! CRDs and custom resources through the Kubernetes API, from the view of an operator and its users.

use admission::request::Author;
use host::new_uuid;
use kube_api::KubeEndpoint;
use model::read;
use proto::state::v1::{RaiseLevel, command};
use serde_json::{Value, json};

use super::rest::{TestUser, endpoint_with_roles, send_request};
use super::service::TestMember;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

/// A CRD in the style of controller-gen that uses each supported feature.
const WIDGETS_DEFINITION: &str = r#"{
    "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
    "metadata": { "name": "widgets.example.com", "annotations": { "controller-gen.kubebuilder.io/version": "v0.17.0" } },
    "spec": {
        "group": "example.com", "scope": "Namespaced",
        "names": { "kind": "Widget", "listKind": "WidgetList", "plural": "widgets", "singular": "widget", "shortNames": ["wd"], "categories": ["all"] },
        "versions": [{
            "name": "v1", "served": true, "storage": true,
            "additionalPrinterColumns": [
                { "name": "Size", "type": "integer", "jsonPath": ".spec.size" },
                { "name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status" },
                { "name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp" }
            ],
            "selectableFields": [{ "jsonPath": ".spec.color" }],
            "subresources": {
                "status": {},
                "scale": { "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.selector" }
            },
            "schema": { "openAPIV3Schema": {
                "type": "object", "description": "Something with a size.",
                "properties": {
                    "apiVersion": { "type": "string" }, "kind": { "type": "string" }, "metadata": { "type": "object" },
                    "spec": {
                        "type": "object", "required": ["size"],
                        "properties": {
                            "size": { "type": "integer", "format": "int32", "minimum": 0, "maximum": 9 },
                            "color": { "type": "string", "enum": ["red", "blue"], "default": "red" },
                            "port": { "anyOf": [{ "type": "integer" }, { "type": "string" }], "x-kubernetes-int-or-string": true },
                            "parts": {
                                "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                                "items": {
                                    "type": "object", "required": ["name"],
                                    "properties": { "name": { "type": "string", "pattern": "^[a-z]+$" }, "weight": { "type": "number" } }
                                }
                            },
                            "values": { "type": "object", "x-kubernetes-preserve-unknown-fields": true }
                        }
                    },
                    "status": {
                        "type": "object",
                        "properties": {
                            "size": { "type": "integer" }, "selector": { "type": "string" },
                            "conditions": { "type": "array", "items": {
                                "type": "object", "properties": { "type": { "type": "string" }, "status": { "type": "string" } }
                            } }
                        }
                    }
                }
            } }
        }]
    },
    "status": { "acceptedNames": { "kind": "", "plural": "" }, "conditions": [], "storedVersions": [] }
}"#;

fn widget_crd() -> Value {
    serde_json::from_str(WIDGETS_DEFINITION).expect("JSON")
}

fn widget(name: &str, spec: Value) -> Value {
    json!({ "apiVersion": "example.com/v1", "kind": "Widget", "metadata": { "name": name }, "spec": spec })
}

pub(crate) async fn send_as_admin(
    endpoint: &KubeEndpoint,
    method: &str,
    path: &str,
    body: Value,
) -> (u16, Value) {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    send_request(endpoint, TestUser::ClusterAdmin.identity(), method, path, &body).await
}

async fn member_with_crd() -> (TestMember, KubeEndpoint) {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let (code, created) = send_as_admin(&endpoint, "POST", DEFINITIONS, widget_crd()).await;
    assert_eq!(code, 201, "{created}");
    let conditions = created["status"]["conditions"].as_array().expect("conditions");
    assert!(conditions.iter().all(|one| one["status"] == "True"), "{created}");
    assert_eq!(created["status"]["storedVersions"], json!(["v1"]));
    (one, endpoint)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_crd_appears_in_discovery_and_openapi() {
    let (_one, endpoint) = member_with_crd().await;
    let (_, groups) = send_as_admin(&endpoint, "GET", "/apis", Value::Null).await;
    let groups = groups["groups"].as_array().expect("groups");
    assert!(groups.iter().any(|group| group["name"] == "example.com"));
    let (code, listed) = send_as_admin(&endpoint, "GET", "/apis/example.com/v1", Value::Null).await;
    let names: Vec<&str> = listed["resources"]
        .as_array()
        .expect("resources")
        .iter()
        .filter_map(|one| one["name"].as_str())
        .collect();
    assert_eq!(
        (code, names),
        (200, vec!["widgets", "widgets/status", "widgets/scale"])
    );
    let (_, paths) = send_as_admin(&endpoint, "GET", "/openapi/v3", Value::Null).await;
    assert!(paths["paths"]["apis/example.com/v1"]["serverRelativeURL"].is_string());
    let (_, schemas) = send_as_admin(&endpoint, "GET", "/openapi/v3/apis/example.com/v1", Value::Null).await;
    assert!(
        !schemas.to_string().contains(":[]"),
        "Go clients drop empty lists"
    );
    let schema = &schemas["components"]["schemas"]["com.example.v1.Widget"];
    assert_eq!(schema["x-kubernetes-group-version-kind"][0]["kind"], "Widget");
    assert_eq!(schema["properties"]["spec"]["properties"]["size"]["maximum"], 9);
    for path in [
        "/apis/example.com/v2",
        "/apis/example.com/v2/widgets",
        "/apis/bulkhead.io/v1/customobjects",
    ] {
        assert_eq!(
            send_as_admin(&endpoint, "GET", path, Value::Null).await.0,
            404,
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_resource_is_defaulted_pruned_and_validated() {
    let (_one, endpoint) = member_with_crd().await;
    let send = async |method: &str, path: &str, body: Value| {
        send_as_admin(&endpoint, method, &format!("{WIDGETS}{path}"), body).await
    };
    let (code, created) = send(
        "POST",
        "",
        widget(
            "a",
            json!({ "size": 3, "port": "http", "lost": 1, "values": { "any": [1] } }),
        ),
    )
    .await;
    assert_eq!(code, 201, "{created}");
    assert_eq!(
        created["spec"],
        json!({ "color": "red", "port": "http", "size": 3, "values": { "any": [1] } }),
        "defaults are added and unknown fields are pruned"
    );
    assert_eq!(
        (&created["kind"], &created["metadata"]["name"]),
        (&json!("Widget"), &json!("a"))
    );
    let (code, strict) = send(
        "POST",
        "?fieldValidation=Strict",
        widget("b", json!({ "size": 3, "lost": 1 })),
    )
    .await;
    assert_eq!(
        (code, &strict["message"]),
        (400, &json!("strict decoding error: unknown field \"spec.lost\""))
    );
    let (code, wrong) = send(
        "POST",
        "",
        widget("b", json!({ "size": 10, "color": "green", "port": 1.5, "parts": [{ "name": "A" }, { "name": "b" }, { "name": "b" }] })),
    )
    .await;
    let causes = wrong["details"]["causes"].as_array().expect("causes");
    let fields: Vec<&str> = causes
        .iter()
        .filter_map(|cause| cause["field"].as_str())
        .collect();
    assert_eq!(
        (code, fields),
        (
            422,
            vec![
                "spec.color",
                "spec.parts[0].name",
                "spec.parts[2]",
                "spec.port",
                "spec.size"
            ]
        )
    );
    let (_, missing) = send("POST", "", widget("b", json!({}))).await;
    assert_eq!(
        missing["details"]["causes"][0]["reason"], "FieldValueRequired",
        "{missing}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_scale_and_spec_are_written_independently() {
    let (_one, endpoint) = member_with_crd().await;
    let send = async |method: &str, path: &str, body: Value| {
        send_as_admin(&endpoint, method, &format!("{WIDGETS}{path}"), body).await
    };
    let (_, created) = send("POST", "", widget("a", json!({ "size": 3 }))).await;
    assert_eq!(
        (&created["metadata"]["generation"], created.get("status")),
        (&json!(1), None)
    );
    // The operator writes the status subresource, which ignores changes to the spec.
    let mut seen = created.clone();
    seen["status"] =
        json!({ "size": 2, "selector": "a=b", "conditions": [{ "type": "Ready", "status": "False" }] });
    seen["spec"]["size"] = 9.into();
    let (code, noted) = send("PUT", "/a/status", seen).await;
    assert_eq!(
        (code, &noted["spec"]["size"], &noted["status"]["size"]),
        (200, &json!(3), &json!(2)),
        "{noted}"
    );
    assert_eq!(
        noted["metadata"]["generation"], 1,
        "a status write keeps the generation"
    );
    let (code, stale) = send("PUT", "/a/status", created.clone()).await;
    assert_eq!((code, &stale["reason"]), (409, &json!("Conflict")));
    // Users write the main resource, which ignores changes to the status.
    let mut wanted = noted.clone();
    (wanted["spec"]["size"], wanted["status"]) = (5.into(), json!({}));
    let (code, changed) = send("PUT", "/a", wanted).await;
    assert_eq!(
        (code, &changed["spec"]["size"], &changed["status"]["size"]),
        (200, &json!(5), &json!(2)),
        "{changed}"
    );
    assert_eq!(changed["metadata"]["generation"], 2);
    let (code, patched) = send("PATCH", "/a/status", json!({ "status": { "size": 5 } })).await;
    assert_eq!(
        (code, &patched["status"]["size"], &patched["status"]["selector"]),
        (200, &json!(5), &json!("a=b"))
    );
    let (_, patched) = send(
        "PATCH",
        "/a",
        json!({ "spec": { "color": "blue", "size": null } }),
    )
    .await;
    assert_eq!(patched["reason"], "Invalid", "size has to be there");
    let (code, patched) = send(
        "PATCH",
        "/a",
        json!({ "metadata": { "finalizers": ["example"] }, "spec": { "color": "blue" } }),
    )
    .await;
    assert_eq!((code, &patched["spec"]["color"]), (200, &json!("blue")));

    let (_, scale) = send("GET", "/a/scale", Value::Null).await;
    assert_eq!(
        (&scale["spec"]["replicas"], &scale["status"]["selector"]),
        (&json!(5), &json!("a=b"))
    );
    let (code, scaled) = send("PATCH", "/a/scale", json!({ "spec": { "replicas": 7 } })).await;
    assert_eq!((code, &scaled["spec"]["replicas"]), (200, &json!(7)), "{scaled}");

    // The operator's finalizer delays the deletion.
    let (code, terminating) = send("DELETE", "/a", Value::Null).await;
    assert_eq!(
        (code, terminating["metadata"]["deletionTimestamp"].is_string()),
        (200, true)
    );
    assert_eq!(
        send("PATCH", "/a", json!({ "metadata": { "finalizers": null } }))
            .await
            .0,
        200
    );
    assert_eq!(send("GET", "/a", Value::Null).await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_side_apply_tracks_ownership_in_custom_resources() {
    let (_one, endpoint) = member_with_crd().await;
    let apply = async |manager: &str, spec: Value| {
        let path = format!("{WIDGETS}/a?fieldManager={manager}");
        send_as_admin(&endpoint, "PATCH", &path, widget("a", spec)).await
    };
    let (code, created) = apply(
        "ann",
        json!({ "size": 3, "parts": [{ "name": "x", "weight": 1 }] }),
    )
    .await;
    assert_eq!(code, 201, "{created}");
    let (code, both) = apply("bob", json!({ "parts": [{ "name": "y" }] })).await;
    assert_eq!(
        (code, both["spec"]["parts"].as_array().map(Vec::len)),
        (200, Some(2)),
        "{both}"
    );
    let (code, refused) = apply("bob", json!({ "size": 4 })).await;
    assert_eq!(
        (code, &refused["details"]["causes"][0]["field"]),
        (409, &json!(".spec.size")),
        "{refused}"
    );
    // Fields that the manager now omits are removed. Fields of other managers stay.
    let (code, less) = apply("ann", json!({ "size": 3 })).await;
    assert_eq!(
        (code, &less["spec"]["parts"]),
        (200, &json!([{ "name": "y" }])),
        "{less}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_resources_support_field_selectors() {
    let (_one, endpoint) = member_with_crd().await;
    for (name, spec) in [
        ("a", json!({ "size": 1 })),
        ("b", json!({ "size": 2, "color": "blue" })),
    ] {
        assert_eq!(
            send_as_admin(&endpoint, "POST", WIDGETS, widget(name, spec))
                .await
                .0,
            201
        );
    }
    let names = async |query: &str| {
        let (code, list) = send_as_admin(
            &endpoint,
            "GET",
            &format!("/apis/example.com/v1/widgets{query}"),
            Value::Null,
        )
        .await;
        let names = list["items"].as_array().into_iter().flatten();
        let names = names.map(|one| one["metadata"]["name"].as_str().expect("a name").to_owned());
        (code, list["kind"].clone(), names.collect::<Vec<_>>().join(","))
    };
    let list = |names: &str| (200, json!("WidgetList"), names.to_owned());
    assert_eq!(names("").await, list("a,b"));
    assert_eq!(names("?fieldSelector=metadata.name%3Db").await, list("b"));
    assert_eq!(names("?fieldSelector=spec.color%3Dblue").await, list("b"));
    assert_eq!(names("?fieldSelector=spec.size%3D1").await.0, 400);
    assert_eq!(
        send_as_admin(
            &endpoint,
            "DELETE",
            &format!("{WIDGETS}?fieldSelector=metadata.name%21%3Da"),
            Value::Null
        )
        .await
        .0,
        200
    );
    assert_eq!(names("").await, list("a"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rbac_uses_the_group_and_plural_of_the_crd() {
    let (_one, endpoint) = member_with_crd().await;
    assert_eq!(
        send_as_admin(&endpoint, "POST", WIDGETS, widget("a", json!({ "size": 1 })))
            .await
            .0,
        201
    );
    let role = json!({
        "metadata": { "name": "widgets" },
        "rules": [{ "apiGroups": ["example.com"], "resources": ["widgets", "widgets/status"], "verbs": ["get", "list", "update"] }],
    });
    let binding = json!({
        "metadata": { "name": "widgets" }, "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "widgets" },
        "subjects": [{ "kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": "guest" }],
    });
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let guest = async |method: &str, path: &str, body: &str| {
        send_request(
            &endpoint,
            TestUser::Guest.identity(),
            method,
            &format!("{WIDGETS}{path}"),
            body,
        )
        .await
        .0
    };
    assert_eq!(guest("GET", "/a", "").await, 403);
    assert_eq!(
        send_as_admin(&endpoint, "POST", &format!("{rbac}/clusterroles"), role)
            .await
            .0,
        201
    );
    assert_eq!(
        send_as_admin(&endpoint, "POST", &format!("{rbac}/clusterrolebindings"), binding)
            .await
            .0,
        201
    );
    assert_eq!(
        (guest("GET", "/a", "").await, guest("GET", "", "").await),
        (200, 200)
    );
    let status = r#"{"metadata":{"name":"a"},"status":{"size":1}}"#;
    assert_eq!(guest("PUT", "/a/status", status).await, 200);
    assert_eq!(guest("PATCH", "/a", "{}").await, 403);
    assert_eq!(guest("DELETE", "/a", "").await, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_or_invalid_crd_is_rejected_with_its_field() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let refused = async |change: fn(&mut Value)| {
        let mut definition = widget_crd();
        change(&mut definition);
        let (code, answer) = send_as_admin(&endpoint, "POST", DEFINITIONS, definition).await;
        assert_eq!(code, 422, "{answer}");
        answer["message"].as_str().expect("a message").to_owned()
    };
    let webhook = refused(|it| it["spec"]["conversion"] = json!({ "strategy": "Webhook" })).await;
    assert!(
        webhook.contains("required when strategy is set to Webhook"),
        "{webhook}"
    );
    let untyped = refused(|it| {
        it["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"] = json!({})
    })
    .await;
    assert!(
        untyped.contains("properties[spec].type: Required value"),
        "{untyped}"
    );
    let name = refused(|it| it["metadata"]["name"] = "wodgets.example.com".into()).await;
    assert!(name.contains("must be widgets.example.com"), "{name}");
    let group = refused(|it| {
        it["spec"]["group"] = "apps".into();
        it["metadata"]["name"] = "widgets.apps".into();
    })
    .await;
    assert!(group.contains("spec.group"), "{group}");
}

/// An older member would accept objects that violate a CRD's CEL rules.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cel_rules_need_their_schema_level() {
    let one = TestMember::new().await;
    let applied_at = async |level: u32, definition: &Value| {
        let by = Author {
            actor: String::new(),
            verb: String::new(),
        };
        let raise = command::Kind::RaiseLevel(RaiseLevel { level });
        one.service
            .propose(&by, new_uuid(), raise)
            .await
            .unwrap()
            .unwrap();
        let manifest = read::manifests("crd.json", definition.to_string().as_bytes())
            .unwrap()
            .remove(0);
        one.apply(vec![manifest.object], "").await.map(drop)
    };
    let mut plain = widget_crd();
    plain.as_object_mut().unwrap().remove("status");
    let mut ruled = plain.clone();
    let schema = &mut ruled["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["x-kubernetes-validations"] = json!([{ "rule": "self.size > 0" }]);
    applied_at(11, &plain).await.unwrap();
    let refused = applied_at(11, &ruled).await.unwrap_err();
    assert!(refused.message().contains("needs schema level 12"), "{refused}");
    applied_at(12, &ruled).await.unwrap();
    let newer = [
        (
            "x-kubernetes-validations",
            json!([{ "rule": "cel.bind(size, self.size, size > 0)" }]),
        ),
        ("pattern", json!(r"^\p{L}+$")),
    ];
    let newer = newer.map(|(keyword, value)| {
        let mut definition = plain.clone();
        definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"][keyword] = value;
        definition
    });
    for definition in &newer {
        let refused = applied_at(15, definition).await.unwrap_err();
        assert!(refused.message().contains("needs schema level 16"), "{refused}");
    }
    for definition in &newer {
        applied_at(16, definition).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifests_with_a_placeholder_status_apply_twice() {
    let one = TestMember::new().await;
    let _door = endpoint_with_roles(&one).await;
    let mut published = widget_crd();
    published["status"]["storedVersions"] = json!(["v1alpha1"]);
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": { "name": "a" },
        "spec": { "defaultBackend": { "service": { "name": "a", "port": { "number": 80 } } } },
        "status": { "loadBalancer": {} },
    });
    for manifest in [widget_crd(), widget_crd(), published, ingress.clone(), ingress] {
        let mut read = read::manifests("a.json", manifest.to_string().as_bytes()).unwrap();
        one.apply(vec![read.remove(0).object], "").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_apply_after_their_crd_requires_metadata_and_drops_a_field() {
    let (_one, endpoint) = member_with_crd().await;
    let path = format!("{WIDGETS}/a?fieldManager=ann");
    let apply = async || send_as_admin(&endpoint, "PATCH", &path, widget("a", json!({ "size": 3 }))).await;
    assert_eq!(apply().await.1["spec"], json!({ "size": 3, "color": "red" }));

    let mut upgraded = widget_crd();
    let schema = &mut upgraded["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["required"] = json!(["metadata", "spec"]);
    schema["properties"]["spec"]["properties"] = json!({ "size": { "type": "integer" } });
    let definition = format!("{DEFINITIONS}/widgets.example.com");
    let (code, body) = send_as_admin(&endpoint, "PUT", &definition, upgraded).await;
    assert_eq!(code, 200, "{body}");

    let (code, body) = apply().await;
    assert_eq!((code, &body["spec"]), (200, &json!({ "size": 3 })), "{body}");
    let (code, body) = send_as_admin(&endpoint, "POST", WIDGETS, widget("b", json!({ "size": 1 }))).await;
    assert_eq!(code, 201, "{body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_counts_the_objects_of_a_crd_that_is_installed_later() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let hard = json!({ "count/widgets.example.com": "1", "count/gadgets.example.com": "0" });
    let quota = json!({ "metadata": { "name": "few" }, "spec": { "hard": hard } });
    let small = |name| widget(name, json!({ "size": 1 }));
    for (method, path, body, wanted) in [
        ("POST", "/api/v1/namespaces/default/resourcequotas", quota, 201),
        ("POST", DEFINITIONS, widget_crd(), 201),
        ("POST", WIDGETS, small("a"), 201),
        ("POST", WIDGETS, small("b"), 403),
        ("DELETE", WIDGETS, Value::Null, 200),
        ("POST", WIDGETS, small("b"), 201),
    ] {
        let (code, response) = send_as_admin(&endpoint, method, path, body).await;
        assert_eq!(code, wanted, "{response}");
    }
}

//! Updates of a custom resource that violates a newer schema (Kubernetes, "Validation ratcheting").

use serde_json::{Value, json};

use super::crd::send_as_admin;
use super::rest::endpoint_with_roles;
use super::service::TestMember;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SHELVES: &str = "/apis/example.com/v1/shelves";

/// Returns the versions of a CRD in which every number has this schema.
fn versions(number: &Value) -> Value {
    let entry = json!({ "type": "object", "required": ["id"], "properties": { "id": { "type": "string" }, "size": number } });
    let part = json!({ "type": "object", "properties": {
        "size": number,
        "note": { "type": "string" },
        "atomic": { "type": "array", "items": number },
        "set": { "type": "array", "items": number, "x-kubernetes-list-type": "set" },
        "map": { "type": "array", "items": entry, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id"] },
    } });
    let schema = json!({ "type": "object", "properties": { "spec": part, "status": part } });
    json!([{ "name": "v1", "served": true, "storage": true, "subresources": { "status": {} }, "schema": { "openAPIV3Schema": schema } }])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_unchanged_values_with_an_identity_stay_invalid() {
    let one = TestMember::new().await;
    let api = endpoint_with_roles(&one).await;
    let send = async |method: &str, path: &str, body: Value, wanted: u16| {
        let (code, response) = send_as_admin(&api, method, path, body.clone()).await;
        assert_eq!(code, wanted, "{body}: {response}");
    };
    let spec = json!({
        "group": "example.com", "scope": "Cluster", "names": { "kind": "Shelf", "plural": "shelves" },
        "versions": versions(&json!({ "type": "integer" })),
    });
    send(
        "POST",
        DEFINITIONS,
        json!({ "metadata": { "name": "shelves.example.com" }, "spec": spec }),
        201,
    )
    .await;
    let old = json!({ "size": 9, "atomic": [9], "set": [9], "map": [{ "id": "a", "size": 9 }] });
    let shelf =
        json!({ "apiVersion": "example.com/v1", "kind": "Shelf", "metadata": { "name": "a" }, "spec": old });
    send("POST", SHELVES, shelf, 201).await;
    send(
        "PATCH",
        &format!("{SHELVES}/a/status"),
        json!({ "status": old }),
        200,
    )
    .await;

    for number in [
        json!({ "type": "integer", "maximum": 5 }),
        json!({ "type": "integer", "x-kubernetes-validations": [{ "rule": "self <= 5" }] }),
    ] {
        let stricter = json!({ "spec": { "versions": versions(&number) } });
        send(
            "PATCH",
            &format!("{DEFINITIONS}/shelves.example.com"),
            stricter,
            200,
        )
        .await;
        for (change, code) in [
            (json!({ "note": "new" }), 200),
            (json!({ "size": 8 }), 422),
            (json!({ "atomic": [9, 1] }), 422),
            (json!({ "set": [9, 1] }), 422),
            (
                json!({ "map": [{ "id": "b", "size": 1 }, { "id": "a", "size": 9 }] }),
                200,
            ),
            (json!({ "map": [{ "id": "b", "size": 9 }] }), 422),
        ] {
            for (part, path) in [("spec", "a"), ("status", "a/status")] {
                send(
                    "PATCH",
                    &format!("{SHELVES}/{path}?dryRun=All"),
                    json!({ part: change }),
                    code,
                )
                .await;
            }
        }
    }

    // The object lacks `note`, which becomes required.
    let mut stricter = versions(&json!({ "type": "integer" }));
    stricter[0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["required"] = json!(["note", "size"]);
    let definition = format!("{DEFINITIONS}/shelves.example.com");
    send(
        "PATCH",
        &definition,
        json!({ "spec": { "versions": stricter } }),
        200,
    )
    .await;
    for (size, code) in [(json!(1), 200), (Value::Null, 422)] {
        let patch = json!({ "spec": { "size": size } });
        send("PATCH", &format!("{SHELVES}/a"), patch, code).await;
    }
}

//! The OpenAPI documents (Kubernetes, test/e2e/apimachinery/crd_publish_openapi.go).

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::{KubeClient, PatchType};

const V2: &str = "/openapi/v2";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

pub(super) fn check_built_in(_: &Cluster, api: &KubeClient) {
    let reply = api.get(V2);
    assert!(reply.ok()["definitions"][OBJECT_META]["properties"]["labels"].is_object());
    let tag = reply.headers["etag"].to_str().expect("an ASCII tag");
    assert_eq!(api.with_header("if-none-match", tag).get(V2).code, 304);

    let index = api.get("/openapi/v3").ok();
    let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str();
    let reply = api.get(url.expect("a URL"));
    assert!(reply.ok()["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"].is_object());
    assert!(reply.headers.contains_key("cache-control"));
}

pub(super) fn check_custom(_: &Cluster, api: &KubeClient) {
    let spec = json!({ "type": "object", "properties": { "size": { "type": "integer", "maximum": 9 } } });
    let schema = json!({ "openAPIV3Schema": { "type": "object", "properties": { "spec": spec } } });
    let version =
        |name: &str| json!({ "name": name, "served": true, "storage": name == "v1", "schema": schema });
    let crd = json!({ "metadata": { "name": "gears.shop.example.com" }, "spec": {
        "group": "shop.example.com", "scope": "Namespaced", "names": { "plural": "gears", "kind": "Gear" },
        "versions": [version("v1"), version("v2")],
    } });
    let definition = |document: &Value, version: &str| {
        document["definitions"][format!("com.example.shop.{version}.Gear")].clone()
    };
    api.post(CRDS, &crd).ok();
    let document = api.wait_until(V2, |document| definition(document, "v2").is_object());
    let properties = &definition(&document, "v1")["properties"];
    assert_eq!(properties["spec"], spec);
    assert_eq!(
        properties["metadata"]["$ref"],
        format!("#/definitions/{OBJECT_META}")
    );
    let newer = api.get("/openapi/v3/apis/shop.example.com/v2").ok();
    assert!(newer["components"]["schemas"]["com.example.shop.v2.Gear"].is_object());

    check_unknown_metadata(api);

    let path = format!("{CRDS}/gears.shop.example.com");
    let unserve = json!([{ "op": "replace", "path": "/spec/versions/1/served", "value": false }]);
    api.patch(&path, PatchType::Json, &unserve).ok();
    let document = api.wait_until(V2, |document| definition(document, "v2").is_null());
    assert!(definition(&document, "v1").is_object());
    api.delete(&path).ok();
    api.wait_until(V2, |document| definition(document, "v1").is_null());
}

/// Unknown metadata of a custom resource is pruned like its other unknown fields, and an apply reports it first.
fn check_unknown_metadata(api: &KubeClient) {
    let gears = "/apis/shop.example.com/v1/namespaces/default/gears";
    let gear = json!({ "apiVersion": "shop.example.com/v1", "kind": "Gear", "metadata": { "name": "a", "colour": "red" }, "teeth": 9 });
    let unknown = r#"unknown field "metadata.colour""#;
    api.post(&format!("{gears}?fieldValidation=Strict"), &gear)
        .fails(400, unknown);
    let created = api.post(&format!("{gears}?dryRun=All"), &gear);
    assert!(created.ok()["metadata"]["colour"].is_null());
    assert!(created.warnings().concat().contains("metadata.colour"));
    api.apply(&format!("{gears}/a"), "test", &gear)
        .fails(500, ".metadata.colour: field not declared in schema");
}

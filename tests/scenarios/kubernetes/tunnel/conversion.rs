//! A CRD conversion webhook that runs in a pod behind a Service.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::KubeClient;

use super::server::{PodServer, Received, response, tls_config};
use super::{CORE, create_service, start_pod};

/// The field `size` of v1 is named `count` in v2.
fn convert(request: &Received) -> Vec<u8> {
    let review: Value = serde_json::from_slice(&request.body).expect("a ConversionReview");
    let (mut objects, version) = (
        review["request"]["objects"].clone(),
        &review["request"]["desiredAPIVersion"],
    );
    let (from, to) = if version == "example.com/v2" {
        ("size", "count")
    } else {
        ("count", "size")
    };
    for object in objects.as_array_mut().expect("a list of objects") {
        object["apiVersion"] = version.clone();
        object["spec"] = json!({ to: object["spec"][from] });
    }
    let converted = json!({
        "apiVersion": review["apiVersion"], "kind": "ConversionReview",
        "response": { "uid": review["request"]["uid"], "result": { "status": "Success" }, "convertedObjects": objects },
    });
    response(200, "content-type: application/json\r\n", &converted.to_string())
}

pub(super) fn webhook_behind_a_service_converts_objects(cluster: &Cluster, api: &KubeClient) {
    create_service(api, "converter");
    let pod = start_pod(cluster, api, "converter", "converter");
    let (tls, certificate) = tls_config("converter.default.svc", None);
    let server = PodServer::start(cluster, &pod, "0.0.0.0:8080", Some(tls), convert);
    let schema =
        json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    let versions = ["v1", "v2"]
        .map(|name| json!({ "name": name, "served": true, "storage": name == "v1", "schema": schema }));
    let client = json!({
        "service": { "namespace": "default", "name": "converter", "path": "/convert" },
        "caBundle": tests::webhook::base64(certificate.as_bytes()),
    });
    let spec = json!({
        "group": "example.com", "scope": "Namespaced", "names": { "kind": "Pool", "plural": "pools" }, "versions": versions,
        "conversion": { "strategy": "Webhook", "webhook": { "clientConfig": client, "conversionReviewVersions": ["v1"] } },
    });
    let crd = json!({ "metadata": { "name": "pools.example.com" }, "spec": spec });
    api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &crd)
        .ok();

    let pools =
        |version: &str, rest: &str| format!("/apis/example.com/{version}/namespaces/default/pools{rest}");
    let pool = json!({ "apiVersion": "example.com/v2", "kind": "Pool", "metadata": { "name": "a" }, "spec": { "count": 3 } });
    assert_eq!(api.post(&pools("v2", ""), &pool).ok()["spec"], pool["spec"]);
    assert_eq!(api.get(&pools("v1", "/a")).ok()["spec"], json!({ "size": 3 }));
    let received = server.received("POST /convert");
    assert_eq!(received.header("host"), ["converter.default.svc:443"]);
    assert_eq!(received.header("authorization"), [""; 0]);

    api.delete(&format!("{CORE}/pods/converter")).ok();
    api.wait_deleted(&format!("{CORE}/pods/converter"));
    api.get(&pools("v2", "/a"))
        .fails(500, "no endpoints available for service");
    api.get(&pools("v1", "/a")).ok();
}

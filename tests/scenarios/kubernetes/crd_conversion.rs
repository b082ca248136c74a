//! Conversion webhooks. Version v1 of the CRD has the field `address` in its spec and status, and v2 has `host` and `port` instead.

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::webhook::{Answer, Call, WebhookServer};
use tests::{Cluster, can_run};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gates.example.com";

fn gates(version: &str, rest: &str) -> String {
    format!("/apis/example.com/{version}/namespaces/shop/gates{rest}")
}

fn gate(version: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": format!("example.com/{version}"), "kind": "Gate", "metadata": { "name": name, "namespace": "shop" }, "spec": spec,
    })
}

fn versions(storage: &str) -> Value {
    let version = |name: &str, fields: &[&str]| {
        let properties: Value = fields
            .iter()
            .map(|field| (*field, json!({ "type": "string" })))
            .collect();
        let part = json!({ "type": "object", "properties": properties });
        json!({
            "name": name, "served": true, "storage": name == storage, "subresources": { "status": {} },
            "selectableFields": [{ "jsonPath": format!(".spec.{}", fields[0]) }],
            "schema": { "openAPIV3Schema": { "type": "object", "properties": { "spec": part, "status": part } } },
        })
    };
    json!([version("v1", &["address"]), version("v2", &["host", "port"])])
}

fn convert(call: &Call) -> Answer {
    let mut objects = call.request()["objects"].clone();
    for object in objects.as_array_mut().expect("a list of objects") {
        object["apiVersion"] = call.request()["desiredAPIVersion"].clone();
        for field in ["spec", "status"] {
            let Some(part) = object.get_mut(field) else {
                continue;
            };
            let text = |name: &str| part[name].as_str().unwrap_or_default();
            *part = match text("address").split_once(':') {
                Some((host, port)) => json!({ "host": host, "port": port }),
                None => json!({ "address": format!("{}:{}", text("host"), text("port")) }),
            };
        }
    }
    call.respond(json!({ "result": { "status": "Success" }, "convertedObjects": objects }))
}

#[test]
fn a_webhook_converts_every_read_and_write_of_another_version() {
    if !can_run(
        "a_webhook_converts_every_read_and_write_of_another_version",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    let server = WebhookServer::on_loopback(convert);
    cluster.ctl_ok(&["create", "namespace", "shop"]);
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": { "name": "gates.example.com" },
        "spec": { "group": "example.com", "scope": "Namespaced", "names": { "kind": "Gate", "plural": "gates" }, "versions": versions("v1") },
    });
    api.post(CRDS, &crd).ok();
    // This object is older than the webhook.
    api.post(&gates("v1", ""), &gate("v1", "old", &json!({ "address": "a:1" })))
        .ok();
    let mut outdated = api.watch(&gates("v1", "?watch=1"));
    outdated.next_event().unwrap();
    let webhook =
        json!({ "clientConfig": server.url_config("/convert"), "conversionReviewVersions": ["v1"] });
    let conversion = json!({ "spec": { "conversion": { "strategy": "Webhook", "webhook": webhook } } });
    api.patch(CRD, PatchType::Merge, &conversion).ok();

    writes_are_stored_in_the_storage_version(&api, &server);
    assert_eq!(
        outdated.next_event(),
        None,
        "a change of the CRD closes its watches"
    );
    selectors_apply_to_converted_objects(&api);
    an_update_migrates_an_object_with_its_status(&api, &server);
    ctl_uses_the_preferred_version(&cluster);

    drop(server);
    api.get(&gates("v1", "/new"))
        .fails(500, "conversion webhook for example.com/v1, Kind=Gate failed");
    api.post(
        &gates("v1", ""),
        &gate("v1", "lost", &json!({ "address": "l:1" })),
    )
    .fails(500, "conversion webhook");
    api.get(&gates("v2", "/lost")).fails(404, "lost");
    api.delete("/api/v1/namespaces/shop").ok();
    api.wait_deleted("/api/v1/namespaces/shop");
    api.delete(CRD).ok();
    api.wait_deleted(CRD);
}

fn writes_are_stored_in_the_storage_version(api: &KubeClient, server: &WebhookServer) {
    let created = api
        .post(
            &gates("v2", ""),
            &gate("v2", "new", &json!({ "host": "b", "port": "2" })),
        )
        .ok();
    assert_eq!(created["spec"], json!({ "host": "b", "port": "2" }));
    api.patch(
        &gates("v2", "/new"),
        PatchType::Merge,
        &json!({ "spec": { "port": "3" } }),
    )
    .ok();
    api.force_apply(
        &gates("v2", "/new"),
        "test",
        &gate("v2", "new", &json!({ "host": "c" })),
    )
    .ok();
    let status = json!({ "status": { "host": "s", "port": "9" } });
    assert_eq!(
        api.patch(&gates("v2", "/new/status"), PatchType::Merge, &status)
            .ok()["status"],
        status["status"]
    );

    server.take_calls();
    let stored = api.get(&gates("v1", "/new")).ok();
    assert_eq!(
        (&stored["spec"]["address"], &stored["status"]["address"]),
        (&json!("c:3"), &json!("s:9"))
    );
    assert!(
        server.calls().is_empty(),
        "the storage version needs no conversion"
    );
    let list = api.get(&gates("v2", "")).ok();
    assert_eq!(list["items"][1]["spec"], json!({ "host": "a", "port": "1" }));
    assert_eq!(server.calls().len(), 1, "one call converts the whole list");
}

fn selectors_apply_to_converted_objects(api: &KubeClient) {
    let list = api.get(&gates("v2", "?fieldSelector=spec.host%3Da")).ok();
    assert_eq!(list["items"].as_array().map(Vec::len), Some(1), "{list}");
    let mut watch = api.watch(&gates("v2", "?watch=1&fieldSelector=spec.host%3Da"));
    let mut expect_event = |expected: [&str; 2]| {
        let event = watch.next_event().expect("an event");
        assert_eq!(
            [&event["type"], &event["object"]["spec"]["port"]],
            expected,
            "{event}"
        );
    };
    expect_event(["ADDED", "1"]);
    for (address, expected) in [
        ("a:2", ["MODIFIED", "2"]),
        ("z:3", ["DELETED", "2"]),
        ("a:4", ["ADDED", "4"]),
    ] {
        api.patch(
            &gates("v1", "/old"),
            PatchType::Merge,
            &json!({ "spec": { "address": address } }),
        )
        .ok();
        expect_event(expected);
    }
}

fn an_update_migrates_an_object_with_its_status(api: &KubeClient, server: &WebhookServer) {
    let crd = api
        .patch(
            CRD,
            PatchType::Merge,
            &json!({ "spec": { "versions": versions("v2") } }),
        )
        .ok();
    assert_eq!(crd["status"]["storedVersions"], json!(["v1", "v2"]));
    let before = api.get(&gates("v2", "/new")).ok();
    api.put(&gates("v2", "/new"), &before).ok();
    server.take_calls();
    let after = api.get(&gates("v2", "/new")).ok();
    assert!(server.calls().is_empty(), "the object is stored in v2");
    assert_eq!(
        (&after["spec"], &after["status"]),
        (&before["spec"], &before["status"])
    );
    let mixed = api.get(&gates("v1", "")).ok();
    assert_eq!(
        [
            &mixed["items"][0]["spec"]["address"],
            &mixed["items"][1]["spec"]["address"]
        ],
        ["c:3", "a:4"]
    );
}

fn ctl_uses_the_preferred_version(cluster: &Cluster) {
    let write = |address: &str| {
        let file = cluster.write_file(
            "gate.yaml",
            &gate("v1", "third", &json!({ "address": address })).to_string(),
        );
        file.display().to_string()
    };
    cluster.ctl_ok(&["create", "-f", &write("t:1")]);
    let host = cluster.ctl_ok(&["get", "gate/old", "-n", "shop", "-o", "jsonpath={.spec.host}"]);
    assert_eq!(host.trim(), "a");
    let diff = cluster.ctl(&["diff", "-f", &write("u:1")]);
    for line in ["LIVE/example.com.v2.Gate.shop.third", "-  host: t", "+  host: u"] {
        assert!(diff.stdout.contains(line), "{diff:?}");
    }
    assert!(
        cluster
            .ctl_ok(&["apply", "-f", &write("u:1")])
            .contains("configured")
    );
    assert!(
        cluster
            .ctl_ok(&["apply", "-f", &write("u:1")])
            .contains("unchanged")
    );
}

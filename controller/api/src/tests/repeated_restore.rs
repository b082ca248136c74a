//! Tests the creation of exported VolumeRestores through both APIs.

use serde_json::{Value, json};

use super::rest::{TestUser, send_request};
use super::tenant::{ADMIN, apply, assert_refused, member_with_namespaces};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exported_restore_does_not_overwrite_its_volume_again() {
    let (one, endpoint) = member_with_namespaces("").await;
    let restore = |name: &str, mode: &str| -> Value {
        json!({
            "apiVersion": "storage.bulkhead.io/v1", "kind": "VolumeRestore",
            "metadata": {"name": name, "namespace": "shop"}, "spec": {"claimName": "data", "mode": mode},
        })
    };
    let path = "/apis/storage.bulkhead.io/v1/namespaces/shop/volumerestores";
    let create = async |body: &Value| {
        send_request(
            &endpoint,
            TestUser::ClusterAdmin.identity(),
            "POST",
            path,
            &body.to_string(),
        )
        .await
    };
    let apply_on_server = async |body: &Value| {
        let path = format!(
            "{path}/{}?fieldManager=test",
            body["metadata"]["name"].as_str().unwrap()
        );
        send_request(
            &endpoint,
            TestUser::ClusterAdmin.identity(),
            "PATCH",
            &path,
            &body.to_string(),
        )
        .await
    };
    let (mut finished, mut generated) = (restore("a", "Overwrite"), restore("data-x", "Overwrite"));
    finished["status"] = json!({"phase": "Succeeded"});
    generated["metadata"]["generateName"] = json!("data-");
    for export in [&finished, &generated] {
        assert_refused(&one, ADMIN, &export.to_string(), "export of an earlier restore").await;
        for (code, answer) in [create(export).await, apply_on_server(export).await] {
            assert_eq!(code, 422, "{answer}");
        }
    }

    finished["spec"]["mode"] = json!("IfEmpty");
    let (code, answer) = create(&finished).await;
    assert!(
        code == 201 && answer["status"]["phase"] != "Succeeded",
        "{answer}"
    );
    for (name, expected) in [("a", 200), ("c", 201)] {
        finished["metadata"]["name"] = json!(name);
        let (code, answer) = apply_on_server(&finished).await;
        assert!(
            code == expected && answer["status"]["phase"] != "Succeeded",
            "{answer}"
        );
    }
    apply(&one, ADMIN, &restore("b", "Overwrite").to_string())
        .await
        .unwrap();
}

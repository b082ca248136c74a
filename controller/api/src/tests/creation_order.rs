//! Objects that are created before the objects that they name, as restores and charts do.

use kube_api::KubeEndpoint;
use model::{Kind, object};
use proto::v1::Service;
use serde_json::{Value, json};

use super::crd::send_as_admin;
use super::rest::endpoint_with_roles;
use super::service::TestMember;

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

async fn create(endpoint: &KubeEndpoint, path: &str, body: Value, wanted: u16) -> Value {
    let (code, response) = send_as_admin(endpoint, "POST", path, body).await;
    assert_eq!(code, wanted, "{response}");
    response
}

fn service(selector: Value) -> Value {
    json!({ "metadata": { "name": "web" }, "spec": { "selector": selector, "ports": [{ "port": 80 }] } })
}

fn slice(manager: &str, address_type: &str, address: &str) -> Value {
    let labels =
        json!({ "kubernetes.io/service-name": "web", "endpointslice.kubernetes.io/managed-by": manager });
    json!({
        "metadata": { "generateName": "web-", "labels": labels },
        "addressType": address_type, "endpoints": [{ "addresses": [address] }], "ports": [{ "port": 80 }],
    })
}

fn routes_to_written_addresses(one: &TestMember) -> bool {
    let state = one.service.node.local_state();
    let stored = state.get(&object::make_key(Kind::Service, "default", "web"));
    state.has_manual_endpoints(&stored.and_then(object::into::<Service>).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_with_a_selector_uses_no_restored_address() {
    let one = TestMember::new().await;
    let api = endpoint_with_roles(&one).await;
    let restored = json!({ "metadata": { "name": "web" }, "subsets": [{ "addresses": [{ "ip": "192.0.2.9" }], "ports": [{ "port": 80 }] }] });
    create(&api, ENDPOINTS, restored.clone(), 201).await;
    create(&api, SERVICES, service(json!({ "app": "web" })), 201).await;
    let (code, shown) = send_as_admin(&api, "GET", &format!("{ENDPOINTS}/web"), Value::Null).await;
    assert_eq!((code, &shown["subsets"]), (200, &Value::Null));
    assert_eq!(
        create(&api, ENDPOINTS, restored, 409).await["reason"],
        "AlreadyExists"
    );
    create(
        &api,
        SLICES,
        slice("endpointslice-controller.k8s.io", "IPv4", "192.0.2.9"),
        201,
    )
    .await;
    assert!(!routes_to_written_addresses(&one));
    create(&api, SLICES, slice("staff", "IPv4", "192.0.2.9"), 201).await;
    assert!(routes_to_written_addresses(&one));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ipv6_slice_is_stored_and_not_routed() {
    let one = TestMember::new().await;
    let api = endpoint_with_roles(&one).await;
    create(&api, SLICES, slice("staff", "IPv6", "2001:db8::1"), 201).await;
    for address in ["192.0.2.1", "::ffff:192.0.2.1", "::1", "fe80::1"] {
        create(&api, SLICES, slice("staff", "IPv6", address), 422).await;
    }
    create(&api, SERVICES, service(Value::Null), 201).await;
    assert!(!routes_to_written_addresses(&one));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_after_their_service_are_accepted_unless_a_lock_would_be_lost() {
    let one = TestMember::new().await;
    let api = endpoint_with_roles(&one).await;
    create(&api, SERVICES, service(json!({ "app": "web" })), 201).await;
    let written = json!({
        "apiVersion": "v1", "kind": "Endpoints", "metadata": { "name": "web" },
        "subsets": [{ "addresses": [{ "ip": "192.0.2.9" }], "ports": [{ "port": 80 }] }],
    });
    let path = format!("{ENDPOINTS}/web");
    for (method, query) in [("PATCH", "?fieldManager=test"), ("PATCH", ""), ("PUT", "")] {
        let (code, shown) = send_as_admin(&api, method, &format!("{path}{query}"), written.clone()).await;
        assert_eq!(
            (code, &shown["subsets"]),
            (200, &Value::Null),
            "{method}{query}: {shown}"
        );
        assert!(!routes_to_written_addresses(&one));
    }
    let lock = json!({ "metadata": { "annotations": { "leader": "db-0" } } });
    assert_eq!(send_as_admin(&api, "PATCH", &path, lock).await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_headless_service_uses_service_addresses_from_an_earlier_slice() {
    for (cluster_ip, is_used) in [("", false), ("None", true)] {
        let one = TestMember::new().await;
        let api = endpoint_with_roles(&one).await;
        create(&api, SLICES, slice("staff", "IPv4", "10.96.0.19"), 201).await;
        let mut web = service(Value::Null);
        web["spec"]["clusterIP"] = cluster_ip.into();
        create(&api, SERVICES, web, 201).await;
        assert_eq!(routes_to_written_addresses(&one), is_used);
    }
}

//! Requested ServiceAccount tokens, and their attributes in reviews.

use serde_json::json;
use tests::cluster::string_at;
use tests::webhook::WebhookServer;

use super::{Check, Setup, VALIDATING, config_map};

pub(super) const CHECKS: &[Check] = &[
    ("long-token", long_lifetime_is_shortened_to_a_day),
    ("bound-token", reviews_name_the_pod_and_node_of_a_token),
];

fn long_lifetime_is_shortened_to_a_day(setup: &Setup) {
    setup.ctl_ok(&["create", "serviceaccount", "app"]);
    for seconds in [768 * 3600, 1_u64 << 32] {
        let request = json!({ "spec": { "expirationSeconds": seconds } });
        let reply = setup.api.post(&setup.core("serviceaccounts/app/token"), &request);
        let granted = reply.ok()["spec"]["expirationSeconds"]
            .as_u64()
            .expect("a number");
        assert!((86_000..=86_400).contains(&granted), "{granted}");
        assert!(reply.warnings().concat().contains("after 86400 seconds"));
    }
}

fn reviews_name_the_pod_and_node_of_a_token(setup: &Setup) {
    let pod = setup.run_pod("web");
    setup.ctl_ok(&[
        "create",
        "rolebinding",
        "edit",
        "--clusterrole=cluster-admin",
        "--serviceaccount=bound-token:default",
    ]);
    let request = json!({ "spec": { "boundObjectRef": { "kind": "Pod", "name": "web" } } });
    let issued = setup
        .api
        .post(&setup.core("serviceaccounts/default/token"), &request)
        .ok();
    let client = setup.api.with_token(&string_at(&issued, "/status/token"));
    let server = WebhookServer::on_loopback(|call| call.allow());
    setup.install(
        VALIDATING,
        &[setup.webhook("user", server.url_config("/"), &["configmaps"], json!({}))],
    );

    client
        .post(&setup.core("configmaps"), &config_map("a", json!({})))
        .ok();
    let user = server.take_calls()[0].request()["userInfo"].clone();
    let extra = |name: &str| &user["extra"][format!("authentication.kubernetes.io/{name}")];
    assert_eq!(*extra("node-name"), json!([pod["spec"]["nodeName"]]));
    assert_eq!(*extra("pod-uid"), json!([pod["metadata"]["uid"]]));
    let account = setup.api.get(&setup.core("serviceaccounts/default")).ok();
    assert_eq!(user["uid"], account["metadata"]["uid"]);

    let reviews = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    assert_eq!(client.post(reviews, &json!({})).ok()["status"]["userInfo"], user);
    let other = client
        .impersonate("system:serviceaccount:bound-token:other")
        .post(reviews, &json!({}))
        .ok();
    assert!(other["status"]["userInfo"]["extra"].is_null(), "{other}");
}

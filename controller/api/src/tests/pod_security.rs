//! Pod Security admission on the write paths of a real member.

use testkit::eventually;

use super::rest::{TestUser, send_request};
use super::service::TestMember;
use super::tenant::{
    ADMIN, BASELINE, TENANT, apply, assert_refused, deployment, member_with_namespaces, namespace, pod,
};

const HOST_PID: &str = "hostPID: true";
const VIOLATION: &str = r#"PodSecurity "baseline:latest": host namespaces (hostPID=true)"#;
const POD: &str = "/api/v1/namespaces/shop/pods/p";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforce_rejects_pods_of_every_user_and_warns_about_workloads() {
    let (one, _) = member_with_namespaces(BASELINE).await;
    for user in [TENANT, ADMIN] {
        assert_refused(&one, user, &pod("a", HOST_PID), &format!("violates {VIOLATION}")).await;
    }
    let warnings = apply(&one, TENANT, &deployment("a", HOST_PID)).await.unwrap();
    assert_eq!(warnings, [format!("would violate {VIOLATION}")]);
    assert_eq!(apply(&one, TENANT, &pod("a", "")).await.unwrap(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn label_in_the_same_request_applies() {
    let (one, _) = member_with_namespaces("").await;
    let both = format!("{}\n---\n{}", pod("a", HOST_PID), namespace("shop", BASELINE));
    assert_refused(&one, ADMIN, &both, VIOLATION).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_from_before_the_label_is_reported_and_cannot_get_another_image() {
    let (one, door) = member_with_namespaces("").await;
    for image in ["a", "b"] {
        apply(&one, TENANT, &pod(image, HOST_PID)).await.unwrap();
    }
    assert_eq!(
        apply(&one, ADMIN, &namespace("shop", BASELINE)).await.unwrap(),
        [
            r#"existing pods in namespace "shop" violate the new PodSecurity enforce level "baseline:latest""#,
            "p: host namespaces"
        ]
    );
    assert_refused(&one, TENANT, &pod("c", HOST_PID), VIOLATION).await;
    let relabel = r#"{"metadata":{"labels":{"a":"b"}}}"#;
    assert_eq!(
        send_request(&door, TestUser::Edit.identity(), "PATCH", POD, relabel)
            .await
            .0,
        200
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_level_is_set_on_kube_system_and_yields_to_a_label() {
    let (one, _) = member_with_namespaces("").await;
    let default = "annotations: {pod-security.bulkhead.io/default-level: baseline";
    apply(&one, TENANT, &pod("a", HOST_PID)).await.unwrap();
    let warnings = apply(
        &one,
        ADMIN,
        &namespace("kube-system", "").replace("labels: {", default),
    )
    .await;
    assert_eq!(warnings.unwrap()[1], "p: host namespaces");
    assert_refused(&one, TENANT, &pod("b", HOST_PID), VIOLATION).await;
    let exempt = namespace("shop", "pod-security.kubernetes.io/enforce: privileged");
    apply(&one, ADMIN, &exempt).await.unwrap();
    apply(&one, TENANT, &pod("b", HOST_PID)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_level_annotates_the_audit_log_without_a_warning() {
    let (one, _) = member_with_namespaces("pod-security.kubernetes.io/audit: baseline").await;
    assert_eq!(apply(&one, TENANT, &pod("a", HOST_PID)).await.unwrap(), [""; 0]);
    let entry = eventually("the audit entry of the apply", async || {
        one.audit_entries()
            .into_iter()
            .find(|entry| entry["user"] == "edit")
    })
    .await;
    assert_eq!(
        entry["pod-security.kubernetes.io/audit-violations"][0],
        format!("pod/p would violate {VIOLATION}")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enforce_label_waits_until_all_controllers_enforce_it() {
    let one = TestMember::new().await;
    let manifest = model::read::manifests("test", namespace("shop", BASELINE).as_bytes())
        .unwrap()
        .remove(0);
    let status = one.apply(vec![manifest.object], "").await.unwrap_err();
    assert!(status.message().contains("needs schema level 16"), "{status:?}");
}

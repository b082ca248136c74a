//! Leader election with Leases through the Kubernetes API, as client-go and kube-rs do it.

use http::StatusCode;
use proto::state::v1::Key;
use serde_json::{Value, json};

use super::rest::{TestUser, endpoint_with_roles, send_request};
use super::service::TestMember;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// Builds a Lease as client-go sends it, including fields with zero values.
fn lease(holder: &str, renewed: &str, transitions: i32) -> Value {
    json!({
        "metadata": { "name": "operator", "creationTimestamp": null },
        "spec": {
            "holderIdentity": holder, "leaseDurationSeconds": 15, "acquireTime": "2026-01-31T10:00:00.000000Z",
            "renewTime": renewed, "leaseTransitions": transitions,
        },
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_two_candidates_acquires_a_lease() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let send = async |method: &str, path: &str, body: Value| {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        // Operators typically have the role `edit` in their namespace.
        let (code, answer) = send_request(
            &endpoint,
            TestUser::Edit.identity(),
            method,
            &format!("{LEASES}{path}"),
            &body,
        )
        .await;
        (StatusCode::from_u16(code).expect("a code"), answer)
    };
    assert_eq!(
        send("GET", "/operator", Value::Null).await.0,
        StatusCode::NOT_FOUND
    );
    let first = lease("a", "2026-01-31T10:00:00.123456Z", 0);
    let (code, created) = send("POST", "", first.clone()).await;
    assert_eq!(code, StatusCode::CREATED, "{created}");
    assert_eq!(created["spec"], first["spec"], "zeros and microseconds are kept");
    assert_eq!(send("POST", "", first).await.0, StatusCode::CONFLICT);

    // Two candidates have read the same version, and both try to acquire the Lease.
    let taken = |holder: &str| {
        let mut taken = lease(holder, "2026-01-31T10:00:20.000000Z", 1);
        taken["metadata"] = created["metadata"].clone();
        taken
    };
    let (code, won) = send("PUT", "/operator", taken("b")).await;
    assert_eq!(
        (code, &won["spec"]["holderIdentity"]),
        (StatusCode::OK, &json!("b"))
    );
    let (code, lost) = send("PUT", "/operator", taken("c")).await;
    assert_eq!(
        (code, &lost["reason"]),
        (StatusCode::CONFLICT, &json!("Conflict"))
    );
    let (_, there) = send("GET", "/operator", Value::Null).await;
    assert_eq!(there["spec"]["holderIdentity"], "b");

    // A leader releases the Lease when it exits.
    let mut released = there.clone();
    released["spec"]["holderIdentity"] = "".into();
    released["spec"]["leaseDurationSeconds"] = 1.into();
    let (code, released) = send("PUT", "/operator", released).await;
    assert_eq!(
        (code, &released["spec"]["holderIdentity"]),
        (StatusCode::OK, &json!(""))
    );

    let key = Key {
        kind: "Lease".to_owned(),
        namespace: "default".to_owned(),
        name: "operator".to_owned(),
    };
    assert!(
        one.service.node.local_state().history(&key).is_empty(),
        "renewals would fill the history"
    );

    let mut wrong = lease("a", "2026-01-31T10:00:00.123456Z", 0);
    wrong["spec"]["strategy"] = "OldestEmulationVersion".into();
    let (_, refused) = send("POST", "", wrong).await;
    let message = refused["message"].as_str().expect("a message");
    let expected = "spec.strategy: Invalid value: not supported yet";
    assert!(message.contains(expected), "{message}");
}

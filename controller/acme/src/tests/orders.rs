//! Orders, renewals and faults, across changes of the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use leader::Write;
use model::{Kind, object};
use proto::v1::{AcmeCertificateStatus, AcmeIssuer, Secret};
use serde_json::json;

use super::ca::{Ca, DAY, LIFETIME, Reply, problem};
use super::cluster::{START, TestCluster};
use crate::Cluster;
use crate::plan::seconds;
use crate::reconciler::{JOBS_MAX, JOBS_PER_NAMESPACE_MAX, Purpose, Slots};
use crate::store;

/// Returns a cluster in which `default/web` requests a certificate from a CA.
async fn start() -> (Arc<TestCluster>, Arc<Ca>) {
    let cluster = TestCluster::new();
    let ca = Ca::start(&cluster).await;
    cluster.request("default", "web", "a.test");
    (cluster, ca)
}

fn is_settled(status: &AcmeCertificateStatus) -> bool {
    status.phase == "Ready" && status.renewal_info_time.is_some()
}

fn is_backoff(status: &AcmeCertificateStatus) -> bool {
    status.phase == "Backoff"
}

/// Runs a term until the certificate in `before` is replaced.
async fn renew(cluster: &Arc<TestCluster>, before: &AcmeCertificateStatus) -> AcmeCertificateStatus {
    cluster
        .lead_until(|now| is_settled(now) && now.chain_digest != before.chain_digest)
        .await
}

#[tokio::test]
async fn certificate_is_renewed_after_two_thirds_of_its_lifetime() {
    let (cluster, ca) = start().await;
    let first = cluster.lead_until(is_settled).await;
    assert_eq!(
        (seconds(first.not_after), seconds(first.renewal_time)),
        (START + LIFETIME, START + 60 * DAY)
    );
    assert_eq!(
        (first.order.as_ref(), first.conditions[0].status.as_str()),
        (None, "True")
    );
    let old = cluster.secret("web").unwrap();

    cluster.clock.store(START + 60 * DAY - 1, Ordering::Relaxed);
    cluster
        .lead_until(|now| now.renewal_info_time != first.renewal_info_time)
        .await;
    assert_eq!(ca.count("/new-order"), 1);
    cluster.clock.store(START + 60 * DAY, Ordering::Relaxed);
    renew(&cluster, &first).await;
    assert_ne!(
        cluster.secret("web").unwrap().data["tls.key"],
        old.data["tls.key"]
    );
    assert_eq!((ca.count("/new-order"), ca.count("/new-account")), (2, 1));
}

#[tokio::test]
async fn renewal_follows_the_window_of_the_ca_and_names_the_old_certificate() {
    let (cluster, ca) = start().await;
    ca.books().window = Some(["2030-01-11T00:00:00Z", "2030-01-12T00:00:00.5Z"]);
    let first = cluster.lead_until(is_settled).await;
    assert!(
        (10 * DAY..11 * DAY).contains(&(seconds(first.renewal_time) - START)),
        "{first:?}"
    );
    assert_eq!(seconds(first.renewal_info_time), START + 3600);

    // The CA is about to revoke the certificate.
    ca.books().window = Some(["2029-12-01T00:00:00Z", "2029-12-02T00:00:00Z"]);
    cluster.clock.store(START + 3600, Ordering::Relaxed);
    let second = renew(&cluster, &first).await;
    assert_eq!(
        seconds(second.renewal_time),
        START + 3600 + 600,
        "no loop of orders"
    );
    let replaces = ca.books().orders[1].request["replaces"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(replaces.ends_with(".AIdlQyE"), "{replaces}");
    assert_eq!(ca.count(&format!("/renewal-info/{replaces}")), 3);
}

#[tokio::test]
async fn new_leader_continues_the_order_after_any_request() {
    let (cluster, ca) = start().await;
    cluster.lead_until(is_settled).await;
    let all = ca.books().requests.clone();
    for (index, path) in all.iter().enumerate() {
        let (cluster, ca) = start().await;
        ca.books().stall_at = Some(index + 1);
        cluster.lead(ca.stalled.notified()).await;
        let status = cluster.lead_until(is_settled).await;
        // The URL of an order is lost only with the response that contains it.
        let orders = if path == "/new-order" { 2 } else { 1 };
        let counts = (
            ca.count("/new-order"),
            ca.count("/challenge"),
            ca.count("/finalize"),
        );
        assert_eq!((counts, status.failures), ((orders, 1, 1), 0), "after {path}");
    }
}

#[tokio::test]
async fn ca_validates_only_after_all_nodes_have_the_challenge() {
    let (cluster, ca) = start().await;
    cluster.are_nodes_prompt.store(false, Ordering::Relaxed);
    let nodes = async {
        // The job subscribes when it starts to wait.
        testkit::eventually_true("the job to wait for the nodes", || {
            assert_eq!(ca.count("/challenge"), 0);
            cluster.settled.receiver_count() > 0
        })
        .await;
        assert_eq!(
            cluster.status("web").order.unwrap().challenges[0].r#type,
            "HTTP-01"
        );
        cluster.settled.send_replace(cluster.state().revision());
        cluster.wait_until(|| is_settled(&cluster.status("web"))).await;
    };
    cluster.lead(nodes).await;
    assert_eq!(ca.count("/new-order"), 1);
}

#[tokio::test]
async fn rate_limit_outlasts_a_new_leader_and_a_change_of_the_hosts() {
    for (retry_after, wait) in [
        (Some("7200"), 7200),
        (Some("Wed, 02 Jan 2030 00:00:00 GMT"), DAY),
        (None, 3600),
    ] {
        let (cluster, ca) = start().await;
        ca.books().fault = Some(("/new-order", problem(429, "rateLimited", retry_after)));
        let limited = cluster.lead_until(is_backoff).await;
        assert!(
            (wait..=wait * 11 / 10).contains(&(seconds(limited.retry_time) - START)),
            "{limited:?}"
        );
        assert!(
            limited
                .message
                .ends_with(r"status 429: first\nsecond (rateLimited)"),
            "{}",
            limited.message
        );

        ca.books().fault = None;
        cluster.request("default", "web", "b.test");
        let changed = cluster.lead_until(|now| now.inputs != limited.inputs).await;
        assert_eq!(
            (changed.phase.as_str(), changed.retry_time),
            ("Backoff", limited.retry_time)
        );
        cluster
            .clock
            .store(seconds(limited.retry_time), Ordering::Relaxed);
        assert_eq!(cluster.lead_until(is_settled).await.failures, 0);
        assert_eq!(ca.count("/new-order"), 2);
    }
}

#[tokio::test]
async fn failed_renewal_keeps_the_certificate_and_only_a_rejection_abandons_the_order() {
    let ok = |body: String| -> Reply { (200, None, body) };
    let authorization = |host: &str, token: &str| {
        let challenge = json!({ "type": "http-01", "url": "", "status": "pending", "token": token });
        ok(
            json!({ "identifier": { "value": host }, "status": "pending", "challenges": [challenge] })
                .to_string(),
        )
    };
    let plain_http = json!({ "status": "valid", "certificate": "http://127.0.0.1/" });
    let stranger = rcgen::generate_simple_self_signed(["a.test".to_owned()])
        .unwrap()
        .cert
        .pem();
    for (path, reply, message, orders) in [
        (
            "/order",
            (503, None, "<html>".to_owned()),
            "status 503: no details",
            1,
        ),
        ("/order", ok("x".repeat(1 << 20)), "it exceeds 131072 bytes", 1),
        ("/order", ok("<html>".to_owned()), "cannot parse the order", 1),
        ("/order", ok(plain_http.to_string()), "is not an HTTPS URL", 1),
        ("/finalize", problem(400, "badNonce", None), "(badNonce)", 1),
        ("/finalize", problem(403, "caa", None), "(caa)", 2),
        (
            "/authorization",
            authorization("b.test", "token"),
            "b.test, which was not ordered",
            2,
        ),
        (
            "/authorization",
            authorization("a.test", "../x"),
            "token for a.test is not valid",
            2,
        ),
        ("/certificate", ok(stranger), "does not match the key", 2),
    ] {
        let (cluster, ca) = start().await;
        let first = cluster.lead_until(is_settled).await;
        let secret = cluster.secret("web");
        cluster.clock.store(START + 61 * DAY, Ordering::Relaxed);
        ca.books().fault = Some((path, reply));
        let failed = cluster.lead_until(is_backoff).await;
        assert!(failed.message.contains(message), "{}", failed.message);
        assert_eq!(
            (cluster.secret("web"), failed.conditions[0].status.as_str()),
            (secret, "True")
        );

        ca.books().fault = None;
        cluster.clock.store(seconds(failed.retry_time), Ordering::Relaxed);
        renew(&cluster, &first).await;
        assert_eq!(ca.count("/new-order"), 1 + orders, "{message}");
    }
}

#[tokio::test]
async fn account_that_the_ca_has_lost_is_registered_again() {
    let (cluster, ca) = start().await;
    ca.books().fault = Some(("/new-order", problem(400, "accountDoesNotExist", None)));
    let status = cluster
        .lead_until(|now| now.message.contains("accountDoesNotExist"))
        .await;
    assert_eq!(status.phase, "Pending");
    ca.books().fault = None;
    cluster.clock.store(START + 60, Ordering::Relaxed);
    cluster.lead_until(is_settled).await;
    assert_eq!(ca.count("/new-account"), 2);
}

#[tokio::test]
async fn secret_of_a_user_is_replaced_only_once_for_each_permission() {
    let (cluster, ca) = start().await;
    let edit = |change: &dyn Fn(&mut Secret)| {
        let mut secret = cluster.secret("web").unwrap();
        change(&mut secret);
        cluster.put(object::from(secret));
    };
    let annotate = |key: &str, value: &str| {
        edit(&|secret| {
            drop(
                secret
                    .metadata
                    .as_mut()
                    .unwrap()
                    .annotations
                    .insert(key.into(), value.into()),
            )
        });
    };
    let is_refused = |now: &AcmeCertificateStatus| now.phase == "Refused";
    let first = cluster.lead_until(is_settled).await;
    edit(&|secret| secret.data.get_mut("tls.crt").unwrap().push(b'\n'));
    let refused = cluster.lead_until(is_refused).await;
    assert!(
        refused.message.contains("the cluster has not ordered"),
        "{}",
        refused.message
    );

    annotate("acme.bulkhead.io/replace", "1");
    let second = renew(&cluster, &first).await;
    annotate("cert-manager.io/certificate-name", "web");
    assert!(
        cluster
            .lead_until(is_refused)
            .await
            .message
            .contains("belongs to cert-manager")
    );
    annotate("acme.bulkhead.io/replace", "2");
    let third = renew(&cluster, &second).await;
    annotate("acme.bulkhead.io/replace", "3");
    renew(&cluster, &third).await;
    assert_eq!(ca.count("/new-order"), 4);
}

#[tokio::test]
async fn issuer_with_a_bundle_larger_than_a_status_is_registered() {
    let (cluster, _ca) = start().await;
    let mut issuer = store::find::<AcmeIssuer>(&cluster.state(), "", "ca")
        .unwrap()
        .clone();
    issuer
        .spec
        .as_mut()
        .unwrap()
        .ca_bundle
        .resize(2 * state::STATUS_BYTES_MAX, b'\n');
    cluster.put(object::from(issuer));
    assert_eq!(cluster.lead_until(is_settled).await.failures, 0);
}

#[tokio::test]
async fn each_failed_validation_moves_on_to_the_next_challenge_type() {
    let (cluster, ca) = start().await;
    let failed =
        json!({ "type": "http-01", "url": "", "status": "invalid", "error": { "detail": "no route" } });
    let invalid = json!({ "identifier": { "value": "a.test" }, "status": "invalid", "challenges": [failed] });
    ca.books().fault = Some(("/authorization", (200, None, invalid.to_string())));
    let first = cluster.lead_until(is_backoff).await;
    assert_eq!(
        first.last_error,
        "the CA cannot validate a.test with HTTP-01: no route"
    );

    ca.books().fault = None;
    cluster.clock.store(seconds(first.retry_time), Ordering::Relaxed);
    cluster.are_nodes_prompt.store(false, Ordering::Relaxed);
    let is_published =
        |now: &AcmeCertificateStatus| now.order.iter().any(|order| !order.challenges.is_empty());
    let second = cluster.lead_until(is_published).await;
    assert_eq!(second.order.unwrap().challenges[0].r#type, "TLS-ALPN-01");
}

#[tokio::test]
async fn recreated_ingress_reuses_its_secret() {
    let (cluster, ca) = start().await;
    cluster.lead_until(is_settled).await;
    let ingress = cluster
        .state()
        .get(&object::make_key(Kind::Ingress, "default", "web"));
    cluster.write(Write::delete(ingress.unwrap()));
    cluster.lead_until(|now| now.phase.is_empty()).await;
    assert_eq!(cluster.state().count(Kind::AcmeCertificate), 0);
    cluster.request("default", "web", "a.test");
    cluster.lead_until(is_settled).await;
    assert_eq!(ca.count("/new-order"), 1);
}

#[tokio::test]
async fn more_certificates_than_slots_are_all_ordered() {
    let (cluster, ca) = start().await;
    let names = Vec::from_iter((0..2 * JOBS_MAX).map(|number| format!("site{number}")));
    for name in &names {
        cluster.request("default", name, &format!("{name}.test"));
    }
    cluster
        .lead(cluster.wait_until(|| names.iter().all(|name| is_settled(&cluster.status(name)))))
        .await;
    assert!(ca.count("/new-order") <= names.len() + 1);
}

#[tokio::test]
async fn jobs_are_limited_in_total_by_namespace_and_by_host() {
    let key = |namespace: &str, name: usize| {
        state::key::ObjectKey::new(Kind::AcmeCertificate, namespace, &name.to_string())
    };
    let mut slots = Slots::default();
    let mut start = |namespace: &str, name: usize, host: String| {
        let purpose = Purpose::Registration(String::new());
        slots.start(
            &key(namespace, name),
            purpose,
            &[host],
            std::future::pending().boxed(),
        );
    };
    (0..=JOBS_PER_NAMESPACE_MAX).for_each(|name| start("b", name, format!("b{name}")));
    start("a", 0, "b1".to_owned());
    (0..JOBS_MAX - JOBS_PER_NAMESPACE_MAX).for_each(|name| start("c", name, format!("c{name}")));
    start("d", 0, "d0".to_owned());
    assert_eq!(slots.take_waiting(), None);
    for (ended, admitted) in [
        (key("c", 0), key("d", 0)),
        (key("b", 0), key("b", JOBS_PER_NAMESPACE_MAX)),
        (key("b", 1), key("a", 0)),
    ] {
        slots.cancel_unless(&ended, None);
        assert_eq!(slots.take_waiting(), Some(admitted));
    }
}

#[tokio::test]
async fn failed_challenge_of_a_pending_order_is_reported_and_ordered_again() {
    for status in ["invalid", "pending"] {
        let (cluster, ca) = start().await;
        ca.books().failed_challenge = Some(status);
        let failed = cluster.lead_until(is_backoff).await;
        assert_eq!(
            failed.last_error,
            "the CA cannot validate a.test with HTTP-01: no route"
        );
        cluster.clock.store(seconds(failed.retry_time), Ordering::Relaxed);
        cluster.lead_until(is_settled).await;
        assert_eq!(ca.count("/new-order"), 2);
    }
}

#[tokio::test]
async fn status_has_the_whole_message_of_the_ca_up_to_a_limit() {
    for (repeats, end) in [(200, "; a.test: forbidden (caa)"), (10_000, " [truncated]")] {
        let (cluster, ca) = start().await;
        let host = json!({ "identifier": { "value": "a.test" }, "detail": "forbidden", "type": "caa" });
        let document = json!({ "detail": "too long ".repeat(repeats), "subproblems": [host] });
        ca.books().fault = Some(("/new-order", (403, None, document.to_string())));
        let message = cluster.lead_until(is_backoff).await.message;
        assert!(
            message.contains(&"too long ".repeat(200)) && message.ends_with(end),
            "{message}"
        );
    }
}

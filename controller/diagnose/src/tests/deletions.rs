//! Tests of the diagnoses for denied and waiting deletions.

use super::*;

const WEBHOOK: &str = "Error deleting Pod default/kept: failed calling webhook \"guard\": timeout";
const POLICY: &str =
    "Error deleting Pod default/kept: ValidatingAdmissionPolicy 'keep' with binding 'b' denied request";

/// Returns the denials that are reported for `owner` if `source` has one FailedDelete event.
fn denials(cluster: &Cluster, owner: &Object, source: &Object, message: &str, age_ms: i64) -> Vec<String> {
    let event = Event {
        reason: "FailedDelete".to_owned(),
        message: message.to_owned(),
        last_timestamp: Some(timestamp(NOW_MS - age_ms)),
        ..Default::default()
    };
    let diagnoser = Diagnoser {
        state: &cluster.0,
        events: &|uid: &str| Vec::from_iter((object::meta(source).uid == uid).then(|| event.clone())),
        now_ms: NOW_MS,
    };
    let reasons = diagnoser.reasons(owner).into_iter();
    reasons
        .filter(|it| it.reason == "FailedDelete")
        .map(|it| it.message)
        .collect()
}

#[test]
fn deployment_reports_a_current_denial_of_its_replica_set() {
    let manifest = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: default}, \
                    spec: {selector: {matchLabels: {a: b}}, \
                    template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}}";
    let mut cluster = Cluster::new();
    cluster.put(
        model::read::manifests("a.yaml", manifest.as_bytes())
            .unwrap()
            .remove(0)
            .object,
    );
    cluster.settle();
    let web = cluster.get(Kind::Deployment, "web");
    let set = cluster.0.owned_by(&object::meta(&web).uid).next().unwrap();
    assert!(
        denials(&cluster, &web, &set, WEBHOOK, 0).is_empty(),
        "the pod does not exist"
    );
    cluster.put(pod("kept", "1Mi"));
    assert_eq!(denials(&cluster, &web, &set, WEBHOOK, 0), [WEBHOOK]);
    assert!(denials(&cluster, &web, &set, WEBHOOK, 600_000).is_empty());
}

#[test]
fn namespace_names_the_webhook_or_policy_but_not_the_object() {
    let mut cluster = Cluster::new();
    cluster.put(pod("kept", "1Mi"));
    let namespace = object::from(Namespace {
        metadata: Some(ObjectMeta::default()),
        ..Default::default()
    });
    for (message, denier) in [
        (WEBHOOK, "webhook \"guard\""),
        (POLICY, "ValidatingAdmissionPolicy 'keep'"),
    ] {
        assert_eq!(
            denials(&cluster, &namespace, &namespace, message, 0),
            [format!("{denier} blocks the deletion of an object")]
        );
    }
}

#[test]
fn terminating_crd_does_not_wait_for_zero_objects() {
    let cluster = Cluster::new();
    let crd = object::from(proto::v1::CustomResourceDefinition {
        metadata: Some(ObjectMeta {
            name: "ws.x.test".to_owned(),
            deletion_timestamp: Some(timestamp(NOW_MS)),
            ..Default::default()
        }),
        ..Default::default()
    });
    let diagnoser = Diagnoser {
        state: &cluster.0,
        events: &|_: &str| Vec::new(),
        now_ms: NOW_MS,
    };
    let causes = workload::waiting_for_dependents("crd", &crd, &diagnoser);
    assert_eq!(causes[0].message, "deletion was requested 0s ago");
}

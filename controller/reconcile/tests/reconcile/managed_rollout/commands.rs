//! Returns to earlier revisions, aborts, and canaries in a full cluster.

use proto::v1::int_or_string::Value;
use proto::v1::{ContainerPort, IntOrString};

use super::*;

#[test]
fn only_a_revision_that_was_stable_returns_without_a_canary() {
    for kind in KINDS {
        let mut workload = Workload::running(kind, MANUAL_CANARY);
        for image in ["app:superseded", NEXT] {
            workload.apply(image);
            workload.run_for(10);
        }
        workload.request(Action::Promote);
        workload.run_for(140);
        assert_eq!(workload.status().stable_revision, workload.status().revision);
        workload.apply(GOOD);
        workload.assert_complete(GOOD);
        workload.apply("app:superseded");
        workload.run_for(10);
        assert_eq!(workload.status().phase, "Canary", "{kind}");
    }
}

#[test]
fn revision_from_before_the_annotation_returns_without_a_canary() {
    let mut workload = Workload::running(Kind::Deployment, &[]);
    for annotations in [&[], MANUAL_CANARY] {
        workload.annotations = annotations;
        workload.apply(NEXT);
        workload.run_for(130);
    }
    workload.apply(GOOD);
    workload.assert_complete(GOOD);
}

#[test]
fn only_the_newest_trusted_revisions_are_kept() {
    let mut status = RolloutStatus::default();
    (0..20).for_each(|number| rollout::trust_revision(&mut status, &number.to_string()));
    assert_eq!(
        (
            status.trusted_revisions.len(),
            status.trusted_revisions[0].as_str()
        ),
        (16, "4")
    );
}

#[test]
fn abort_removes_the_canary_of_a_paused_deployment() {
    // The second template has no ReplicaSet during the pause.
    for image in [NEXT, "app:3"] {
        let mut workload = Workload::running(Kind::Deployment, MANUAL_CANARY);
        workload.apply(NEXT);
        workload.run_for(10);
        workload.adjust = |it| it.spec.as_mut().unwrap().paused = true;
        workload.apply(image);
        workload.run_for(5);
        assert_eq!(workload.count(NEXT), 1);
        workload.request(Action::Abort);
        assert!(Action::Promote.obstacle(&workload.status()).is_some());
        assert_eq!(workload.run_until(Phase::RolledBack), 3);
        workload.cluster.converge(|_| {});
        assert_eq!((workload.count(GOOD), workload.cluster.pods().len()), (3, 3));
    }
}

#[test]
fn aborted_revision_does_not_become_stable_if_a_new_template_follows_at_once() {
    let mut workload = Workload::running(Kind::Deployment, AUTO);
    workload.apply(NEXT);
    workload.run_until(Phase::Verifying);
    workload.request(Action::Abort);
    workload.apply(CRASHING);
    workload.assert_rolled_back("CrashLoop");
}

#[test]
fn return_to_the_stable_revision_cannot_be_aborted() {
    let mut workload = Workload::running(Kind::StatefulSet, MANUAL_CANARY);
    workload.apply(NEXT);
    workload.run_for(10);
    workload.apply(GOOD);
    workload.run_until(Phase::Progressing);
    assert!(Action::Abort.obstacle(&workload.status()).is_some());
}

fn allow_one_unavailable_pod(deployment: &mut Deployment) {
    let strategy = deployment.spec.as_mut().unwrap().strategy.get_or_insert_default();
    strategy.rolling_update.get_or_insert_default().max_unavailable = Some(IntOrString {
        value: Some(Value::Number(1)),
    });
}

fn allow_one_pod_per_node(deployment: &mut Deployment) {
    allow_one_unavailable_pod(deployment);
    let template = deployment.spec.as_mut().unwrap().template.as_mut().unwrap();
    template.spec.as_mut().unwrap().containers[0].ports = vec![ContainerPort {
        container_port: 8080,
        host_port: 8080,
        ..ContainerPort::default()
    }];
}

#[test]
fn canary_without_capacity_replaces_a_stable_pod() {
    for has_quota in [false, true] {
        let mut workload = Workload::new(Kind::Deployment, MANUAL_CANARY);
        workload.adjust = allow_one_pod_per_node;
        if has_quota {
            workload.adjust = allow_one_unavailable_pod;
            let quota = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: q, namespace: default}, spec: {hard: {pods: 3}}}";
            workload.cluster.put(testkit_state::parse(quota));
        }
        workload.apply(GOOD);
        workload.run_for(20);
        workload.apply(NEXT);
        workload
            .cluster
            .converge(|it| assert!(it.active_and_ready().1 >= 2));
        assert_eq!(
            (workload.count(NEXT), workload.cluster.active_and_ready()),
            (1, (3, 3))
        );
        workload.request(Action::Abort);
        workload.assert_rolled_back("ann aborted");
        workload.request(Action::Retry);
        workload.run_for(2 * i64::from(DEADLINE_SECONDS));
        workload.request(Action::Promote);
        workload.assert_complete(NEXT);
    }
}

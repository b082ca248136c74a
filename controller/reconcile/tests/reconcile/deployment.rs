//! Deployments in a simulated cluster.

use std::collections::BTreeSet;

use model::object::{from, meta, meta_mut};
use proptest::prelude::*;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Scale};
use proto::v1::int_or_string::Value;
use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, Deployment, DeploymentStrategy, IntOrString, Object, Pod, PodStatus, ReplicaSet,
    RollingUpdateDeployment,
};

use crate::simulation::Cluster;
use crate::support::*;

fn rolling(name: &str, replicas: i32, image: &str, surge: i32, unavailable: i32) -> Deployment {
    let number = |number| {
        Some(IntOrString {
            value: Some(Value::Number(number)),
        })
    };
    let mut deployment = deployment(name, replicas, image);
    deployment.spec.as_mut().unwrap().strategy = Some(DeploymentStrategy {
        r#type: "RollingUpdate".to_owned(),
        rolling_update: Some(RollingUpdateDeployment {
            max_surge: number(surge),
            max_unavailable: number(unavailable),
        }),
    });
    deployment
}

fn get_deployment(cluster: &Cluster, name: &str) -> Deployment {
    match get(&cluster.state, "Deployment", name).object {
        Some(Any::Deployment(deployment)) => *deployment,
        other => panic!("{other:?}"),
    }
}

fn progressing(cluster: &Cluster, name: &str) -> Condition {
    let status = get_deployment(cluster, name).status.unwrap();
    status
        .conditions
        .into_iter()
        .find(|condition| condition.r#type == "Progressing")
        .unwrap()
}

fn revisions(cluster: &Cluster) -> Vec<ReplicaSet> {
    let sets = cluster.state.list(model::Kind::ReplicaSet, None, None);
    sets.filter_map(|set| match set.object {
        Some(Any::ReplicaSet(set)) => Some(*set),
        _ => None,
    })
    .collect()
}

fn scale(cluster: &mut Cluster, name: &str, replicas: i32) {
    let scale = Scale {
        key: Some(key("Deployment", name)),
        replicas,
        ..Default::default()
    };
    let command = transaction(cluster.now, vec![Op::Scale(scale)]);
    assert!(cluster.apply(&command));
}

#[test]
fn deployment_spreads_its_pods_and_reports_status() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    cluster.put(from(deployment("web", 6, "web:1")));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (6, 6));
    assert!(
        cluster.pods_per_node().values().all(|count| *count == 2),
        "{:?}",
        cluster.pods_per_node()
    );
    let status = get_deployment(&cluster, "web").status.unwrap();
    let counts = (
        status.replicas,
        status.updated_replicas,
        status.ready_replicas,
        status.available_replicas,
    );
    assert_eq!(
        (counts, status.unavailable_replicas, status.observed_generation),
        ((6, 6, 6, 6), 0, 1)
    );
    let reasons: Vec<&str> = status
        .conditions
        .iter()
        .map(|condition| condition.reason.as_str())
        .collect();
    assert_eq!(reasons, ["MinimumReplicasAvailable", "NewReplicaSetAvailable"]);
    let marked = meta(&get(&cluster.state, "Deployment", "web"))
        .annotations
        .clone();
    assert_eq!(marked["deployment.kubernetes.io/revision"], "1");
    let revision = cluster.state.revision();
    for _ in 0..10 {
        cluster.step();
    }
    assert_eq!(
        cluster.state.revision(),
        revision,
        "a cluster at rest writes nothing"
    );
}

#[test]
fn applying_the_same_manifest_again_changes_nothing() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 2, "web:1")));
    cluster.converge(|_| {});
    let revision = cluster.state.revision();
    cluster.put(from(deployment("web", 2, "web:1")));
    cluster.converge(|_| {});
    assert_eq!(cluster.state.revision(), revision);
}

#[test]
fn status_counts_terminating_pods_until_they_are_removed() {
    let terminating = |cluster: &Cluster| {
        let (deployment, set) = (get_deployment(cluster, "web"), revisions(cluster).remove(0));
        [
            deployment.status.unwrap().terminating_replicas,
            set.status.unwrap().terminating_replicas,
        ]
    };
    let mut cluster = Cluster::new(&["n1"]);
    raise_level(&mut cluster.state, proto::SCHEMA_LEVEL);
    cluster.change_leader();
    cluster.put(from(deployment("web", 3, "web:1")));
    cluster.converge(|_| {});
    cluster.stop_heartbeats("n1");
    scale(&mut cluster, "web", 1);
    for _ in 0..4 {
        cluster.step();
    }
    assert_eq!(terminating(&cluster), [2, 2]);
    cluster.resume_heartbeats("n1");
    cluster.converge(|_| {});
    assert_eq!(terminating(&cluster), [0, 0]);
}

#[test]
fn scaling_converges_to_the_replica_count() {
    let mut cluster = Cluster::new(&["n1", "n2"]);
    cluster.put(from(deployment("web", 3, "web:1")));
    for replicas in [3, 7, 2, 0, 1] {
        scale(&mut cluster, "web", replicas);
        cluster.converge(|_| {});
        let count = usize::try_from(replicas).unwrap();
        assert_eq!(cluster.active_and_ready(), (count, count));
    }
    assert_eq!(revisions(&cluster).len(), 1);
}

#[test]
fn deleting_a_deployment_deletes_its_dependents() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 3, "web:1")));
    cluster.converge(|_| {});
    for propagation in ["Foreground", "Background"] {
        let delete = DeleteOp {
            key: Some(key("Deployment", "web")),
            propagation: propagation.to_owned(),
            ..Default::default()
        };
        let command = transaction(cluster.now, vec![Op::Delete(delete)]);
        assert!(cluster.apply(&command));
        cluster.converge(|_| {});
        assert_eq!((cluster.pods().len(), revisions(&cluster).len()), (0, 0));
        assert!(cluster.state.get(&key("Deployment", "web")).is_none());
        cluster.put(from(deployment("web", 3, "web:1")));
        cluster.converge(|_| {});
        assert_eq!(cluster.active_and_ready(), (3, 3));
    }
}

#[test]
fn orphaned_replica_sets_are_readopted() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 2, "web:1")));
    cluster.converge(|_| {});
    let uids = |cluster: &Cluster| -> Vec<String> {
        cluster
            .pods()
            .iter()
            .map(|pod| pod.metadata.as_ref().unwrap().uid.clone())
            .collect()
    };
    let before = uids(&cluster);
    let delete = DeleteOp {
        key: Some(key("Deployment", "web")),
        propagation: "Orphan".to_owned(),
        ..Default::default()
    };
    let command = transaction(cluster.now, vec![Op::Delete(delete)]);
    assert!(cluster.apply(&command));
    cluster.converge(|_| {});
    assert_eq!(uids(&cluster), before);
    let mut again = deployment("web", 2, "web:1");
    again.metadata.as_mut().unwrap().uid = "second".to_owned();
    cluster.put(from(again));
    cluster.converge(|cluster| assert_eq!((cluster.pods().len(), revisions(cluster).len()), (2, 1)));
    assert_eq!(uids(&cluster), before);
    assert_eq!(
        revisions(&cluster)[0].metadata.as_ref().unwrap().owner_references[0].uid,
        "second"
    );
}

#[test]
fn rollback_reuses_the_replica_set_as_newest_revision() {
    let mut cluster = Cluster::new(&["n1"]);
    for image in ["web:1", "web:2", "web:1"] {
        cluster.put(from(deployment("web", 2, image)));
        cluster.converge(|_| {});
        assert_eq!(cluster.images().into_iter().collect::<Vec<_>>(), [image]);
    }
    let marked = meta(&get(&cluster.state, "Deployment", "web"))
        .annotations
        .clone();
    assert_eq!(marked["deployment.kubernetes.io/revision"], "3");
    assert_eq!(revisions(&cluster).len(), 2, "it is the same ReplicaSet");
}

#[test]
fn old_revisions_are_pruned_to_the_history_limit() {
    for strategy in ["RollingUpdate", "Recreate"] {
        let mut cluster = Cluster::new(&["n1"]);
        for number in 0..6 {
            let mut deployment = deployment("web", 1, &format!("web:{number}"));
            let spec = deployment.spec.as_mut().unwrap();
            spec.revision_history_limit = Some(2);
            spec.strategy.get_or_insert_default().r#type = strategy.to_owned();
            cluster.put(from(deployment));
            cluster.converge(|_| {});
        }
        assert_eq!(revisions(&cluster).len(), 3, "{strategy}");
    }
}

#[test]
fn stuck_rollout_exceeds_its_deadline_and_keeps_old_pods() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(rolling("web", 4, "web:1", 1, 1)));
    cluster.converge(|_| {});
    cluster.broken_images.insert("web:2".to_owned());
    let mut next = rolling("web", 4, "web:2", 1, 1);
    next.spec.as_mut().unwrap().progress_deadline_seconds = Some(60);
    cluster.put(from(next));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready().1, 3);
    cluster.now += 61_000;
    cluster.converge(|_| {});
    assert_eq!(progressing(&cluster, "web").reason, "ProgressDeadlineExceeded");
    assert_eq!(cluster.active_and_ready().1, 3);
    cluster.put(from(rolling("web", 4, "web:1", 1, 1)));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (4, 4));
    assert_eq!(progressing(&cluster, "web").reason, "NewReplicaSetAvailable");
}

#[test]
fn recreate_never_runs_two_revisions_at_once() {
    let mut cluster = Cluster::new(&["n1", "n2"]);
    let recreate = |image: &str| {
        let mut deployment = deployment("web", 3, image);
        deployment.spec.as_mut().unwrap().strategy = Some(DeploymentStrategy {
            r#type: "Recreate".to_owned(),
            rolling_update: None,
        });
        from(deployment)
    };
    cluster.put(recreate("web:1"));
    cluster.converge(|_| {});
    cluster.put(recreate("web:2"));
    cluster.converge(|cluster| assert!(cluster.images().len() <= 1));
    assert_eq!(cluster.active_and_ready(), (3, 3));
    assert!(cluster.images().contains("web:2"));
}

#[test]
fn scale_down_keeps_pods_with_high_deletion_cost() {
    let mut cluster = Cluster::new(&["n1", "n2"]);
    cluster.put(from(deployment("web", 6, "web:1")));
    cluster.converge(|_| {});
    let pods: Vec<Object> = cluster.state.list(model::Kind::Pod, None, None).collect();
    let costly: BTreeSet<String> = pods.iter().take(2).map(|pod| meta(pod).name.clone()).collect();
    for mut pod in pods.into_iter().take(2) {
        let cost = (
            model::annotations::wellknown::DELETION_COST.to_owned(),
            "100".to_owned(),
        );
        meta_mut(&mut pod).annotations.extend([cost]);
        cluster.put(pod);
    }
    scale(&mut cluster, "web", 2);
    cluster.converge(|_| {});
    let left = cluster.state.list(model::Kind::Pod, None, None);
    assert_eq!(
        left.map(|pod| meta(&pod).name.clone()).collect::<BTreeSet<_>>(),
        costly
    );
}

#[test]
fn a_paused_deployment_is_scaled_but_not_rolled_out() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 3, "web:1")));
    cluster.converge(|_| {});
    let paused = |paused| {
        let mut deployment = deployment("web", 5, "web:2");
        deployment.spec.as_mut().unwrap().paused = paused;
        from(deployment)
    };
    cluster.put(paused(true));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (5, 5));
    assert!(!cluster.images().contains("web:2"));
    assert_eq!(progressing(&cluster, "web").reason, "DeploymentPaused");
    cluster.put(paused(false));
    cluster.converge(|_| {});
    assert_eq!(cluster.images().into_iter().collect::<Vec<_>>(), ["web:2"]);
    assert_eq!(progressing(&cluster, "web").reason, "NewReplicaSetAvailable");
}

#[test]
fn pausing_or_scaling_mid_rollout_keeps_healthy_pods() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 4, "web:1")));
    cluster.converge(|_| {});
    cluster.broken_images.insert("web:2".to_owned());
    let mut next = deployment("web", 4, "web:2");
    cluster.put(from(next.clone()));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (5, 3));
    next.spec.as_mut().unwrap().paused = true;
    cluster.put(from(next));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (5, 3));
    // Scaling up is proportional; scaling down removes the broken pods first.
    for (replicas, counts) in [(8, (10, 6)), (6, (8, 6))] {
        scale(&mut cluster, "web", replicas);
        cluster.converge(|_| {});
        assert_eq!(cluster.active_and_ready(), counts);
    }
}

#[test]
fn scaling_up_mid_rollout_is_proportional() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 4, "web:1")));
    cluster.converge(|_| {});
    cluster.broken_images.insert("web:2".to_owned());
    cluster.put(from(deployment("web", 4, "web:2")));
    cluster.converge(|_| {});
    scale(&mut cluster, "web", 8);
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (10, 6));
}

#[test]
fn relabelled_pod_is_released_and_replaced() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 2, "web:1")));
    cluster.converge(|_| {});
    let mut pod = from(cluster.pods().remove(0));
    meta_mut(&mut pod).labels.clear();
    cluster.put(pod);
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (3, 3));
}

#[test]
fn availability_waits_for_min_ready_seconds() {
    let mut cluster = Cluster::new(&["n1"]);
    let mut deployment = rolling("web", 2, "web:1", 1, 0);
    deployment.spec.as_mut().unwrap().min_ready_seconds = 10;
    cluster.put(from(deployment));
    let start = cluster.now;
    while get_deployment(&cluster, "web")
        .status
        .unwrap_or_default()
        .available_replicas
        < 2
    {
        cluster.step();
        assert!(cluster.now < start + 60_000);
    }
    assert!(cluster.now >= start + 11_000);
}

#[test]
fn failed_pods_are_replaced_with_backoff_and_pruned() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 1, "web:1")));
    let mut seen = BTreeSet::new();
    for _ in 0..240 {
        cluster.step();
        let bound: Vec<Pod> = cluster.state.pods_on("n1").collect();
        assert!(bound.len() <= 7, "{} pods are kept", bound.len());
        for pod in bound {
            let failed = PodStatus {
                phase: "Failed".to_owned(),
                ..Default::default()
            };
            let uid = pod.metadata.unwrap().uid;
            let command = report_by_uid(cluster.now, &uid, "n1", Some(failed), false);
            cluster.apply(&command);
            seen.insert(uid);
        }
    }
    assert!(
        (4..=20).contains(&seen.len()),
        "{} pods in two minutes",
        seen.len()
    );
}

#[test]
fn many_pods_are_created_in_batches() {
    let mut cluster = Cluster::new(&[]);
    cluster.put(from(deployment("web", 1200, "web:1")));
    cluster.step();
    cluster.step();
    assert_eq!(cluster.pods().len(), 1200);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rollout_respects_max_surge_and_max_unavailable(
        replicas in 1_i32..9,
        surge in 0_i32..4,
        unavailable in 0_i32..4,
        start_ms in prop::sample::select(vec![0_i64, 500, 2500]),
        rounds in 1_usize..4,
    ) {
        let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
        cluster.start_ms = start_ms;
        cluster.put(from(rolling("web", replicas, "web:0", surge, unavailable)));
        cluster.converge(|_| {});
        let most = usize::try_from(replicas + surge).unwrap();
        let missing = if surge == 0 && unavailable == 0 { 1 } else { unavailable };
        let least = usize::try_from((replicas - missing).max(0)).unwrap();
        let within = |cluster: &Cluster| {
            let (active, ready) = cluster.active_and_ready();
            assert!(active <= most, "{active} pods, at most {most} are allowed");
            assert!(ready >= least, "{ready} pods are ready, at least {least} have to be");
        };
        for round in 1..=rounds {
            cluster.put(from(rolling("web", replicas, &format!("web:{round}"), surge, unavailable)));
            // The next template arrives during the rollout.
            for _ in 0..3 {
                cluster.step();
                within(&cluster);
            }
        }
        cluster.converge(within);
        let wanted = usize::try_from(replicas).unwrap();
        prop_assert_eq!(cluster.active_and_ready(), (wanted, wanted));
        prop_assert_eq!(cluster.images().into_iter().collect::<Vec<_>>(), vec![format!("web:{rounds}")]);
    }
}

#[test]
fn simulated_state_survives_a_snapshot() {
    let mut cluster = Cluster::new(&["n1"]);
    cluster.put(from(deployment("web", 3, "web:1")));
    cluster.converge(|_| {});
    let copy = state::State::decode(cluster.state.encode()).unwrap();
    state::invariant::check(&copy).unwrap();
    assert_eq!(snapshot_bytes(&copy), snapshot_bytes(&cluster.state));
    let objects = |state: &state::State| -> Vec<Object> {
        model::Kind::ALL
            .into_iter()
            .flat_map(|kind| state.list(kind, None, None).collect::<Vec<_>>())
            .collect()
    };
    assert_eq!(objects(&copy), objects(&cluster.state));
}

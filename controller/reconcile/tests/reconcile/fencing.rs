//! At-most-once pods: when a replacement may start.

use std::collections::BTreeSet;

use model::annotations::at_most_once::{ANNOTATION, ENABLED};
use model::object::from;
use proptest::prelude::*;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{ClusterSettings, CreatePods, DeleteOp, NewPod, Scale};
use proto::v1::int_or_string::Value;
use proto::v1::{Deployment, DeploymentStrategy, IntOrString, ObjectMeta, Pod, RollingUpdateDeployment};
use state::State;

use crate::simulation::{Cluster, LEASE_MS};
use crate::support::*;

/// The pods' grace period, in seconds.
const GRACE_S: i32 = 4;
/// The time from lease expiry until a pod has certainly stopped: the grace period, a quarter of it and of the lease, and 2.5 s.
const FENCE_MS: i64 = 5000 + LEASE_MS / 4 + 2500;

fn mark_at_most_once(meta: &mut ObjectMeta) {
    meta.annotations.insert(ANNOTATION.to_owned(), ENABLED.to_owned());
}

/// Builds a Deployment of at-most-once pods. `surge`: the `maxSurge` of a rolling update; `None` for Recreate.
fn fenced_deployment(name: &str, replicas: i32, image: &str, surge: Option<i32>) -> Deployment {
    let mut deployment = deployment(name, replicas, image);
    let spec = deployment.spec.as_mut().unwrap();
    let template = spec.template.as_mut().unwrap();
    mark_at_most_once(template.metadata.as_mut().unwrap());
    template.spec.as_mut().unwrap().termination_grace_period_seconds = Some(GRACE_S);
    let number = |number| {
        Some(IntOrString {
            value: Some(Value::Number(number)),
        })
    };
    spec.strategy = Some(match surge {
        None => DeploymentStrategy {
            r#type: "Recreate".to_owned(),
            rolling_update: None,
        },
        Some(surge) => DeploymentStrategy {
            r#type: "RollingUpdate".to_owned(),
            rolling_update: Some(RollingUpdateDeployment {
                max_surge: number(surge),
                max_unavailable: number(1),
            }),
        },
    });
    deployment
}

fn bare_pod(name: &str, node: &str) -> Pod {
    let mut pod = pod(name);
    mark_at_most_once(pod.metadata.as_mut().unwrap());
    let spec = pod.spec.as_mut().unwrap();
    spec.termination_grace_period_seconds = Some(GRACE_S);
    spec.node_name = node.to_owned();
    pod
}

fn node_of(pod: &Pod) -> String {
    pod.spec.as_ref().unwrap().node_name.clone()
}

fn name_of(pod: &Pod) -> String {
    pod.metadata.as_ref().unwrap().name.clone()
}

/// Creates three nodes and a Deployment with one pod.
fn cluster_with_one_pod() -> (Cluster, Pod) {
    with_one_pod(cluster())
}

fn with_one_pod(state: State) -> (Cluster, Pod) {
    let mut cluster = Cluster::from_state(state, &["n1", "n2", "n3"]);
    cluster.put(from(fenced_deployment("only", 1, "only:1", None)));
    cluster.converge(|_| {});
    let pods = cluster.pods();
    assert_eq!((pods.len(), cluster.active_and_ready()), (1, (1, 1)));
    let pod = pods.into_iter().next().unwrap();
    (cluster, pod)
}

/// Steps until the pod is removed, and returns that time.
fn step_until_removed(cluster: &mut Cluster, pod: &Pod) -> i64 {
    for _ in 0..400 {
        let pods = cluster.pods();
        assert!(pods.len() <= 1, "one more before the first is gone: {pods:?}");
        if !pods.iter().any(|there| name_of(there) == name_of(pod)) {
            return cluster.now;
        }
        cluster.step();
    }
    panic!("the pod is never removed");
}

#[test]
fn pod_on_a_lost_node_is_replaced_only_after_the_fence() {
    let (mut cluster, first) = cluster_with_one_pod();
    let silent = cluster.now;
    cluster.stop_heartbeats(&node_of(&first));
    let gone = step_until_removed(&mut cluster, &first);
    assert!(gone >= silent + LEASE_MS + FENCE_MS, "after {} ms", gone - silent);
    assert!(
        gone <= silent + LEASE_MS + FENCE_MS + 2000,
        "after {} ms",
        gone - silent
    );
    cluster.converge(|cluster| assert!(cluster.pods().len() <= 1));
    let second = cluster.pods().remove(0);
    assert_ne!(node_of(&second), node_of(&first));
    assert_eq!(cluster.active_and_ready(), (1, 1));
}

#[test]
fn longer_lease_delays_the_replacement() {
    let lease_ms = 60_000;
    let mut state = State::new();
    let settings = ClusterSettings {
        lease_ms,
        ..settings()
    };
    assert_applied(&state.apply(&command(0, Body::Settings(settings))));
    let (mut cluster, first) = with_one_pod(state);
    let silent = cluster.now;
    cluster.stop_heartbeats(&node_of(&first));
    let gone = step_until_removed(&mut cluster, &first) - silent;
    let ended = i64::from(lease_ms) * 5 / 4 + 5000 + 2500;
    assert!((ended..=ended + 2000).contains(&gone), "after {gone} ms");
}

#[test]
fn pod_stays_if_its_node_returns_in_time() {
    let (mut cluster, first) = cluster_with_one_pod();
    cluster.stop_heartbeats(&node_of(&first));
    let silent = cluster.now;
    while cluster.now < silent + LEASE_MS + FENCE_MS - 1000 {
        cluster.step();
    }
    cluster.resume_heartbeats(&node_of(&first));
    cluster.converge(|cluster| assert_eq!(cluster.pods().len(), 1));
    assert_eq!(name_of(&cluster.pods()[0]), name_of(&first));
    assert_eq!(cluster.active_and_ready(), (1, 1));
}

#[test]
fn late_removal_fails_after_the_node_is_ready_again() {
    let (mut cluster, first) = cluster_with_one_pod();
    let node = node_of(&first);
    cluster.stop_heartbeats(&node);
    let silent = cluster.now;
    while cluster.now < silent + LEASE_MS + FENCE_MS - 1000 {
        cluster.step();
    }
    assert!(!cluster.state.is_node_alive(&node), "it is granted no lease");
    cluster.now += 1500;
    let late = full_reconcile(&cluster.state, cluster.now, &cluster.liveness());
    let mut there = cluster.state.clone();
    assert!(late.iter().any(|command| there.apply(command).is_applied()));
    assert!(
        there.get(&key("Pod", &name_of(&first))).is_none(),
        "it would go now"
    );
    cluster.resume_heartbeats(&node);
    for command in full_reconcile(&cluster.state, cluster.now, &cluster.liveness()) {
        cluster.apply(&command);
    }
    assert!(cluster.state.is_node_alive(&node));
    for command in &late {
        cluster.apply(command);
    }
    assert!(cluster.state.get(&key("Pod", &name_of(&first))).is_some());
}

#[test]
fn force_deletion_waits_for_the_fence() {
    let (mut cluster, first) = cluster_with_one_pod();
    cluster.stop_heartbeats(&node_of(&first));
    let silent = cluster.now;
    let force = Op::Delete(DeleteOp {
        key: Some(key("Pod", &name_of(&first))),
        grace_period_seconds: Some(0),
        ..Default::default()
    });
    assert!(cluster.apply(&transaction(cluster.now, vec![force])));
    let grace = cluster.pods()[0]
        .metadata
        .as_ref()
        .unwrap()
        .deletion_grace_period_seconds;
    assert_eq!(
        grace,
        Some(0),
        "a node that receives the deletion kills it at once"
    );
    let gone = step_until_removed(&mut cluster, &first);
    assert!(gone >= silent + LEASE_MS + FENCE_MS, "after {} ms", gone - silent);
}

#[test]
fn deleted_pod_is_removed_while_replacement_is_paused() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    cluster.put(from(bare_pod("bare", "n1")));
    cluster.converge(|_| {});
    for node in ["n1", "n2", "n3"] {
        cluster.stop_heartbeats(node);
    }
    for _ in 0..100 {
        cluster.step();
    }
    assert!(
        cluster.state.get(&key("Pod", "bare")).is_some(),
        "a bare one stays"
    );
    assert!(cluster.apply(&transaction(cluster.now, vec![delete("Pod", "bare")])));
    cluster.step();
    assert!(
        cluster.state.get(&key("Pod", "bare")).is_none(),
        "it ended long ago"
    );
}

#[test]
fn deleted_nodes_name_is_reserved_until_the_fence() {
    let (mut cluster, first) = cluster_with_one_pod();
    let node = node_of(&first);
    let silent = cluster.now;
    cluster.stop_heartbeats(&node);
    assert!(cluster.apply(&transaction(cluster.now, vec![delete("Node", &node)])));
    cluster.step();
    let (reason, message) = expect_rejection(&cluster.state.apply(&join(cluster.now, &node)));
    assert_eq!(reason, "Conflict");
    assert!(message.contains("may still run there"), "{message}");
    assert!(!cluster.state.is_node_alive(&node));
    assert_eq!(
        cluster.state.fenced_pod_on_deleted_node(&node).unwrap().name,
        name_of(&first)
    );
    let gone = step_until_removed(&mut cluster, &first);
    assert!(gone >= silent + LEASE_MS + FENCE_MS, "after {} ms", gone - silent);
    assert_eq!(cluster.state.fenced_pod_on_deleted_node(&node), None);
    let again = join(cluster.now, &node);
    assert!(cluster.apply(&again));
}

#[test]
fn a_rollout_without_surge_never_has_more_pods_than_replicas() {
    for end_ms in [0, 3000] {
        let mut cluster = Cluster::new(&["n1", "n2"]);
        cluster.termination_ms = end_ms;
        cluster.put(from(fenced_deployment("three", 3, "i:1", Some(0))));
        cluster.converge(|_| {});
        for image in ["i:2", "i:1", "i:3"] {
            cluster.put(from(fenced_deployment("three", 3, image, Some(0))));
            // The next template arrives during the rollout.
            for _ in 0..7 {
                cluster.step();
                assert!(cluster.pods().len() <= 3, "{image}");
            }
        }
        cluster.converge(|cluster| assert!(cluster.pods().len() <= 3));
        assert_eq!(cluster.active_and_ready(), (3, 3));
        assert_eq!(cluster.images(), BTreeSet::from(["i:3".to_owned()]));
    }
}

#[test]
fn late_create_of_an_old_leader_is_rejected() {
    let (mut cluster, _) = cluster_with_one_pod();
    let sets = cluster.state.list(model::Kind::ReplicaSet, None, None);
    let set = sets.into_iter().next().unwrap();
    let owner = model::object::meta(&set);
    let create = |name: &str| {
        Op::CreatePods(Box::new(CreatePods {
            owner: Some(model::object::key(&set)),
            uid: owner.uid.clone(),
            pods: vec![NewPod {
                name: name.to_owned(),
                uid: uid(name),
                ..Default::default()
            }],
            ..Default::default()
        }))
    };
    let (reason, message) = expect_rejection(&cluster.state.apply(&transaction(1, vec![create("late")])));
    assert_eq!(reason, "Conflict");
    assert!(message.contains("needs 1 pods and has 1"), "{message}");
    // It is also rejected while the pod terminates.
    cluster.termination_ms = 60_000;
    let name = name_of(&cluster.pods()[0]);
    assert!(cluster.apply(&transaction(cluster.now, vec![delete("Pod", &name)])));
    for _ in 0..20 {
        cluster.step();
    }
    assert_eq!(cluster.pods().len(), 1);
    expect_rejection(&cluster.state.apply(&transaction(1, vec![create("late")])));
}

/// An event in the cluster.
#[derive(Clone, Debug)]
enum Event {
    StopHeartbeats(usize),
    ResumeHeartbeats(usize),
    Delete { force: bool },
    Image(usize),
    Replicas(i32),
    DeleteNode(usize),
    Join(usize),
    Steps(usize),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => (0..4_usize).prop_map(Event::StopHeartbeats),
        2 => (0..4_usize).prop_map(Event::ResumeHeartbeats),
        2 => any::<bool>().prop_map(|force| Event::Delete { force }),
        1 => (0..2_usize).prop_map(Event::Image),
        1 => (0..2).prop_map(Event::Replicas),
        1 => (0..4_usize).prop_map(Event::DeleteNode),
        1 => (0..4_usize).prop_map(Event::Join),
        6 => (1..60_usize).prop_map(Event::Steps),
    ]
}

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    /// A bound pod is removed only after its node confirms that, or after the node's lease and the grace period have expired. There is
    /// never a second pod.
    #[test]
    fn replacement_needs_node_confirmation_or_the_fence(
        events in prop::collection::vec(any_event(), 1..25),
        end_ms in prop::sample::select(vec![0_i64, 2500]),
        surge in prop::sample::select(vec![None, Some(0)]),
    ) {
        let mut cluster = Cluster::new(&NODES);
        cluster.termination_ms = end_ms;
        cluster.put(from(fenced_deployment("only", 1, "only:0", surge)));
        let mut silent = std::collections::BTreeMap::new();
        let check = |cluster: &mut Cluster, silent: &std::collections::BTreeMap<&str, i64>| {
            let before = cluster.pods();
            assert!(before.len() <= 1, "{before:?}");
            cluster.step();
            let left: Vec<String> = cluster.pods().iter().map(name_of).collect();
            for pod in before.iter().filter(|pod| !left.contains(&name_of(pod))) {
                let node = node_of(pod);
                if let Some(since) = silent.get(&*node) {
                    assert!(cluster.now >= since + LEASE_MS + FENCE_MS, "{node} is silent since {since}: {pod:?}");
                }
            }
        };
        for event in &events {
            match event {
                Event::StopHeartbeats(node) => {
                    silent.entry(NODES[*node]).or_insert_with(|| {
                        cluster.stop_heartbeats(NODES[*node]);
                        cluster.now
                    });
                }
                Event::ResumeHeartbeats(node) => {
                    // A deleted node's agent cannot return until its machine joins again.
                    if cluster.state.contains(&key("Node", NODES[*node])) {
                        silent.remove(NODES[*node]);
                        cluster.resume_heartbeats(NODES[*node]);
                    }
                }
                Event::Delete { force } => {
                    if let Some(pod) = cluster.pods().first() {
                        let delete = Op::Delete(DeleteOp {
                            key: Some(key("Pod", &name_of(pod))),
                            grace_period_seconds: force.then_some(0),
                            ..Default::default()
                        });
                        prop_assert!(cluster.apply(&transaction(cluster.now, vec![delete])));
                    }
                }
                Event::Image(image) => {
                    cluster.put(from(fenced_deployment("only", 1, &format!("only:{image}"), surge)));
                }
                Event::Replicas(replicas) => {
                    let scale = Op::Scale(Scale {
                        key: Some(key("Deployment", "only")),
                        uid: uid("only"),
                        replicas: *replicas,
                    });
                    prop_assert!(cluster.apply(&transaction(cluster.now, vec![scale])));
                }
                Event::DeleteNode(node) => {
                    let name = NODES[*node];
                    if cluster.apply(&transaction(cluster.now, vec![delete("Node", name)])) {
                        silent.entry(name).or_insert(cluster.now);
                        cluster.stop_heartbeats(name);
                    }
                }
                Event::Join(node) => {
                    let name = NODES[*node];
                    let new = !cluster.state.contains(&key("Node", name));
                    if new && cluster.apply(&join(cluster.now, name)) {
                        prop_assert!(
                            !cluster.pods().iter().any(|pod| node_of(pod) == name),
                            "another machine takes over a pod"
                        );
                    }
                }
                Event::Steps(count) => {
                    for _ in 0..*count {
                        check(&mut cluster, &silent);
                    }
                }
            }
        }
        for node in NODES {
            if !cluster.state.contains(&key("Node", node)) {
                while !cluster.apply(&join(cluster.now, node)) {
                    check(&mut cluster, &silent);
                }
            }
            silent.remove(node);
            cluster.resume_heartbeats(node);
        }
        cluster.put(from(fenced_deployment("only", 1, "only:0", surge)));
        let scale = Op::Scale(Scale { key: Some(key("Deployment", "only")), uid: uid("only"), replicas: 1 });
        prop_assert!(cluster.apply(&transaction(cluster.now, vec![scale])));
        cluster.converge(|cluster| assert!(cluster.pods().len() <= 1));
        prop_assert_eq!(cluster.active_and_ready(), (1, 1));
    }
}

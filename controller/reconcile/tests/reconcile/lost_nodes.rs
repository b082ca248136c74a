//! The loss of one or many nodes, and what happens to their pods.

use model::object::from;
use proto::v1::Condition;
use reconcile::{Lease, NodeLiveness};

use crate::simulation::Cluster;
use crate::support::*;

#[test]
fn lost_nodes_pods_are_replaced_and_it_can_return() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    cluster.put(from(deployment("web", 6, "web:1")));
    let mut bare = pod("bare");
    bare.spec.as_mut().unwrap().node_name = "n1".to_owned();
    cluster.put(from(bare));
    cluster.converge(|_| {});
    cluster.stop_heartbeats("n1");
    let start = cluster.now;
    while cluster.active_and_ready().1 < 6 || cluster.pods_per_node().get("n1") != Some(&1) {
        cluster.step();
        assert!(cluster.now <= start + 10_000, "{:?}", cluster.pods_per_node());
    }
    cluster.converge(|_| {});
    assert_eq!(
        cluster.active_and_ready(),
        (7, 6),
        "the bare pod stays and is not ready"
    );
    assert_eq!(
        ready_of(&cluster, "n1"),
        ("Unknown".to_owned(), "NodeStatusUnknown".to_owned())
    );
    let bare = get_pod(&cluster.state, "bare").status.unwrap();
    assert!(
        bare.conditions
            .iter()
            .any(|condition| condition.reason == "NodeLost")
    );
    cluster.resume_heartbeats("n1");
    cluster.converge(|_| {});
    assert_eq!(ready_of(&cluster, "n1").0, "True");
    assert_eq!(cluster.active_and_ready(), (7, 7));
}

fn ready_of(cluster: &Cluster, node: &str) -> (String, String) {
    let ready = condition_of(cluster, node, "Ready").unwrap();
    (ready.status, ready.reason)
}

fn condition_of(cluster: &Cluster, node: &str, kind: &str) -> Option<Condition> {
    let node = cluster
        .state
        .nodes()
        .find(|there| there.metadata.as_ref().unwrap().name == node)
        .unwrap();
    node.status
        .as_ref()
        .unwrap()
        .conditions
        .iter()
        .find(|condition| condition.r#type == kind)
        .cloned()
}

#[test]
fn mass_node_loss_pauses_replacement() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    cluster.put(from(deployment("web", 6, "web:1")));
    cluster.converge(|_| {});
    let before = cluster.pods_per_node();
    cluster.stop_heartbeats("n1");
    cluster.stop_heartbeats("n2");
    cluster.converge(|_| {});
    assert_eq!(cluster.pods_per_node(), before);
    let paused = condition_of(&cluster, "n1", "ReplacementPaused").unwrap();
    assert!(paused.message.starts_with("2 of 3 nodes"), "{}", paused.message);
    cluster.resume_heartbeats("n2");
    cluster.converge(|_| {});
    assert!(condition_of(&cluster, "n1", "ReplacementPaused").is_none());
    assert_eq!(cluster.active_and_ready(), (6, 6));
    assert_eq!(cluster.pods_per_node().get("n1"), None);
}

#[test]
fn later_single_loss_does_not_end_the_pause() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3", "n4", "n5"]);
    cluster.put(from(deployment("web", 5, "web:1")));
    cluster.converge(|_| {});
    let before = cluster.pods_per_node();
    for nodes in [&["n1", "n2", "n3"][..], &["n4"]] {
        for node in nodes {
            cluster.stop_heartbeats(node);
        }
        cluster.converge(|_| {});
        cluster.now += 120_000;
        assert_eq!(cluster.pods_per_node(), before);
    }
}

#[test]
fn gradual_losses_are_no_mass_loss_for_a_new_leader() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3", "n4"]);
    cluster.put(from(deployment("web", 4, "web:1")));
    cluster.converge(|_| {});
    for node in ["n1", "n2", "n3"] {
        cluster.now += 120_000;
        cluster.stop_heartbeats(node);
        cluster.converge(|_| {});
    }
    assert_eq!(
        cluster.pods_per_node().into_iter().collect::<Vec<_>>(),
        [("n4".to_owned(), 4)]
    );
    let lease = |node: &str| match node {
        "n4" => Lease::Live,
        _ => Lease::Lost {
            since: cluster.now,
            past_ms: 0,
            drift_ms: 0,
        },
    };
    let leases = ["n1", "n2", "n3", "n4"].map(|node| (node.to_owned(), lease(node)));
    let commands = full_reconcile(
        &cluster.state,
        cluster.now,
        &NodeLiveness {
            leases: leases.into(),
            ..NodeLiveness::default()
        },
    );
    assert_eq!(commands, []);
}

#[test]
fn pods_of_a_deleted_node_are_removed() {
    let mut cluster = Cluster::new(&["n1", "n2"]);
    cluster.put(from(deployment("web", 4, "web:1")));
    cluster.converge(|_| {});
    let command = transaction(cluster.now, vec![delete("Node", "n1")]);
    assert!(cluster.apply(&command));
    cluster.converge(|_| {});
    assert_eq!(
        cluster.pods_per_node().into_iter().collect::<Vec<_>>(),
        [("n2".to_owned(), 4)]
    );
}

#[test]
fn pod_deleted_on_a_lost_node_is_removed() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    let mut bare = pod("bare");
    bare.spec.as_mut().unwrap().node_name = "n1".to_owned();
    cluster.put(from(bare));
    cluster.converge(|_| {});
    cluster.stop_heartbeats("n1");
    let command = transaction(cluster.now, vec![delete("Pod", "bare")]);
    assert!(cluster.apply(&command));
    cluster.converge(|_| {});
    assert!(cluster.state.get(&key("Pod", "bare")).is_none());
}

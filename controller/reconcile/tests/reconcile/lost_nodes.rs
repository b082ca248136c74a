//! The loss of one or many nodes, and what happens to their pods.

use model::object::from;
use proto::v1::Condition;
use reconcile::{Lease, World};

use crate::simulation::Cluster;
use crate::support::*;

#[test]
fn the_pods_of_a_lost_node_run_elsewhere_and_it_may_come_back() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    cluster.put(from(deployment("web", 6, "web:1")));
    let mut bare = pod("bare");
    bare.spec.as_mut().unwrap().node_name = "n1".to_owned();
    cluster.put(from(bare));
    cluster.settle(|_| {});
    cluster.silence("n1");
    let start = cluster.now;
    while cluster.counts().1 < 6 || cluster.spread().get("n1") != Some(&1) {
        cluster.step();
        assert!(cluster.now <= start + 10_000, "{:?}", cluster.spread());
    }
    cluster.settle(|_| {});
    assert_eq!(cluster.counts(), (7, 6), "the bare pod stays and is not ready");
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
    cluster.wake("n1");
    cluster.settle(|_| {});
    assert_eq!(ready_of(&cluster, "n1").0, "True");
    assert_eq!(cluster.counts(), (7, 7));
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
fn losing_most_nodes_at_once_moves_nothing_and_says_so() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    cluster.put(from(deployment("web", 6, "web:1")));
    cluster.settle(|_| {});
    let before = cluster.spread();
    cluster.silence("n1");
    cluster.silence("n2");
    cluster.settle(|_| {});
    assert_eq!(cluster.spread(), before);
    let paused = condition_of(&cluster, "n1", "ReplacementPaused").unwrap();
    assert!(paused.message.starts_with("2 of 3 nodes"), "{}", paused.message);
    cluster.wake("n2");
    cluster.settle(|_| {});
    assert!(condition_of(&cluster, "n1", "ReplacementPaused").is_none());
    assert_eq!(cluster.counts(), (6, 6));
    assert_eq!(cluster.spread().get("n1"), None);
}

#[test]
fn a_later_loss_of_one_node_does_not_end_what_a_mass_loss_began() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3", "n4", "n5"]);
    cluster.put(from(deployment("web", 5, "web:1")));
    cluster.settle(|_| {});
    let before = cluster.spread();
    for nodes in [&["n1", "n2", "n3"][..], &["n4"]] {
        for node in nodes {
            cluster.silence(node);
        }
        cluster.settle(|_| {});
        cluster.now += 120_000;
        assert_eq!(cluster.spread(), before);
    }
}

#[test]
fn nodes_that_were_lost_one_by_one_are_not_a_mass_loss_for_a_new_leader() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3", "n4"]);
    cluster.put(from(deployment("web", 4, "web:1")));
    cluster.settle(|_| {});
    for node in ["n1", "n2", "n3"] {
        cluster.now += 120_000;
        cluster.silence(node);
        cluster.settle(|_| {});
    }
    assert_eq!(
        cluster.spread().into_iter().collect::<Vec<_>>(),
        [("n4".to_owned(), 4)]
    );
    let lease = |node: &str| match node {
        "n4" => Lease::Live,
        _ => Lease::Lost {
            since: cluster.now,
            past_ms: 0,
        },
    };
    let leases = ["n1", "n2", "n3", "n4"].map(|node| (node.to_owned(), lease(node)));
    let commands = planned(
        &cluster.state,
        cluster.now,
        &World {
            leases: leases.into(),
            ..World::default()
        },
    );
    assert_eq!(commands, []);
}

#[test]
fn pods_of_a_deleted_node_go() {
    let mut cluster = Cluster::new(&["n1", "n2"]);
    cluster.put(from(deployment("web", 4, "web:1")));
    cluster.settle(|_| {});
    let command = transaction(cluster.now, vec![delete("Node", "n1")]);
    assert!(cluster.apply(&command));
    cluster.settle(|_| {});
    assert_eq!(
        cluster.spread().into_iter().collect::<Vec<_>>(),
        [("n2".to_owned(), 4)]
    );
}

#[test]
fn a_pod_that_was_deleted_on_a_lost_node_goes_without_it() {
    let mut cluster = Cluster::new(&["n1", "n2", "n3"]);
    let mut bare = pod("bare");
    bare.spec.as_mut().unwrap().node_name = "n1".to_owned();
    cluster.put(from(bare));
    cluster.settle(|_| {});
    cluster.silence("n1");
    let command = transaction(cluster.now, vec![delete("Pod", "bare")]);
    assert!(cluster.apply(&command));
    cluster.settle(|_| {});
    assert!(cluster.state.get(&key("Pod", "bare")).is_none());
}

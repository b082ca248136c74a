//! Enabling and disabling pod traffic encryption, and the items that nodes receive in each phase.

use model::annotations::encryption::{ANNOTATION, KEYS_ANNOTATION, PORT_ANNOTATION};
use model::object::{self, from};
use proto::node::v1::item::Item;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Command, NodeStatusUpdate, StatusBatch};
use proto::v1::{NodeAddress, NodeStatus, NodeSystemInfo};
use reconcile::NodeLiveness;
use state::node_view::items;
use state::{SCHEMA_LEVEL, State};

use crate::support::*;

const NOW: i64 = 100_000;

/// Builds an agent's node status report.
fn node_report(name: &str, wireguard: bool, keys: usize) -> Command {
    let lacks = condition("NetworkUnavailable", if wireguard { "False" } else { "True" });
    let status = NodeStatus {
        addresses: vec![NodeAddress {
            r#type: "InternalIP".to_owned(),
            address: format!("192.0.2.{}", &name[1..]),
        }],
        node_info: Some(NodeSystemInfo {
            schema_level: SCHEMA_LEVEL,
            agent_version: "1".to_owned(),
            wireguard,
            wireguard_keys: (0..keys).map(|number| format!("{name}-{number}")).collect(),
            ..Default::default()
        }),
        conditions: vec![lacks],
        ..Default::default()
    };
    let nodes = vec![NodeStatusUpdate {
        name: name.to_owned(),
        status: Some(status),
    }];
    let batch = StatusBatch {
        nodes,
        ..Default::default()
    };
    command(0, Body::Status(batch))
}

/// Creates a cluster with two nodes that support WireGuard.
fn two_node_cluster() -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for name in ["n1", "n2"] {
        assert_applied(&state.apply(&join(0, name)));
        assert_applied(&state.apply(&node_report(name, true, 0)));
        make_ready(&mut state, name);
    }
    reconcile_until_idle(&mut state);
    state
}

fn annotate(state: &mut State, annotation: &str, value: &str) {
    let mut namespace = get(state, "Namespace", "kube-system");
    let annotations = &mut object::meta_mut(&mut namespace).annotations;
    annotations.insert(annotation.to_owned(), value.to_owned());
    run(state, 1, vec![put(namespace)]);
}

/// Runs one reconcile, with all nodes at revision `settled`.
fn reconcile_once(state: &mut State, settled: u64) {
    let world = NodeLiveness {
        settled,
        ..NodeLiveness::default()
    };
    for command in full_reconcile(state, NOW, &world) {
        assert_applied(&state.apply(&command));
    }
}

/// Returns whether nodes send encrypted traffic, whether they accept only that, their key index, and the number of tunnels.
fn encryption_items(state: &State) -> (Option<(bool, bool, u32)>, usize) {
    let items = items(state, "n1");
    let found = items.iter().find_map(|item| match &item.item {
        Some(Item::Encryption(it)) => Some((it.sends, it.closed, it.key)),
        _ => None,
    });
    let tunnels = items
        .iter()
        .filter(|item| matches!(item.item, Some(Item::Tunnel(_))));
    (found, tunnels.count())
}

#[test]
fn each_phase_waits_for_all_nodes() {
    let mut state = two_node_cluster();
    run(&mut state, 1, vec![put(from(pod("web")))]);
    run(&mut state, 1, vec![bind("web", "n1")]);
    assert_eq!(encryption_items(&state), (None, 0));
    annotate(&mut state, ANNOTATION, "wireguard");
    reconcile_once(&mut state, 0);
    assert_eq!(encryption_items(&state), (Some((false, false, 0)), 0));

    let all = |state: &State| state.revision();
    assert_applied(&state.apply(&node_report("n1", true, 2)));
    let revision = all(&state);
    reconcile_once(&mut state, revision);
    assert_eq!(
        encryption_items(&state),
        (Some((false, false, 0)), 1),
        "n2 has no keys yet"
    );
    assert_applied(&state.apply(&node_report("n2", true, 2)));

    let mut steps = Vec::new();
    for _ in 0..3 {
        let before = encryption_items(&state).0;
        reconcile_once(&mut state, 0);
        assert_eq!(
            encryption_items(&state).0,
            before,
            "not all nodes have reached it"
        );
        let revision = all(&state);
        reconcile_once(&mut state, revision);
        steps.push(encryption_items(&state).0.unwrap());
    }
    assert_eq!(steps, [(true, false, 0), (true, true, 0), (true, true, 0)]);

    annotate(&mut state, KEYS_ANNOTATION, "tuesday");
    reconcile_once(&mut state, 0);
    assert_eq!(encryption_items(&state).0, Some((true, true, 1)));
    reconcile_once(&mut state, 0);
    assert_eq!(
        encryption_items(&state).0,
        Some((true, true, 1)),
        "each annotation value rotates once"
    );
    annotate(&mut state, KEYS_ANNOTATION, "wednesday");
    reconcile_once(&mut state, 0);
    assert_eq!(
        encryption_items(&state).0,
        Some((true, true, 1)),
        "the other keys are being replaced"
    );
    for command in full_reconcile(&state, NOW + 15_000, &NodeLiveness::default()) {
        assert_applied(&state.apply(&command));
    }
    assert_eq!(encryption_items(&state).0, Some((true, true, 0)));

    annotate(&mut state, ANNOTATION, "none");
    let mut steps = Vec::new();
    for _ in 0..4 {
        let revision = all(&state);
        reconcile_once(&mut state, revision);
        steps.push(
            encryption_items(&state)
                .0
                .map(|(sends, closed, _)| (sends, closed)),
        );
    }
    assert_eq!(steps, [Some((true, false)), Some((false, false)), None, None]);
    assert_eq!(encryption_items(&state).1, 0);
    reconcile_until_idle(&mut state);
}

#[test]
fn configured_port_reaches_the_nodes_only_when_every_agent_supports_it() {
    let port = |state: &State| {
        items(state, "n1").iter().find_map(|item| match &item.item {
            Some(Item::Encryption(it)) => Some(it.port),
            _ => None,
        })
    };
    let mut state = two_node_cluster();
    annotate(&mut state, ANNOTATION, "wireguard");
    reconcile_once(&mut state, 0);
    assert_eq!(port(&state), Some(0));
    annotate(&mut state, PORT_ANNOTATION, "51900");
    assert_eq!(port(&state), Some(51900));
    let mut old = node_report("n2", true, 2);
    let Some(Body::Status(batch)) = &mut old.kind else {
        unreachable!("the node report is a status batch")
    };
    let status = batch.nodes[0].status.as_mut().unwrap();
    status.node_info.as_mut().unwrap().schema_level = 15;
    assert_applied(&state.apply(&old));
    assert_eq!(port(&state), Some(0));
}

#[test]
fn cluster_without_pods_enforces_encryption_at_once() {
    let mut state = two_node_cluster();
    annotate(&mut state, ANNOTATION, "wireguard");
    reconcile_once(&mut state, 0);
    assert_eq!(encryption_items(&state).0, Some((true, true, 0)));
}

#[test]
fn node_without_wireguard_blocks_encryption_and_gets_no_pods() {
    let mut state = two_node_cluster();
    assert_applied(&state.apply(&node_report("n2", false, 0)));
    annotate(&mut state, ANNOTATION, "wireguard");
    reconcile_once(&mut state, 0);
    assert_eq!(encryption_items(&state).0, None);
    let namespace = get(&state, "Namespace", "kube-system");
    assert_eq!(object::conditions(&namespace)[0].message, "no WireGuard on n2");
    reconcile_until_idle(&mut state);

    run(&mut state, 1, vec![put(from(pod("web")))]);
    assert_applied(&state.apply(&node_report("n1", false, 0)));
    let (_, unplaced) = full_schedule(&state, NOW);
    assert_eq!(
        unplaced,
        ["0 of 2 nodes fit: 2 without a network for pods (`ctl why node/NAME`)"]
    );
}

/// Creates a cluster as `init` does, with its first node.
fn new_cluster_with_node(wireguard: bool) -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    reconcile_until_idle(&mut state);
    run(&mut state, 1, vec![reconcile::offer_encryption(NOW)]);
    reconcile_until_idle(&mut state);
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&node_report("n1", wireguard, 0)));
    reconcile_once(&mut state, 0);
    state
}

#[test]
fn new_cluster_encrypts_until_explicitly_disabled() {
    let mut state = new_cluster_with_node(true);
    assert_eq!(encryption_items(&state).0, Some((true, true, 0)));
    assert_applied(&state.apply(&join(0, "n2")));
    assert_applied(&state.apply(&node_report("n2", false, 0)));
    let revision = state.revision();
    reconcile_once(&mut state, revision);
    assert_eq!(
        encryption_items(&state).0,
        Some((true, true, 0)),
        "n2 is left without pods"
    );
    annotate(&mut state, ANNOTATION, "none");
    let revision = state.revision();
    reconcile_once(&mut state, revision);
    assert_eq!(encryption_items(&state).0, Some((true, false, 0)));
}

#[test]
fn new_cluster_without_wireguard_stays_unencrypted() {
    let mut state = new_cluster_with_node(false);
    assert_eq!(object::conditions(&get(&state, "Namespace", "kube-system")), []);
    assert_applied(&state.apply(&node_report("n1", true, 0)));
    reconcile_once(&mut state, 0);
    assert_eq!(encryption_items(&state).0, None);
}

//! Enabling and disabling pod traffic encryption, and the items that nodes receive in each phase.

use model::encryption::{ANNOTATION, KEYS, PORT};
use model::object::{self, from};
use proto::node::v1::item::Item;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Command, NodeStatusUpdate, StatusBatch};
use proto::v1::{NodeAddress, NodeStatus, NodeSystemInfo};
use reconcile::World;
use state::view::items;
use state::{SCHEMA_LEVEL, State};

use crate::support::*;

const NOW: i64 = 100_000;

/// Builds an agent's node status report.
fn says(name: &str, wireguard: bool, keys: usize) -> Command {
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
fn whole() -> State {
    let mut state = cluster();
    raise(&mut state, SCHEMA_LEVEL);
    for name in ["n1", "n2"] {
        applied(&state.apply(&join(0, name)));
        applied(&state.apply(&says(name, true, 0)));
        make_ready(&mut state, name);
    }
    settle(&mut state);
    state
}

fn annotate(state: &mut State, annotation: &str, value: &str) {
    let mut namespace = get(state, "Namespace", "kube-system");
    let annotations = &mut object::meta_mut(&mut namespace).annotations;
    annotations.insert(annotation.to_owned(), value.to_owned());
    run(state, 1, vec![put(namespace)]);
}

/// Runs one reconcile, with all nodes at revision `settled`.
fn look(state: &mut State, settled: u64) {
    let world = World {
        settled,
        ..World::default()
    };
    for command in planned(state, NOW, &world) {
        applied(&state.apply(&command));
    }
}

/// Returns whether nodes send encrypted traffic, whether they accept only that, their key index, and the number of tunnels.
fn told(state: &State) -> (Option<(bool, bool, u32)>, usize) {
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
fn nodes_are_switched_over_step_by_step_and_each_waits_for_all_of_them() {
    let mut state = whole();
    run(&mut state, 1, vec![put(from(pod("web")))]);
    run(&mut state, 1, vec![bind("web", "n1")]);
    assert_eq!(told(&state), (None, 0));
    annotate(&mut state, ANNOTATION, "wireguard");
    look(&mut state, 0);
    assert_eq!(told(&state), (Some((false, false, 0)), 0));

    let all = |state: &State| state.revision();
    applied(&state.apply(&says("n1", true, 2)));
    let revision = all(&state);
    look(&mut state, revision);
    assert_eq!(told(&state), (Some((false, false, 0)), 1), "n2 has no keys yet");
    applied(&state.apply(&says("n2", true, 2)));

    let mut steps = Vec::new();
    for _ in 0..3 {
        let before = told(&state).0;
        look(&mut state, 0);
        assert_eq!(told(&state).0, before, "not all nodes have reached it");
        let revision = all(&state);
        look(&mut state, revision);
        steps.push(told(&state).0.unwrap());
    }
    assert_eq!(steps, [(true, false, 0), (true, true, 0), (true, true, 0)]);

    annotate(&mut state, KEYS, "tuesday");
    look(&mut state, 0);
    assert_eq!(told(&state).0, Some((true, true, 1)));
    look(&mut state, 0);
    assert_eq!(
        told(&state).0,
        Some((true, true, 1)),
        "each annotation value rotates once"
    );
    annotate(&mut state, KEYS, "wednesday");
    look(&mut state, 0);
    assert_eq!(
        told(&state).0,
        Some((true, true, 1)),
        "the other keys are being replaced"
    );
    for command in planned(&state, NOW + 15_000, &World::default()) {
        applied(&state.apply(&command));
    }
    assert_eq!(told(&state).0, Some((true, true, 0)));

    annotate(&mut state, ANNOTATION, "none");
    let mut steps = Vec::new();
    for _ in 0..4 {
        let revision = all(&state);
        look(&mut state, revision);
        steps.push(told(&state).0.map(|(sends, closed, _)| (sends, closed)));
    }
    assert_eq!(steps, [Some((true, false)), Some((false, false)), None, None]);
    assert_eq!(told(&state).1, 0);
    settle(&mut state);
}

#[test]
fn configured_port_reaches_the_nodes_only_when_every_agent_supports_it() {
    let port = |state: &State| {
        items(state, "n1").iter().find_map(|item| match &item.item {
            Some(Item::Encryption(it)) => Some(it.port),
            _ => None,
        })
    };
    let mut state = whole();
    annotate(&mut state, ANNOTATION, "wireguard");
    look(&mut state, 0);
    assert_eq!(port(&state), Some(0));
    annotate(&mut state, PORT, "51900");
    assert_eq!(port(&state), Some(51900));
    let mut old = says("n2", true, 2);
    let Some(Body::Status(batch)) = &mut old.kind else {
        unreachable!("the node report is a status batch")
    };
    let status = batch.nodes[0].status.as_mut().unwrap();
    status.node_info.as_mut().unwrap().schema_level = 15;
    applied(&state.apply(&old));
    assert_eq!(port(&state), Some(0));
}

#[test]
fn a_cluster_without_pods_is_closed_at_once() {
    let mut state = whole();
    annotate(&mut state, ANNOTATION, "wireguard");
    look(&mut state, 0);
    assert_eq!(told(&state).0, Some((true, true, 0)));
}

#[test]
fn a_node_without_wireguard_holds_it_up_and_gets_no_pods_where_it_is_on() {
    let mut state = whole();
    applied(&state.apply(&says("n2", false, 0)));
    annotate(&mut state, ANNOTATION, "wireguard");
    look(&mut state, 0);
    assert_eq!(told(&state).0, None);
    let namespace = get(&state, "Namespace", "kube-system");
    assert_eq!(object::conditions(&namespace)[0].message, "no WireGuard on n2");
    settle(&mut state);

    run(&mut state, 1, vec![put(from(pod("web")))]);
    applied(&state.apply(&says("n1", false, 0)));
    let (_, unplaced) = placed(&state, NOW);
    assert_eq!(
        unplaced,
        ["0 of 2 nodes fit: 2 without a network for pods (`ctl why node/NAME`)"]
    );
}

/// Creates a cluster as `init` does, with its first node.
fn begun_with(wireguard: bool) -> State {
    let mut state = cluster();
    raise(&mut state, SCHEMA_LEVEL);
    settle(&mut state);
    run(&mut state, 1, vec![reconcile::offer_encryption(NOW)]);
    settle(&mut state);
    applied(&state.apply(&join(0, "n1")));
    applied(&state.apply(&says("n1", wireguard, 0)));
    look(&mut state, 0);
    state
}

#[test]
fn a_new_cluster_encrypts_if_its_first_node_can_and_goes_on_until_it_is_told_not_to() {
    let mut state = begun_with(true);
    assert_eq!(told(&state).0, Some((true, true, 0)));
    applied(&state.apply(&join(0, "n2")));
    applied(&state.apply(&says("n2", false, 0)));
    let revision = state.revision();
    look(&mut state, revision);
    assert_eq!(told(&state).0, Some((true, true, 0)), "n2 is left without pods");
    annotate(&mut state, ANNOTATION, "none");
    let revision = state.revision();
    look(&mut state, revision);
    assert_eq!(told(&state).0, Some((true, false, 0)));
}

#[test]
fn a_new_cluster_whose_first_node_can_not_encrypt_does_not_begin_to_later() {
    let mut state = begun_with(false);
    assert_eq!(object::conditions(&get(&state, "Namespace", "kube-system")), []);
    applied(&state.apply(&says("n1", true, 0)));
    look(&mut state, 0);
    assert_eq!(told(&state).0, None);
}

//! Claims that were provisioned after a backup find their data after the restore.

use model::object::from;
use proto::v1::NodeVolume;
use state::kinds::storage::reattach::NewerData;
use state::{SCHEMA_LEVEL, State};

use super::restored_into;
use crate::support::*;
use crate::volumes::{claim, cluster_with_nodes, node_report, pod_with_claims, schedule_all, volumes};

/// A restored cluster whose two nodes have not joined yet, with the unbound claim `db` and its pod `a`.
fn restored() -> State {
    let mut source = cluster_with_nodes(&["n1", "n2"]);
    let objects = vec![
        put(from(claim("db", "1Gi"))),
        put(from(pod_with_claims("a", &["db"]))),
    ];
    run(&mut source, 1, objects);
    let mut target = cluster();
    raise_level(&mut target, SCHEMA_LEVEL);
    restored_into(target, &source)
}

/// Joins a node that has these volumes, each given by its uid and its claim.
fn rejoin(state: &mut State, node: &str, volumes: &[(&str, &str)]) {
    let volumes = volumes.iter().map(|(uid, claim)| NodeVolume {
        uid: (*uid).to_owned(),
        claim: (*claim).to_owned(),
        ..NodeVolume::default()
    });
    assert_applied(&state.apply(&join(6000, node)));
    assert_applied(&state.apply(&node_report(6000, node, |status| {
        status.volumes = volumes.collect()
    })));
    make_ready(state, node);
}

#[test]
fn a_claim_waits_for_the_node_with_its_data_and_is_reattached() {
    let mut state = restored();
    rejoin(
        &mut state,
        "n1",
        &[("other", "shop/db"), ("../path", "default/db")],
    );
    let waiting = schedule_all(&mut state);
    assert!(
        waiting[0].contains("has not joined since the restore (n2)"),
        "{waiting:?}"
    );
    assert!(volumes(&state).is_empty());

    rejoin(&mut state, "n2", &[("old", "default/db")]);
    let (_, message) = expect_rejection(&state.apply(&transaction(6001, vec![bind("a", "n1")])));
    assert!(message.ends_with("its data are on n2"), "{message}");
    assert_eq!(schedule_all(&mut state), [""; 0]);
    assert_eq!(get_pod(&state, "a").spec.unwrap().node_name, "n2");
    let volume = volumes(&state).remove(0);
    assert_eq!(volume.metadata.unwrap().uid, "old");
    assert!(volume.status.unwrap().made, "the agent must not create it");
}

#[test]
fn a_claim_with_two_candidate_volumes_waits_and_names_both() {
    let mut state = restored();
    rejoin(&mut state, "n1", &[("one", "default/db")]);
    rejoin(&mut state, "n2", &[("two", "default/db")]);
    let waiting = schedule_all(&mut state);
    assert!(
        waiting[0].contains("volumes/one/data on n1 and volumes/two/data on n2"),
        "{waiting:?}"
    );
}

#[test]
fn deleting_a_lost_node_lets_provisioning_continue() {
    let mut state = restored();
    rejoin(&mut state, "n1", &[]);
    assert_eq!(schedule_all(&mut state).len(), 1);
    run(&mut state, 7000, vec![delete("Node", "n2")]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    assert!(!volumes(&state).remove(0).status.unwrap().made);
}

#[test]
fn a_claim_that_was_moved_after_the_backup_does_not_use_its_old_volume() {
    let mut source = cluster_with_nodes(&["n1", "n2"]);
    let objects = vec![
        put(from(claim("db", "1Gi"))),
        put(from(pod_with_claims("a", &["db"]))),
        bind("a", "n1"),
    ];
    run(&mut source, 1, objects);
    let old = volumes(&source).remove(0).metadata.unwrap().uid;
    let mut target = cluster();
    raise_level(&mut target, SCHEMA_LEVEL);
    let mut state = restored_into(target, &source);
    let newer_data = |state: &State| state.newer_data(state.claim("default", "db").unwrap());

    rejoin(&mut state, "n1", &[(&old, "default/db")]);
    assert!(matches!(newer_data(&state), Some(NewerData::Unknown(_))));
    let waiting = schedule_all(&mut state);
    assert!(waiting[0].contains("node n2 has not joined"), "{waiting:?}");
    rejoin(&mut state, "n2", &[("moved", "default/db")]);
    assert!(matches!(newer_data(&state), Some(NewerData::Reported(_))));
    let waiting = schedule_all(&mut state);
    assert!(waiting[0].contains("node n2 has another volume"), "{waiting:?}");

    assert_applied(&state.apply(&node_report(7000, "n2", |status| status.volumes.clear())));
    assert_eq!(newer_data(&state), None);
    assert_eq!(schedule_all(&mut state), [""; 0]);
}

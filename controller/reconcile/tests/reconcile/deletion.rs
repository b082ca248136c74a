//! Deletion: grace periods, cascading and namespaces.

use model::object::{from, meta, meta_mut};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Remove};

use crate::support::*;

fn delete_with(kind: &str, name: &str, propagation: &str, grace: Option<i32>) -> Op {
    let delete = DeleteOp {
        key: Some(key(kind, name)),
        propagation: propagation.to_owned(),
        grace_period_seconds: grace,
        ..Default::default()
    };
    Op::Delete(delete)
}

#[test]
fn unscheduled_pod_is_removed_at_once() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(from(pod("p")))]);
    run(&mut state, 2, vec![delete("Pod", "p")]);
    assert!(state.get(&key("Pod", "p")).is_none());
}

#[test]
fn bound_pod_terminates_until_its_node_confirms() {
    let mut state = cluster_with_bound_pod("p");
    run(&mut state, 5000, vec![delete("Pod", "p")]);
    let ending = get_pod(&state, "p").metadata.unwrap();
    assert_eq!(ending.deletion_timestamp, Some(time(5000)));
    assert_eq!(ending.deletion_grace_period_seconds, Some(30));
    let revision = state.revision();
    run(&mut state, 6000, vec![delete("Pod", "p")]);
    assert_eq!(state.revision(), revision, "a second delete changes nothing");
    run(&mut state, 6000, vec![delete_with("Pod", "p", "", Some(5))]);
    let shorter = get_pod(&state, "p").metadata.unwrap();
    assert_eq!(shorter.deletion_grace_period_seconds, Some(5));
    assert_eq!(shorter.deletion_timestamp, Some(time(5000)));
    assert_applied(&state.apply(&report_cleaned_up(7000, "p", "n2")));
    assert!(
        state.get(&key("Pod", "p")).is_some(),
        "another node's report is ignored"
    );
    assert_applied(&state.apply(&report_cleaned_up(7000, "p", "n1")));
    assert!(state.get(&key("Pod", "p")).is_none());
}

#[test]
fn cleanup_report_does_not_remove_an_active_pod() {
    let mut state = cluster_with_bound_pod("p");
    assert_applied(&state.apply(&report_cleaned_up(3000, "p", "n1")));
    assert!(state.get(&key("Pod", "p")).is_some());
}

#[test]
fn zero_grace_and_finished_pods_are_removed_at_once() {
    let mut state = cluster_with_bound_pod("p");
    run(&mut state, 3000, vec![delete_with("Pod", "p", "", Some(0))]);
    assert!(state.get(&key("Pod", "p")).is_none());

    let mut state = cluster_with_bound_pod("p");
    let mut status = running(false);
    status.phase = "Succeeded".to_owned();
    assert_applied(&state.apply(&report(3000, "p", "n1", status)));
    run(&mut state, 4000, vec![delete("Pod", "p")]);
    assert!(state.get(&key("Pod", "p")).is_none());
}

#[test]
fn delete_validates_uid_and_propagation() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(config_map("a", "1"))]);
    let other = DeleteOp {
        key: Some(key("ConfigMap", "a")),
        uid: "other".to_owned(),
        ..Default::default()
    };
    assert_eq!(
        expect_rejection(&state.apply(&transaction(2, vec![Op::Delete(other)]))).0,
        "Conflict"
    );
    let unknown = delete_with("ConfigMap", "a", "Sideways", None);
    assert_eq!(
        expect_rejection(&state.apply(&transaction(2, vec![unknown]))).0,
        "Invalid"
    );
}

#[test]
fn dependents_of_a_deleted_owner_are_collected() {
    let mut state = cluster();
    run(
        &mut state,
        1,
        vec![
            put(config_map("a", "1")),
            put(owned_config_map("b", "a")),
            put(owned_config_map("c", "b")),
        ],
    );
    run(&mut state, 2, vec![delete("ConfigMap", "a")]);
    assert!(state.get(&key("ConfigMap", "b")).is_some());
    reconcile_until_idle(&mut state);
    assert_eq!(state.count(model::Kind::ConfigMap), 0);
}

#[test]
fn object_with_a_nonexistent_owner_is_collected() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(owned_config_map("b", "nobody"))]);
    reconcile_until_idle(&mut state);
    assert!(state.get(&key("ConfigMap", "b")).is_none());
}

#[test]
fn one_existing_owner_keeps_a_dependent() {
    let mut state = cluster();
    let mut object = owned_config_map("c", "a");
    let other = meta(&owned_config_map("x", "b")).owner_references.clone();
    meta_mut(&mut object).owner_references.extend(other);
    run(
        &mut state,
        1,
        vec![put(config_map("a", "1")), put(config_map("b", "1")), put(object)],
    );
    run(&mut state, 2, vec![delete("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    // As in Kubernetes' garbage collector, the reference to the deleted owner is dropped.
    let left = meta(&get(&state, "ConfigMap", "c")).owner_references.clone();
    assert_eq!(left, meta(&owned_config_map("x", "b")).owner_references);
    run(&mut state, 3, vec![delete("ConfigMap", "b")]);
    reconcile_until_idle(&mut state);
    assert!(state.get(&key("ConfigMap", "c")).is_none());
}

#[test]
fn foreground_deletion_removes_the_owner_last() {
    let mut state = cluster_with_bound_pod("p");
    let mut child = pod("q");
    child.metadata.as_mut().unwrap().owner_references =
        meta(&owned_config_map("x", "a")).owner_references.clone();
    run(&mut state, 1, vec![put(config_map("a", "1")), put(from(child))]);
    run(&mut state, 2, vec![bind("q", "n1")]);
    run(
        &mut state,
        3,
        vec![delete_with("ConfigMap", "a", "Foreground", None)],
    );
    reconcile_until_idle(&mut state);
    assert!(meta(&get(&state, "ConfigMap", "a")).deletion_timestamp.is_some());
    assert!(meta(&get(&state, "Pod", "q")).deletion_timestamp.is_some());
    assert_applied(&state.apply(&report_cleaned_up(4, "q", "n1")));
    reconcile_until_idle(&mut state);
    assert!(state.get(&key("ConfigMap", "a")).is_none());
}

#[test]
fn foreground_deletion_keeps_dependents_with_another_owner() {
    let mut state = cluster();
    let mut object = owned_config_map("c", "a");
    let other = meta(&owned_config_map("x", "b")).owner_references.clone();
    meta_mut(&mut object).owner_references.extend(other);
    run(
        &mut state,
        1,
        vec![put(config_map("a", "1")), put(config_map("b", "1")), put(object)],
    );
    run(
        &mut state,
        2,
        vec![delete_with("ConfigMap", "a", "Foreground", None)],
    );
    reconcile_until_idle(&mut state);
    assert!(state.get(&key("ConfigMap", "a")).is_none());
    assert_eq!(meta(&get(&state, "ConfigMap", "c")).deletion_timestamp, None);
}

#[test]
fn ownership_cycle_does_not_block_foreground_deletion() {
    for level in [state::SCHEMA_LEVEL_MIN, state::SCHEMA_LEVEL] {
        let mut state = cluster();
        raise_level(&mut state, level);
        let circle = [("a", "c"), ("b", "a"), ("c", "b")];
        let circle = circle.map(|(name, owner)| put(owned_config_map(name, owner)));
        run(&mut state, 1, circle.to_vec());
        run(
            &mut state,
            2,
            vec![delete_with("ConfigMap", "a", "Foreground", None)],
        );
        reconcile_until_idle(&mut state);
        assert_eq!(state.count(model::Kind::ConfigMap), 0);
    }
}

#[test]
fn immortal_namespace_does_not_block_garbage_collection() {
    let mut state = cluster();
    let mut default = namespace("default");
    let lost = meta(&owned_config_map("x", "nobody")).owner_references.clone();
    meta_mut(&mut default).uid.clear();
    meta_mut(&mut default).owner_references = lost;
    run(
        &mut state,
        1,
        vec![put(default), put(owned_config_map("b", "nobody"))],
    );
    reconcile_until_idle(&mut state);
    assert!(state.get(&key("ConfigMap", "b")).is_none());
}

#[test]
fn orphan_deletion_keeps_dependents() {
    let mut state = cluster();
    run(
        &mut state,
        1,
        vec![put(config_map("a", "1")), put(owned_config_map("b", "a"))],
    );
    run(&mut state, 2, vec![delete_with("ConfigMap", "a", "Orphan", None)]);
    reconcile_until_idle(&mut state);
    assert!(meta(&get(&state, "ConfigMap", "b")).owner_references.is_empty());
}

#[test]
fn deleting_a_namespace_deletes_its_contents() {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    let mut inside = pod("p");
    inside.metadata.as_mut().unwrap().namespace = "prod".to_owned();
    let mut data = config_map("a", "1");
    meta_mut(&mut data).namespace = "prod".to_owned();
    run(
        &mut state,
        1,
        vec![
            put(namespace("prod")),
            put(from(inside)),
            put(data),
            put(config_map("b", "1")),
        ],
    );
    let mut placed = bind("p", "n1");
    if let Op::Bind(bind) = &mut placed {
        bind.pod.as_mut().unwrap().namespace = "prod".to_owned();
    }
    run(&mut state, 2, vec![placed]);
    run(&mut state, 3, vec![delete("Namespace", "prod")]);
    reconcile_until_idle(&mut state);
    assert!(
        state.get(&key("Namespace", "prod")).is_some(),
        "its pod is still terminating"
    );
    let remove = Remove {
        key: Some(key("Namespace", "prod")),
        ..Default::default()
    };
    assert_eq!(
        expect_rejection(&state.apply(&transaction(4, vec![Op::Remove(remove)]))).0,
        "Conflict"
    );
    assert_applied(&state.apply(&report_cleaned_up(5, "p", "n1")));
    reconcile_until_idle(&mut state);
    assert!(state.get(&key("Namespace", "prod")).is_none());
    assert!(
        state.get(&key("ConfigMap", "b")).is_some(),
        "other namespaces are left alone"
    );
}

#[test]
fn default_namespace_cannot_be_deleted() {
    let mut state = cluster();
    assert_eq!(
        expect_rejection(&state.apply(&transaction(1, vec![delete("Namespace", "default")]))).0,
        "Forbidden"
    );
}

#[test]
fn owned_by_skips_interleaved_pods() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(config_map("owner", "1"))]);
    let owners = meta(&owned_config_map("any", "owner")).owner_references.clone();
    for (name, is_owned) in [("a", true), ("b", false), ("c", true), ("d", true), ("e", false)] {
        let mut pod = from(pod(name));
        if is_owned {
            meta_mut(&mut pod).owner_references.clone_from(&owners);
        }
        run(&mut state, 1, vec![put(pod)]);
    }
    let found = state.owned_by(&uid("owner")).map(|pod| meta(&pod).name.clone());
    assert_eq!(found.collect::<Vec<_>>(), ["a", "c", "d"]);
}

//! Finalizers keep a terminating object until all of them are removed.

use model::object::{from, meta, meta_mut};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Apply, DeleteOp};
use proto::v1::Object;
use reconcile::{Lease, NodeLiveness};
use state::{ChangeType, SCHEMA_LEVEL, State, invariant};

use crate::simulation::Cluster;
use crate::support::*;

fn with_finalizers(mut object: Object, finalizers: &[&str]) -> Object {
    meta_mut(&mut object).finalizers = finalizers.iter().map(|name| (*name).to_owned()).collect();
    object
}

fn foreground(kind: &str, name: &str) -> Op {
    Op::Delete(DeleteOp {
        key: Some(key(kind, name)),
        propagation: "Foreground".to_owned(),
        ..Default::default()
    })
}

fn cluster_at_newest_level() -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    state
}

fn finalizers(state: &State, kind: &str, name: &str) -> Vec<String> {
    meta(&get(state, kind, name)).finalizers.clone()
}

fn exists(state: &State, kind: &str, name: &str) -> bool {
    state.get(&key(kind, name)).is_some()
}

#[test]
fn object_is_removed_with_its_last_finalizer() {
    let mut state = cluster_at_newest_level();
    let names = ["example.com/a", "example.com/b"];
    run(
        &mut state,
        1,
        vec![put(with_finalizers(config_map("a", "1"), &names))],
    );
    run(&mut state, 2000, vec![delete("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    assert_eq!(
        meta(&get(&state, "ConfigMap", "a")).deletion_timestamp,
        Some(time(2000))
    );
    let revision = state.revision();
    run(&mut state, 3000, vec![delete("ConfigMap", "a")]);
    assert_eq!(state.revision(), revision, "a second delete changes nothing");
    let more = with_finalizers(config_map("a", "1"), &["example.com/a", "example.com/c"]);
    let (reason, message) = expect_rejection(&state.apply(&transaction(4, vec![put(more)])));
    assert_eq!(reason, "Forbidden");
    assert!(message.contains("example.com/c"), "{message}");
    run(
        &mut state,
        5,
        vec![put(with_finalizers(config_map("a", "2"), &["example.com/b"]))],
    );
    reconcile_until_idle(&mut state);
    assert_eq!(finalizers(&state, "ConfigMap", "a"), ["example.com/b"]);
    let last = Op::Apply(Box::new(Apply {
        object: Some(config_map("a", "3")),
        manager: "ctl".to_owned(),
        said: Some(config_map("a", "3")),
    }));
    let outcome = state.apply(&transaction(6, vec![last]));
    let happened: Vec<ChangeType> = outcome.changes.iter().map(|change| change.change_type).collect();
    assert_eq!(happened, [ChangeType::Modified, ChangeType::Deleted]);
    // The reply contains the object's last version.
    let Some(Reply::Applied(answer)) = &outcome.reply.reply else {
        panic!("{:?}", outcome.reply);
    };
    assert_eq!(answer.objects.len(), 1);
    assert_eq!(meta(&answer.objects[0]).name, "a");
    assert!(!exists(&state, "ConfigMap", "a"));
    invariant::check(&state).unwrap();
}

#[test]
fn finalizers_of_a_live_object_can_change() {
    let mut state = cluster_at_newest_level();
    for names in [&["example.com/a"][..], &["example.com/b", "example.com/a"], &[]] {
        run(
            &mut state,
            1,
            vec![put(with_finalizers(config_map("a", "1"), names))],
        );
        assert_eq!(finalizers(&state, "ConfigMap", "a"), names);
    }
}

#[test]
fn background_deletion_collects_dependents_after_finalizers() {
    let mut state = cluster_at_newest_level();
    let owner = with_finalizers(config_map("a", "1"), &["example.com/a"]);
    run(&mut state, 1, vec![put(owner), put(owned_config_map("b", "a"))]);
    run(&mut state, 2, vec![delete("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    assert!(exists(&state, "ConfigMap", "b"));
    run(&mut state, 3, vec![put(config_map("a", "1"))]);
    reconcile_until_idle(&mut state);
    assert!(!exists(&state, "ConfigMap", "b"));
}

#[test]
fn foreground_deletion_waits_for_dependents_and_finalizers() {
    let mut state = cluster_at_newest_level();
    let owner = with_finalizers(config_map("a", "1"), &["example.com/a"]);
    let child = with_finalizers(owned_config_map("b", "a"), &["example.com/b"]);
    run(&mut state, 1, vec![put(owner), put(child)]);
    run(&mut state, 2, vec![foreground("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    let both = ["example.com/a", "foregroundDeletion"];
    assert_eq!(finalizers(&state, "ConfigMap", "a"), both);
    assert!(meta(&get(&state, "ConfigMap", "b")).deletion_timestamp.is_some());
    // After its own finalizer is removed, it still waits for its dependent.
    run(
        &mut state,
        3,
        vec![put(with_finalizers(
            config_map("a", "1"),
            &["foregroundDeletion"],
        ))],
    );
    reconcile_until_idle(&mut state);
    assert!(exists(&state, "ConfigMap", "a"));
    run(&mut state, 4, vec![put(owned_config_map("b", "a"))]);
    assert!(!exists(&state, "ConfigMap", "b"));
    reconcile_until_idle(&mut state);
    assert!(!exists(&state, "ConfigMap", "a"));
}

#[test]
fn foreground_deletion_waits_only_for_blocking_dependents() {
    let mut state = cluster_at_newest_level();
    let mut child = with_finalizers(owned_config_map("b", "a"), &["example.com/b"]);
    meta_mut(&mut child).owner_references[0].block_owner_deletion = None;
    run(&mut state, 1, vec![put(config_map("a", "1")), put(child)]);
    run(&mut state, 2, vec![foreground("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    assert!(!exists(&state, "ConfigMap", "a"));
    assert!(meta(&get(&state, "ConfigMap", "b")).deletion_timestamp.is_some());
}

/// As in Kubernetes, a second deletion in the background stops waiting for dependents.
#[test]
fn background_deletion_overrides_foreground_deletion() {
    let mut state = cluster_at_newest_level();
    let child = with_finalizers(owned_config_map("b", "a"), &["example.com/b"]);
    run(&mut state, 1, vec![put(config_map("a", "1")), put(child)]);
    run(&mut state, 2, vec![foreground("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    assert_eq!(finalizers(&state, "ConfigMap", "a"), ["foregroundDeletion"]);
    run(&mut state, 3, vec![delete("ConfigMap", "a")]);
    assert!(!exists(&state, "ConfigMap", "a"));
    assert!(exists(&state, "ConfigMap", "b"));
}

/// Members at level 4 do not know the `foregroundDeletion` finalizer.
#[test]
fn foreground_deletion_uses_no_finalizer_below_level_5() {
    let mut state = cluster();
    let child = pod("q");
    let mut child = from(child);
    meta_mut(&mut child).owner_references = meta(&owned_config_map("x", "a")).owner_references.clone();
    assert_applied(&state.apply(&join(0, "n1")));
    run(&mut state, 1, vec![put(config_map("a", "1")), put(child)]);
    run(&mut state, 2, vec![bind("q", "n1")]);
    run(&mut state, 3, vec![foreground("ConfigMap", "a")]);
    reconcile_until_idle(&mut state);
    assert!(finalizers(&state, "ConfigMap", "a").is_empty());
    // A deletion that began before the level rose still completes.
    raise_level(&mut state, SCHEMA_LEVEL);
    assert_applied(&state.apply(&report_cleaned_up(4, "q", "n1")));
    reconcile_until_idle(&mut state);
    assert!(!exists(&state, "ConfigMap", "a"));
}

#[test]
fn empty_namespace_waits_for_its_finalizers() {
    let mut state = cluster_at_newest_level();
    let mut inside = with_finalizers(config_map("a", "1"), &["example.com/a"]);
    meta_mut(&mut inside).namespace = "prod".to_owned();
    let mut free = inside.clone();
    meta_mut(&mut free).finalizers.clear();
    let around = with_finalizers(namespace("prod"), &["example.com/ns"]);
    run(&mut state, 1, vec![put(around), put(inside)]);
    run(&mut state, 2, vec![delete("Namespace", "prod")]);
    reconcile_until_idle(&mut state);
    run(&mut state, 3, vec![put(free)]);
    reconcile_until_idle(&mut state);
    assert!(exists(&state, "Namespace", "prod"));
    run(&mut state, 4, vec![put(namespace("prod"))]);
    assert!(!exists(&state, "Namespace", "prod"));
}

#[test]
fn terminated_pod_stays_for_its_finalizers() {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    let named = |name: &str| with_finalizers(from(pod(name)), &["example.com/a"]);
    run(&mut state, 1, vec![put(named("bound")), put(named("free"))]);
    run(&mut state, 2, vec![bind("bound", "n1")]);
    raise_level(&mut state, SCHEMA_LEVEL);
    run(&mut state, 3, vec![delete("Pod", "bound"), delete("Pod", "free")]);
    let refusal = expect_rejection(&state.apply(&transaction(4, vec![bind("free", "n1")])));
    assert_eq!(refusal.0, "Conflict");
    run(&mut state, 5, vec![put(from(pod("free")))]);
    assert!(!exists(&state, "Pod", "free"));
    // Removing the finalizer does not remove a pod whose containers may still run.
    let mut other = state.clone();
    run(&mut other, 6, vec![put(from(pod("bound")))]);
    assert!(exists(&other, "Pod", "bound"));
    assert_applied(&other.apply(&report_cleaned_up(7, "bound", "n1")));
    assert!(!exists(&other, "Pod", "bound"));
    for _ in 0..2 {
        assert_applied(&state.apply(&report_cleaned_up(7, "bound", "n1")));
        reconcile_until_idle(&mut state);
        let ended = get_pod(&state, "bound");
        assert_eq!(ended.status.unwrap().phase, "Failed");
    }
    run(&mut state, 8, vec![put(from(pod("bound")))]);
    assert!(!exists(&state, "Pod", "bound"));
}

#[test]
fn pods_of_a_lost_node_are_replaced_and_stay_for_their_finalizers() {
    let mut cluster = Cluster::new(&["n1", "n2"]);
    raise_level(&mut cluster.state, SCHEMA_LEVEL);
    let mut web = deployment("web", 2, "web:1");
    let template = web.spec.as_mut().unwrap().template.as_mut().unwrap();
    template.metadata.get_or_insert_default().finalizers = vec!["example.com/a".to_owned()];
    cluster.put(from(web));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (2, 2));
    cluster.stop_heartbeats("n1");
    cluster.converge(|_| {});
    let ready_on_n2 = |cluster: &Cluster| {
        let pods = cluster.pods();
        let there = |pod: &&proto::v1::Pod| {
            let meta = pod.metadata.as_ref().unwrap();
            pod.spec.as_ref().unwrap().node_name == "n2" && meta.deletion_timestamp.is_none()
        };
        pods.iter().filter(there).count()
    };
    assert_eq!(ready_on_n2(&cluster), 2);
    assert_eq!(cluster.pods().len(), 3, "the lost one is kept");
    // Neither the node's return nor its deletion removes the pod, and the leader does not keep writing.
    cluster.resume_heartbeats("n1");
    cluster.converge(|_| {});
    let command = transaction(cluster.now, vec![delete("Node", "n1")]);
    assert!(cluster.apply(&command));
    cluster.converge(|_| {});
    let revision = cluster.state.revision();
    let world = NodeLiveness {
        leases: [("n2".to_owned(), Lease::Live)].into(),
        ..NodeLiveness::default()
    };
    assert_eq!(full_reconcile(&cluster.state, cluster.now, &world), []);
    assert_eq!(cluster.state.revision(), revision);
    assert_eq!(cluster.pods().len(), 3);
    let lost = cluster
        .pods()
        .into_iter()
        .find(|pod| pod.metadata.as_ref().unwrap().deletion_timestamp.is_some());
    let mut lost = from(lost.unwrap());
    meta_mut(&mut lost).finalizers.clear();
    cluster.put(lost);
    assert_eq!(cluster.pods().len(), 2);
}

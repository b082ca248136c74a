//! PersistentVolumeClaims are bound with their first pod, and keep later pods on the volume's node.

mod reclaim;
mod static_volumes;

use std::collections::BTreeMap;

use model::kinds::storage_class;
use model::object::{self, from};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, DeleteOp, NodeStatusUpdate, Remove, StatusBatch, command::Kind as Body};
use proto::v1::persistent_volume_spec::Source as VolumeSource;
use proto::v1::volume::Source;
use proto::v1::{
    EphemeralVolumeSource, HostPathVolumeSource, LocalVolumeSource, NodeSelector, NodeSelectorRequirement,
    NodeSelectorTerm, NodeStatus, NodeSystemInfo, NodeVolume, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeClaimSpec, PersistentVolumeClaimTemplate, PersistentVolumeClaimVolumeSource,
    PersistentVolumeSpec, Pod, Quantity, Volume, VolumeNodeAffinity, VolumeResources,
};
use state::node_view::items;
use state::{SCHEMA_LEVEL, State};

use crate::support::*;

/// Builds the status report of an agent at the current schema level.
pub(crate) fn node_report(now: i64, name: &str, change: impl FnOnce(&mut NodeStatus)) -> Command {
    let mut command = node_status(now, name, &[("cpu", "4"), ("memory", "4Gi")]);
    let Some(Body::Status(StatusBatch { nodes, .. })) = &mut command.kind else {
        panic!("{command:?}");
    };
    let NodeStatusUpdate { status, .. } = &mut nodes[0];
    let status = status.as_mut().unwrap();
    status.node_info = Some(NodeSystemInfo {
        schema_level: SCHEMA_LEVEL,
        ..Default::default()
    });
    change(status);
    command
}

pub(crate) fn cluster_with_nodes(names: &[&str]) -> State {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for name in names {
        assert_applied(&state.apply(&join(0, name)));
        assert_applied(&state.apply(&node_report(0, name, |_| {})));
        make_ready(&mut state, name);
    }
    reconcile_until_idle(&mut state);
    state
}

pub(crate) fn storage_class(
    name: &str,
    change: impl FnOnce(&mut proto::v1::StorageClass),
) -> proto::v1::Object {
    let mut class = storage_class::local_class(name);
    class.metadata.get_or_insert_default().uid = uid(&format!("class-{name}"));
    change(&mut class);
    from(class)
}

pub(crate) fn claim(name: &str, size: &str) -> PersistentVolumeClaim {
    let size = Quantity {
        text: size.to_owned(),
    };
    PersistentVolumeClaim {
        metadata: Some(proto::v1::ObjectMeta {
            uid: uid(&format!("claim-{name}")),
            ..meta(name)
        }),
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: vec!["ReadWriteOnce".to_owned()],
            resources: Some(VolumeResources {
                requests: [("storage".to_owned(), size)].into(),
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn pod_with_claims(name: &str, claims: &[&str]) -> Pod {
    let mut pod = pod(name);
    let volumes = claims.iter().map(|claim| Volume {
        name: (*claim).to_owned(),
        source: Some(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
            claim_name: (*claim).to_owned(),
            ..Default::default()
        })),
    });
    pod.spec.as_mut().unwrap().volumes = volumes.collect();
    pod
}

/// Schedules all pods. Returns the reasons of the unschedulable ones.
pub(crate) fn schedule_all(state: &mut State) -> Vec<String> {
    for _ in 0..10 {
        let (commands, unplaced) = full_schedule(state, 100_000);
        let before = state.revision();
        for command in commands {
            state.apply(&command);
            state::invariant::check(state).unwrap();
        }
        if state.revision() == before {
            return unplaced;
        }
    }
    panic!("scheduling never converges");
}

fn node_of(state: &State, name: &str) -> String {
    get_pod(state, name).spec.unwrap().node_name
}

pub(crate) fn volumes(state: &State) -> Vec<PersistentVolume> {
    let all = state.list(model::Kind::PersistentVolume, None, None);
    all.filter_map(object::into).collect()
}

pub(crate) fn phase(volume: &PersistentVolume) -> (&str, bool) {
    let is_terminating = volume.metadata.as_ref().unwrap().deletion_timestamp.is_some();
    (&volume.status.as_ref().unwrap().phase, is_terminating)
}

fn volume_report(node: &str, uid: &str, removed: bool) -> Command {
    let volume = NodeVolume {
        uid: uid.to_owned(),
        removed,
        ..NodeVolume::default()
    };
    node_report(2, node, |status| status.volumes = vec![volume])
}

fn removals(state: &State) -> usize {
    items(state, "n1")
        .iter()
        .filter(|item| item.key.starts_with("PersistentVolume/"))
        .count()
}

#[test]
fn all_pods_of_a_claim_run_on_the_node_of_the_first() {
    let mut state = cluster_with_nodes(&["n1", "n2", "n3"]);
    run(&mut state, 1, vec![put(from(pod_with_claims("a", &["db"])))]);
    assert_eq!(
        schedule_all(&mut state),
        ["pvc/db: it does not exist; the pod waits for it"]
    );
    run(&mut state, 1, vec![put(from(claim("db", "10Gi")))]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    let home = node_of(&state, "a");
    let volume = volumes(&state).remove(0);
    assert_eq!(
        model::kinds::persistent_volume::node_name(&volume),
        Some(home.as_str())
    );
    for name in ["b", "c", "d"] {
        run(&mut state, 1, vec![put(from(pod_with_claims(name, &["db"])))]);
        assert_eq!(schedule_all(&mut state), [""; 0]);
        assert_eq!(node_of(&state, name), home);
    }
    assert_eq!(volumes(&state).len(), 1);
    // A binding that ignores the volume's node is rejected.
    run(&mut state, 1, vec![put(from(pod_with_claims("e", &["db"])))]);
    let other = if home == "n1" { "n2" } else { "n1" };
    let (reason, message) = expect_rejection(&state.apply(&transaction(2, vec![bind("e", other)])));
    assert_eq!(reason, "Conflict");
    assert!(
        message.ends_with(&format!("pvc/db: its data are on {home}")),
        "{message}"
    );
    // The pod as its node receives it.
    let result = state.resolve_volumes(get_pod(&state, "a"));
    let Some(Source::PersistentVolumeClaim(source)) = &result.spec.unwrap().volumes[0].source else {
        panic!("no claim");
    };
    assert_eq!(source.volume.as_ref().unwrap().uid, volume.metadata.unwrap().uid);
}

#[test]
fn ephemeral_claim_is_created_and_deleted_with_its_pod() {
    let mut state = cluster_with_nodes(&["n1"]);
    let bringing = |name: &str, id: &str| {
        let mut pod = pod(name);
        pod.metadata.as_mut().unwrap().uid = uid(id);
        pod.spec.as_mut().unwrap().volumes = vec![Volume {
            name: "work".to_owned(),
            source: Some(Source::Ephemeral(EphemeralVolumeSource {
                volume_claim_template: Some(PersistentVolumeClaimTemplate {
                    metadata: None,
                    spec: claim("x", "1Gi").spec,
                }),
            })),
        }];
        put(from(pod))
    };
    let volume_of = |state: &State, pod: &str| {
        let result = state.resolve_volumes(get_pod(state, pod)).spec.unwrap();
        match &result.volumes[0].source {
            Some(Source::PersistentVolumeClaim(source)) => source.volume.clone().unwrap().uid,
            other => panic!("{other:?}"),
        }
    };
    run(&mut state, 1, vec![bringing("a", "first")]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    assert!(state.contains(&key("PersistentVolumeClaim", "a-work")));
    let first = volume_of(&state, "a");

    // A new pod of the same name gets a fresh volume, however soon it is created.
    run(&mut state, 2, vec![delete("Pod", "a")]);
    assert_applied(&state.apply(&report_cleaned_up(2, "first", "n1")));
    run(&mut state, 3, vec![bringing("a", "second")]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    assert_ne!(volume_of(&state, "a"), first);
    run(&mut state, 4, vec![delete("Pod", "a")]);
    assert_applied(&state.apply(&report_cleaned_up(4, "second", "n1")));
    reconcile_until_idle(&mut state);
    assert!(!state.contains(&key("PersistentVolumeClaim", "a-work")));

    // The pod does not use an existing claim of that name.
    run(
        &mut state,
        5,
        vec![put(from(claim("b-work", "1Gi"))), bringing("b", "third")],
    );
    let waits = schedule_all(&mut state);
    assert!(
        waits[0].starts_with("pvc/b-work: it is not owned by the pod"),
        "{waits:?}"
    );
}

#[test]
fn replicas_with_a_new_shared_claim_start_on_one_node() {
    let mut state = cluster_with_nodes(&["n1", "n2", "n3"]);
    let mut set = deployment("web", 4, "web:1");
    let template = set.spec.as_mut().unwrap().template.as_mut().unwrap();
    template.spec = pod_with_claims("x", &["files"]).spec;
    run(
        &mut state,
        1,
        vec![put(from(claim("files", "1Gi"))), put(from(set))],
    );
    reconcile_until_idle(&mut state);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    let pods = state
        .list(model::Kind::Pod, None, None)
        .filter_map(object::into::<Pod>);
    let mut there: BTreeMap<String, usize> = BTreeMap::new();
    for pod in pods {
        *there.entry(pod.spec.unwrap().node_name).or_default() += 1;
    }
    assert_eq!(there.into_values().collect::<Vec<_>>(), [4]);
}

#[test]
fn deletion_waits_for_the_pods_and_then_for_the_node() {
    let mut state = cluster_with_nodes(&["n1"]);
    run(
        &mut state,
        1,
        vec![
            put(from(claim("db", "1Gi"))),
            put(from(pod_with_claims("a", &["db"]))),
        ],
    );
    schedule_all(&mut state);
    let uid_of_volume = volumes(&state)[0].metadata.clone().unwrap().uid;
    run(&mut state, 2, vec![delete("PersistentVolumeClaim", "db")]);
    reconcile_until_idle(&mut state);
    assert!(state.contains(&key("PersistentVolumeClaim", "db")));
    let early = Op::Remove(Remove {
        key: Some(key("PersistentVolumeClaim", "db")),
        uid: String::new(),
    });
    expect_rejection(&state.apply(&transaction(2, vec![early])));
    // A report of an unrequested removal changes nothing.
    assert_applied(&state.apply(&volume_report("n1", &uid_of_volume, true)));
    assert_eq!(
        (phase(&volumes(&state)[0]), removals(&state)),
        (("Bound", false), 0)
    );
    run(&mut state, 3, vec![delete("Pod", "a")]);
    assert_applied(&state.apply(&report_cleaned_up(3, "a", "n1")));
    reconcile_until_idle(&mut state);
    assert!(!state.contains(&key("PersistentVolumeClaim", "db")));
    assert_eq!(
        (phase(&volumes(&state)[0]), removals(&state)),
        (("Released", true), 1)
    );
    // A new claim of the same name gets a new volume.
    let mut again = claim("db", "1Gi");
    again.metadata.as_mut().unwrap().uid = uid("second");
    run(
        &mut state,
        4,
        vec![put(from(again)), put(from(pod_with_claims("b", &["db"])))],
    );
    schedule_all(&mut state);
    assert_eq!(volumes(&state).len(), 2);
    assert_applied(&state.apply(&volume_report("n1", &uid_of_volume, true)));
    assert_eq!((volumes(&state).len(), removals(&state)), (1, 0));
    assert_ne!(volumes(&state)[0].metadata.as_ref().unwrap().uid, uid_of_volume);
}

#[test]
fn retained_volume_is_reused_after_claim_ref_is_cleared() {
    let mut state = cluster_with_nodes(&["n1", "n2"]);
    let kept = storage_class("kept", |class| "Retain".clone_into(&mut class.reclaim_policy));
    run(&mut state, 0, vec![put(kept)]);
    let mut first = claim("db", "1Gi");
    first.spec.as_mut().unwrap().storage_class_name = Some("kept".to_owned());
    run(
        &mut state,
        1,
        vec![put(from(first)), put(from(pod_with_claims("a", &["db"])))],
    );
    schedule_all(&mut state);
    let home = node_of(&state, "a");
    run(
        &mut state,
        2,
        vec![delete("Pod", "a"), delete("PersistentVolumeClaim", "db")],
    );
    assert_applied(&state.apply(&report_cleaned_up(3, "a", &home)));
    reconcile_until_idle(&mut state);
    let mut volume = volumes(&state).remove(0);
    assert_eq!((phase(&volume), removals(&state)), (("Released", false), 0));
    let mut second = claim("new", "1Gi");
    second.spec.as_mut().unwrap().volume_name = volume.metadata.as_ref().unwrap().name.clone();
    run(
        &mut state,
        4,
        vec![put(from(second)), put(from(pod_with_claims("b", &["new"])))],
    );
    let result = schedule_all(&mut state);
    assert!(result[0].contains("is reserved for another claim"), "{result:?}");
    volume.spec.as_mut().unwrap().claim_ref = None;
    run(&mut state, 5, vec![put(from(volume))]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    assert_eq!(node_of(&state, "b"), home);
    assert_eq!(phase(&volumes(&state)[0]), ("Bound", false));
}

#[test]
fn volume_is_provisioned_only_by_its_nodes_report() {
    let mut state = cluster_with_nodes(&["n1", "n2"]);
    run(
        &mut state,
        1,
        vec![
            put(from(claim("db", "1Gi"))),
            put(from(pod_with_claims("a", &["db"]))),
        ],
    );
    schedule_all(&mut state);
    let home = node_of(&state, "a");
    let other = if home == "n1" { "n2" } else { "n1" };
    let uid = volumes(&state)[0].metadata.clone().unwrap().uid;
    let is_made = |state: &State| volumes(state)[0].status.as_ref().unwrap().made;
    let result = |state: &State| state.pod_versions_on(&home).next().unwrap().1;
    let before = result(&state);
    assert_applied(&state.apply(&volume_report(other, &uid, false)));
    assert!(!is_made(&state));
    assert_applied(&state.apply(&volume_report(&home, &uid, false)));
    assert!(is_made(&state));
    assert!(result(&state) > before, "the agent waits for that");
    assert_applied(&state.apply(&node_report(9, &home, |_| {})));
    assert!(is_made(&state), "a node that does not list it has lost it");
    // The volume stays after its node is deleted, because the node may join again.
    let delete_pod = Op::Delete(DeleteOp {
        key: Some(key("Pod", "a")),
        grace_period_seconds: Some(0),
        ..Default::default()
    });
    run(&mut state, 5, vec![delete_pod, delete("Node", &home)]);
    run(&mut state, 6, vec![put(from(pod_with_claims("b", &["db"])))]);
    let result = schedule_all(&mut state);
    assert!(
        result[0].contains("no longer a node of the cluster"),
        "{result:?}"
    );
    assert_eq!(volumes(&state).len(), 1);
}

#[test]
fn pending_claim_reports_a_missing_storage_class() {
    let mut state = cluster_with_nodes(&["n1"]);
    let mut odd = claim("db", "1Gi");
    odd.spec.as_mut().unwrap().storage_class_name = Some("fast".to_owned());
    run(
        &mut state,
        1,
        vec![put(from(odd)), put(from(pod_with_claims("a", &["db"])))],
    );
    let result = schedule_all(&mut state);
    let wanted =
        "pvc/db: there is no StorageClass fast, only local, standard: `ctl create storageclass fast`";
    assert!(result[0].starts_with(wanted), "{result:?}");
    run(&mut state, 2, vec![put(storage_class("fast", |_| {}))]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
}

#[test]
fn reapplied_claim_keeps_its_volume_and_can_grow() {
    let mut state = cluster_with_nodes(&["n1"]);
    run(
        &mut state,
        1,
        vec![
            put(from(claim("db", "1Gi"))),
            put(from(pod_with_claims("a", &["db"]))),
        ],
    );
    schedule_all(&mut state);
    run(&mut state, 2, vec![put(from(claim("db", "2Gi")))]);
    let claim: PersistentVolumeClaim = object::into(get(&state, "PersistentVolumeClaim", "db")).unwrap();
    let name = volumes(&state)[0].metadata.as_ref().unwrap().name.clone();
    assert_eq!(claim.spec.unwrap().volume_name, name);
    let status = claim.status.unwrap();
    assert_eq!(
        (status.phase.as_str(), status.capacity["storage"].text.as_str()),
        ("Bound", "2Gi")
    );
}

#[test]
fn immediate_read_write_once_pod_claim_serves_one_pod() {
    let mut state = cluster_with_nodes(&["n1"]);
    let mut alone = claim("db", "1Gi");
    let spec = alone.spec.as_mut().unwrap();
    spec.access_modes = vec!["ReadWriteOncePod".to_owned()];
    spec.storage_class_name = Some("now".to_owned());
    let now = storage_class("now", |class| {
        "Immediate".clone_into(&mut class.volume_binding_mode)
    });
    run(&mut state, 1, vec![put(now), put(from(alone))]);
    reconcile_until_idle(&mut state);
    assert_eq!(volumes(&state).len(), 1);
    run(&mut state, 2, vec![put(from(pod_with_claims("a", &["db"])))]);
    assert_eq!(schedule_all(&mut state), [""; 0]);
    run(&mut state, 3, vec![put(from(pod_with_claims("b", &["db"])))]);
    assert_eq!(
        schedule_all(&mut state),
        ["pvc/db: pod/a uses it, and it is for one pod (ReadWriteOncePod)"]
    );
    run(&mut state, 4, vec![delete("Pod", "a")]);
    assert_applied(&state.apply(&report_cleaned_up(5, "a", "n1")));
    assert_eq!(schedule_all(&mut state), [""; 0]);
}

#[test]
fn immediate_claim_uses_the_node_with_most_storage() {
    let mut state = cluster_with_nodes(&["n1", "n2"]);
    for (name, size) in [("n1", "10Gi"), ("n2", "100Gi")] {
        let disk = Quantity {
            text: size.to_owned(),
        };
        let says = node_report(1, name, |status| {
            status.allocatable.insert("ephemeral-storage".to_owned(), disk);
        });
        assert_applied(&state.apply(&says));
        make_ready(&mut state, name);
    }
    let now = storage_class("now", |class| {
        "Immediate".clone_into(&mut class.volume_binding_mode);
        class.parameters.insert("backing".to_owned(), "image".to_owned());
    });
    run(&mut state, 1, vec![put(now)]);
    for (name, size, node) in [("a", "50Gi", "n2"), ("b", "45Gi", "n2"), ("c", "1Gi", "n1")] {
        let mut claim = claim(name, size);
        claim.spec.as_mut().unwrap().storage_class_name = Some("now".to_owned());
        run(
            &mut state,
            2,
            vec![put(from(claim)), put(from(pod_with_claims(name, &[name])))],
        );
        reconcile_until_idle(&mut state);
        assert_eq!(schedule_all(&mut state), [""; 0]);
        assert_eq!(node_of(&state, name), node, "{name}");
        let result = state.resolve_volumes(get_pod(&state, name)).spec.unwrap();
        let Some(Source::PersistentVolumeClaim(source)) = &result.volumes[0].source else {
            panic!("{result:?}");
        };
        assert!(source.volume.as_ref().unwrap().image);
    }
}

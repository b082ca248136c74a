//! Per-pod claims of StatefulSets, default StorageClasses, and pods whose data is on a lost node.

use std::collections::BTreeMap;

use model::kinds::storage_class::DEFAULT;
use model::object::{self, from};
use proto::v1::volume::Source;
use proto::v1::{PersistentVolumeClaim, Pod, StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy};
use state::{SCHEMA_LEVEL, State};

use crate::simulation::Cluster;
use crate::support::*;
use crate::volumes::{
    claim, cluster_with_nodes, node_report, phase, pod_with_claims, schedule_all, storage_class, volumes,
};

/// Builds a StatefulSet whose pods each have a claim `data`.
fn set_with_claims(replicas: i32, size: &str, policy: [&str; 2]) -> StatefulSet {
    let mut set = stateful_set("my-db", replicas, "db:1");
    let spec = set.spec.as_mut().unwrap();
    let mut template = claim("data", size);
    template.metadata = Some(proto::v1::ObjectMeta {
        name: "data".to_owned(),
        ..Default::default()
    });
    spec.volume_claim_templates = vec![template];
    let [deleted, scaled] = policy.map(str::to_owned);
    spec.persistent_volume_claim_retention_policy = Some(StatefulSetPersistentVolumeClaimRetentionPolicy {
        when_deleted: deleted,
        when_scaled: scaled,
    });
    set
}

fn with_nodes(names: &[&str]) -> Cluster {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let mut cluster = Cluster::from_state(state, names);
    for name in names {
        assert!(cluster.apply(&node_report(cluster.now, name, |_| {})));
    }
    cluster
}

fn claims(state: &State) -> BTreeMap<String, PersistentVolumeClaim> {
    let all = state.list(model::Kind::PersistentVolumeClaim, None, None);
    let all = all.filter_map(object::into::<PersistentVolumeClaim>);
    all.map(|claim| (claim.metadata.as_ref().unwrap().name.clone(), claim))
        .collect()
}

fn pod_nodes(state: &State) -> Vec<(String, String)> {
    let pods = state
        .list(model::Kind::Pod, None, None)
        .filter_map(object::into::<Pod>);
    let homes = pods.map(|pod| (pod.metadata.unwrap().name, pod.spec.unwrap().node_name));
    homes.collect()
}

#[test]
fn stateful_set_pods_return_to_their_volumes() {
    let mut cluster = with_nodes(&["n1", "n2"]);
    cluster.put(from(set_with_claims(2, "1Gi", ["", ""])));
    cluster.converge(|_| {});
    let names: Vec<String> = claims(&cluster.state).into_keys().collect();
    assert_eq!(names, ["data-my-db-0", "data-my-db-1"]);
    let before = pod_nodes(&cluster.state);
    assert_ne!(before[0].1, before[1].1, "they are spread: {before:?}");
    let Some(Source::PersistentVolumeClaim(source)) =
        &get_pod(&cluster.state, "my-db-1").spec.unwrap().volumes[0].source
    else {
        panic!("no claim");
    };
    assert_eq!(source.claim_name, "data-my-db-1");
    // The pods find their data after a rollout, and after the set is recreated.
    let mut next = set_with_claims(2, "1Gi", ["", ""]);
    next.spec.as_mut().unwrap().template.as_mut().unwrap().spec = Some(pod_spec("db:2", &[]));
    cluster.put(from(next.clone()));
    cluster.converge(|_| {});
    assert_eq!(pod_nodes(&cluster.state), before);
    let now = cluster.now;
    assert!(cluster.apply(&transaction(now, vec![delete("StatefulSet", "my-db")])));
    cluster.converge(|_| {});
    assert_eq!(
        (pod_nodes(&cluster.state).len(), claims(&cluster.state).len()),
        (0, 2)
    );
    next.metadata.as_mut().unwrap().uid = uid("again");
    cluster.put(from(next));
    cluster.converge(|_| {});
    assert_eq!(pod_nodes(&cluster.state), before);
    assert_eq!(volumes(&cluster.state).len(), 2);
}

#[test]
fn claims_follow_template_size_and_retention_policy() {
    let mut cluster = with_nodes(&["n1", "n2"]);
    cluster.put(from(set_with_claims(3, "1Gi", ["Delete", "Delete"])));
    cluster.converge(|_| {});
    cluster.put(from(set_with_claims(3, "2Gi", ["Delete", "Delete"])));
    cluster.converge(|_| {});
    let sizes = |state: &State| {
        let sizes = volumes(state).into_iter();
        let sizes = sizes.map(|volume| volume.spec.unwrap().capacity["storage"].text.clone());
        sizes.collect::<Vec<_>>()
    };
    assert_eq!(sizes(&cluster.state), ["2Gi"; 3]);
    cluster.put(from(set_with_claims(1, "2Gi", ["Delete", "Delete"])));
    cluster.converge(|_| {});
    let names: Vec<String> = claims(&cluster.state).into_keys().collect();
    assert_eq!(names, ["data-my-db-0"]);
    let now = cluster.now;
    assert!(cluster.apply(&transaction(now, vec![delete("StatefulSet", "my-db")])));
    cluster.converge(|_| {});
    assert_eq!(claims(&cluster.state).len(), 0);
    // The nodes have not yet confirmed that the data is deleted.
    assert!(
        volumes(&cluster.state)
            .iter()
            .all(|volume| phase(volume) == ("Released", true))
    );
}

#[test]
fn retention_policy_ignores_a_claim_with_another_controller() {
    let mut cluster = with_nodes(&["n1"]);
    cluster.put(from(pod("operator")));
    cluster.put(from(set_with_claims(1, "1Gi", ["Delete", "Delete"])));
    cluster.converge(|_| {});
    let controller = proto::v1::OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: "operator".to_owned(),
        uid: uid("operator"),
        controller: Some(true),
        ..Default::default()
    };
    let mut claim = get(&cluster.state, "PersistentVolumeClaim", "data-my-db-0");
    let owners = &mut object::meta_mut(&mut claim).owner_references;
    assert_eq!(owners[0].controller.take(), Some(true));
    assert_eq!(owners[0].block_owner_deletion, Some(true));
    owners.push(controller.clone());
    cluster.put(claim);
    cluster.converge(|_| {});
    let claim = get(&cluster.state, "PersistentVolumeClaim", "data-my-db-0");
    assert_eq!(object::meta(&claim).owner_references, [controller]);
}

#[test]
fn deleted_claim_of_a_pending_pod_is_recreated() {
    let mut cluster = with_nodes(&[]);
    cluster.put(from(set_with_claims(1, "1Gi", ["", ""])));
    cluster.converge(|_| {});
    let uid_of = |state: &State| claims(state)["data-my-db-0"].metadata.clone().unwrap().uid;
    let before = uid_of(&cluster.state);
    let now = cluster.now;
    let gone = transaction(now, vec![delete("PersistentVolumeClaim", "data-my-db-0")]);
    assert!(cluster.apply(&gone));
    cluster.converge(|_| {});
    assert_ne!(uid_of(&cluster.state), before);
}

#[test]
fn pod_with_local_data_is_not_moved_off_a_lost_node() {
    let mut cluster = with_nodes(&["n1", "n2", "n3"]);
    let mut web = deployment("web", 1, "web:1");
    web.spec.as_mut().unwrap().template.as_mut().unwrap().spec = pod_with_claims("x", &["files"]).spec;
    cluster.put(from(claim("files", "1Gi")));
    cluster.put(from(web));
    cluster.converge(|_| {});
    let before = pod_nodes(&cluster.state);
    let node = before[0].1.clone();
    cluster.stop_heartbeats(&node);
    cluster.converge(|_| {});
    assert_eq!(pod_nodes(&cluster.state), before, "it could go nowhere else");
    cluster.resume_heartbeats(&node);
    cluster.converge(|_| {});
    assert_eq!(
        (pod_nodes(&cluster.state), cluster.active_and_ready()),
        (before, (1, 1))
    );
    cluster.stop_heartbeats(&node);
    cluster.converge(|_| {});
    let now = cluster.now;
    assert!(cluster.apply(&transaction(now, vec![delete("Node", &node)])));
    cluster.converge(|_| {});
    assert_eq!(
        pod_nodes(&cluster.state)[0].1,
        "",
        "its data may come back under that name"
    );
    assert!(cluster.apply(&transaction(now, vec![delete("PersistentVolumeClaim", "files")])));
    let mut again = claim("files", "1Gi");
    again.metadata.as_mut().unwrap().uid = uid("files again");
    cluster.converge(|_| {});
    cluster.put(from(again));
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (1, 1));
}

/// Builds a StorageClass with this value of the default class annotation.
fn default_class(name: &str, is_default: &str) -> proto::v1::Object {
    storage_class(name, |class| {
        let annotations = &mut class.metadata.as_mut().unwrap().annotations;
        annotations.insert(DEFAULT.to_owned(), is_default.to_owned());
    })
}

#[test]
fn claim_without_a_class_gets_the_newest_default() {
    let mut state = cluster_with_nodes(&["n1"]);
    let mut local = state
        .get(&object::make_key(model::Kind::StorageClass, "", "local"))
        .unwrap();
    object::meta_mut(&mut local).annotations.remove(DEFAULT).unwrap();
    run(&mut state, 1, vec![put(local)]);
    reconcile_until_idle(&mut state); // the reconciler does not restore the annotation
    run(
        &mut state,
        2,
        vec![
            put(from(claim("db", "1Gi"))),
            put(from(pod_with_claims("a", &["db"]))),
        ],
    );
    assert_eq!(
        schedule_all(&mut state),
        ["pvc/db: it names no storageClassName, and no class is the default"]
    );
    for (now, name, is_default) in [
        (1000, "a", "true"),
        (2000, "z", "true"),
        (3000, "m", "true"),
        (4000, "n", "false"),
    ] {
        run(&mut state, now, vec![put(default_class(name, is_default))]);
    }
    assert_eq!(schedule_all(&mut state), [""; 0]);
    assert_eq!(volumes(&state).remove(0).spec.unwrap().storage_class_name, "m");
}

#[test]
fn expansion_needs_allow_volume_expansion() {
    let mut state = cluster_with_nodes(&["n1"]);
    let fixed = |size| {
        let mut claim = claim("db", size);
        claim.spec.as_mut().unwrap().storage_class_name = Some("fixed".to_owned());
        put(from(claim))
    };
    let class = storage_class("fixed", |class| class.allow_volume_expansion = false);
    run(
        &mut state,
        1,
        vec![put(class), fixed("1Gi"), put(from(pod_with_claims("a", &["db"])))],
    );
    assert_eq!(schedule_all(&mut state), [""; 0]);
    let (_, message) = expect_rejection(&state.apply(&transaction(2, vec![fixed("2Gi")])));
    assert!(message.contains("allowVolumeExpansion"), "{message}");
}

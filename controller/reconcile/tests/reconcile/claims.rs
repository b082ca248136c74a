//! Per-pod claims of StatefulSets, default StorageClasses, and pods whose data is on a lost node.

use std::collections::BTreeMap;

use model::kinds::storage_class::DEFAULT;
use model::object::{self, from};
use proto::v1::volume::Source;
use proto::v1::{PersistentVolumeClaim, Pod, StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy};
use state::{SCHEMA_LEVEL, State};

use crate::simulation::Cluster;
use crate::support::*;
use crate::volumes::{claim, class, having, node_says, nodes, phase, place, volumes};

/// Builds a StatefulSet whose pods each have a claim `data`.
fn set(replicas: i32, size: &str, policy: [&str; 2]) -> StatefulSet {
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
    raise(&mut state, SCHEMA_LEVEL);
    let mut cluster = Cluster::of(state, names);
    for name in names {
        assert!(cluster.apply(&node_says(cluster.now, name, |_| {})));
    }
    cluster
}

fn claims(state: &State) -> BTreeMap<String, PersistentVolumeClaim> {
    let all = state.list(model::Kind::PersistentVolumeClaim, None, None);
    let all = all.filter_map(object::into::<PersistentVolumeClaim>);
    all.map(|claim| (claim.metadata.as_ref().unwrap().name.clone(), claim))
        .collect()
}

fn homes(state: &State) -> Vec<(String, String)> {
    let pods = state
        .list(model::Kind::Pod, None, None)
        .filter_map(object::into::<Pod>);
    let homes = pods.map(|pod| (pod.metadata.unwrap().name, pod.spec.unwrap().node_name));
    homes.collect()
}

#[test]
fn each_pod_of_a_set_comes_back_to_its_own_data() {
    let mut cluster = with_nodes(&["n1", "n2"]);
    cluster.put(from(set(2, "1Gi", ["", ""])));
    cluster.settle(|_| {});
    let names: Vec<String> = claims(&cluster.state).into_keys().collect();
    assert_eq!(names, ["data-my-db-0", "data-my-db-1"]);
    let before = homes(&cluster.state);
    assert_ne!(before[0].1, before[1].1, "they are spread: {before:?}");
    let Some(Source::PersistentVolumeClaim(source)) =
        &get_pod(&cluster.state, "my-db-1").spec.unwrap().volumes[0].source
    else {
        panic!("no claim");
    };
    assert_eq!(source.claim_name, "data-my-db-1");
    // The pods find their data after a rollout, and after the set is recreated.
    let mut next = set(2, "1Gi", ["", ""]);
    next.spec.as_mut().unwrap().template.as_mut().unwrap().spec = Some(pod_spec("db:2", &[]));
    cluster.put(from(next.clone()));
    cluster.settle(|_| {});
    assert_eq!(homes(&cluster.state), before);
    let now = cluster.now;
    assert!(cluster.apply(&transaction(now, vec![delete("StatefulSet", "my-db")])));
    cluster.settle(|_| {});
    assert_eq!(
        (homes(&cluster.state).len(), claims(&cluster.state).len()),
        (0, 2)
    );
    next.metadata.as_mut().unwrap().uid = uid("again");
    cluster.put(from(next));
    cluster.settle(|_| {});
    assert_eq!(homes(&cluster.state), before);
    assert_eq!(volumes(&cluster.state).len(), 2);
}

#[test]
fn claims_grow_with_their_set_and_go_where_it_says_so() {
    let mut cluster = with_nodes(&["n1", "n2"]);
    cluster.put(from(set(3, "1Gi", ["Delete", "Delete"])));
    cluster.settle(|_| {});
    cluster.put(from(set(3, "2Gi", ["Delete", "Delete"])));
    cluster.settle(|_| {});
    let sizes = |state: &State| {
        let sizes = volumes(state).into_iter();
        let sizes = sizes.map(|volume| volume.spec.unwrap().capacity["storage"].text.clone());
        sizes.collect::<Vec<_>>()
    };
    assert_eq!(sizes(&cluster.state), ["2Gi"; 3]);
    cluster.put(from(set(1, "2Gi", ["Delete", "Delete"])));
    cluster.settle(|_| {});
    let names: Vec<String> = claims(&cluster.state).into_keys().collect();
    assert_eq!(names, ["data-my-db-0"]);
    let now = cluster.now;
    assert!(cluster.apply(&transaction(now, vec![delete("StatefulSet", "my-db")])));
    cluster.settle(|_| {});
    assert_eq!(claims(&cluster.state).len(), 0);
    // The nodes have not yet confirmed that the data is deleted.
    assert!(
        volumes(&cluster.state)
            .iter()
            .all(|volume| phase(volume) == ("Released", true))
    );
}

#[test]
fn a_deleted_claim_comes_again_while_its_pod_waits() {
    let mut cluster = with_nodes(&[]);
    cluster.put(from(set(1, "1Gi", ["", ""])));
    cluster.settle(|_| {});
    let uid_of = |state: &State| claims(state)["data-my-db-0"].metadata.clone().unwrap().uid;
    let before = uid_of(&cluster.state);
    let now = cluster.now;
    let gone = transaction(now, vec![delete("PersistentVolumeClaim", "data-my-db-0")]);
    assert!(cluster.apply(&gone));
    cluster.settle(|_| {});
    assert_ne!(uid_of(&cluster.state), before);
}

#[test]
fn a_pod_with_data_on_a_lost_node_stays_and_follows_its_data_when_the_node_is_deleted() {
    let mut cluster = with_nodes(&["n1", "n2", "n3"]);
    let mut web = deployment("web", 1, "web:1");
    web.spec.as_mut().unwrap().template.as_mut().unwrap().spec = having("x", &["files"]).spec;
    cluster.put(from(claim("files", "1Gi")));
    cluster.put(from(web));
    cluster.settle(|_| {});
    let before = homes(&cluster.state);
    let node = before[0].1.clone();
    cluster.silence(&node);
    cluster.settle(|_| {});
    assert_eq!(homes(&cluster.state), before, "it could go nowhere else");
    cluster.wake(&node);
    cluster.settle(|_| {});
    assert_eq!((homes(&cluster.state), cluster.counts()), (before, (1, 1)));
    cluster.silence(&node);
    cluster.settle(|_| {});
    let now = cluster.now;
    assert!(cluster.apply(&transaction(now, vec![delete("Node", &node)])));
    cluster.settle(|_| {});
    assert_eq!(
        homes(&cluster.state)[0].1,
        "",
        "its data may come back under that name"
    );
    assert!(cluster.apply(&transaction(now, vec![delete("PersistentVolumeClaim", "files")])));
    let mut again = claim("files", "1Gi");
    again.metadata.as_mut().unwrap().uid = uid("files again");
    cluster.settle(|_| {});
    cluster.put(from(again));
    cluster.settle(|_| {});
    assert_eq!(cluster.counts(), (1, 1));
}

/// Builds a StorageClass with this value of the default class annotation.
fn default_class(name: &str, is_default: &str) -> proto::v1::Object {
    class(name, |class| {
        let annotations = &mut class.metadata.as_mut().unwrap().annotations;
        annotations.insert(DEFAULT.to_owned(), is_default.to_owned());
    })
}

#[test]
fn a_claim_without_a_class_gets_the_newest_default_also_one_that_comes_later() {
    let mut state = nodes(&["n1"]);
    let mut local = state
        .get(&object::key_of(model::Kind::StorageClass, "", "local"))
        .unwrap();
    object::meta_mut(&mut local).annotations.remove(DEFAULT).unwrap();
    run(&mut state, 1, vec![put(local)]);
    settle(&mut state); // the reconciler does not restore the annotation
    run(
        &mut state,
        2,
        vec![put(from(claim("db", "1Gi"))), put(from(having("a", &["db"])))],
    );
    assert_eq!(
        place(&mut state),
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
    assert_eq!(place(&mut state), [""; 0]);
    assert_eq!(volumes(&state).remove(0).spec.unwrap().storage_class_name, "m");
}

#[test]
fn a_claim_grows_only_where_its_class_lets_it() {
    let mut state = nodes(&["n1"]);
    let fixed = |size| {
        let mut claim = claim("db", size);
        claim.spec.as_mut().unwrap().storage_class_name = Some("fixed".to_owned());
        put(from(claim))
    };
    let class = class("fixed", |class| class.allow_volume_expansion = false);
    run(
        &mut state,
        1,
        vec![put(class), fixed("1Gi"), put(from(having("a", &["db"])))],
    );
    assert_eq!(place(&mut state), [""; 0]);
    let (_, message) = refused(&state.apply(&transaction(2, vec![fixed("2Gi")])));
    assert!(message.contains("allowVolumeExpansion"), "{message}");
}

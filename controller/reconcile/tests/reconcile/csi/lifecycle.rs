//! Deletion protection, volume populators, ReadWriteOncePod claims and cluster restores.

use model::csi::RESTORE_HOLD_ANNOTATION;
use model::object;
use testkit_state::TestState;

use super::*;
use crate::priority::priority_class;

const GOLD: &str = "{apiVersion: storage.k8s.io/v1, kind: VolumeAttributesClass, metadata: {name: gold}, \
    driverName: disk.example.com, parameters: {iops: '9'}}";
const PROTECTED: [(Kind, &str); 3] = [
    (Kind::PersistentVolumeClaim, "data"),
    (Kind::PersistentVolume, "disk"),
    (Kind::VolumeAttributesClass, "gold"),
];

fn finalizers(world: &World) -> [String; 3] {
    PROTECTED.map(|(kind, _)| {
        let stored = world.state.list(kind, None, None).next();
        stored.map_or("deleted".to_owned(), |it| object::meta(&it).finalizers.join(" "))
    })
}

fn single_pod_world() -> World {
    let [volume, claim] = [VOLUME, CLAIM].map(|it| it.replace("Once", "OncePod"));
    World::new(&[&volume, &claim, &workload("StatefulSet")])
}

#[test]
fn objects_in_use_stay_with_or_without_their_protection_finalizers() {
    let [volume, claim] =
        [VOLUME, CLAIM].map(|it| it.replace("accessModes", "volumeAttributesClassName: gold, accessModes"));
    let held = volume.replace("name: disk", "name: disk, finalizers: [example.com/x]");
    let mut world = World::new(&[GOLD, &held, &claim, &pod_on("a", "n1")]);
    assert!(world.try_write(put(parse(GOLD))).changes.is_empty());
    for (kind, name) in PROTECTED {
        world.write(testkit_state::delete(kind, name));
    }
    world.settle();
    assert_eq!(
        finalizers(&world),
        [
            "kubernetes.io/pvc-protection",
            "example.com/x kubernetes.io/pv-protection",
            "kubernetes.io/vac-protection"
        ]
    );
    world.create(&claim);
    world.create(GOLD);
    assert_eq!(
        finalizers(&world),
        ["", "example.com/x kubernetes.io/pv-protection", ""]
    );
    world.force_delete("a");
    world.settle();
    assert_eq!(finalizers(&world), ["deleted", "example.com/x", ""]);
    world.create(&volume);
    assert_eq!(finalizers(&world), ["deleted"; 3]);
}

#[test]
fn claim_of_an_earlier_level_gets_its_finalizer_with_its_next_change() {
    let mut state = TestState::at_level(0, 20);
    state.write(put(parse(CLAIM)));
    state.raise_level(21);
    for (manifest, count) in [(CLAIM, 0), (CLAIM.replace("1Gi", "2Gi").as_str(), 1)] {
        state.write(put(parse(manifest)));
        assert_eq!(
            object::meta(&state.object(Kind::PersistentVolumeClaim, "data"))
                .finalizers
                .len(),
            count
        );
    }
}

#[test]
fn populator_moves_only_an_unused_volume_to_a_claim_that_requests_data() {
    let plain = CLAIM.replace("name: data", "name: plain");
    let target = CLAIM.replace("name: data", "name: target");
    let target = target.replace(
        "accessModes",
        "dataSourceRef: {apiGroup: example.com, kind: Hello, name: a}, accessModes",
    );
    let large = target.replace("target", "large").replace("1Gi", "2Gi");
    let mut world = World::new(&[VOLUME, CLAIM, &plain, &target, &large, &pod_on("a", "n1")]);
    let rebind = |name: &str, uid: &str| {
        put(parse(&VOLUME.replace(
            "capacity",
            &format!("claimRef: {{namespace: default, name: {name}, uid: uid-{uid}}}, capacity"),
        )))
    };
    let phases = |world: &World| {
        ["data", "target"].map(|name| {
            world
                .state
                .claim("default", name)
                .unwrap()
                .status
                .clone()
                .unwrap()
                .phase
        })
    };
    assert!(
        expect_rejection(&world.try_write(rebind("target", "target")))
            .1
            .contains("uses the volume")
    );
    world.force_delete("a");
    for (name, reason) in [("plain", "data source"), ("large", "size")] {
        assert!(
            expect_rejection(&world.try_write(rebind(name, name)))
                .1
                .contains(reason)
        );
    }
    world.write(rebind("target", "earlier"));
    assert_eq!(phases(&world), ["Bound", "Pending"]);
    world.write(rebind("target", "target"));
    assert_eq!(phases(&world), ["Lost", "Bound"]);
    world.create(&csi::pod("b", ""));
    assert_unschedulable(&world, "given to another claim");
    world.write(delete("PersistentVolumeClaim", "data"));
    world.settle();
    assert!(
        world
            .state
            .bound_volume(world.state.claim("default", "target").unwrap())
            .is_some()
    );
}

#[test]
fn claim_keeps_its_class_when_it_binds_a_reserved_volume_of_another() {
    let volume = VOLUME.replace(
        "Name: csi",
        "Name: other, claimRef: {namespace: default, name: data}",
    );
    let world = World::new(&[CLAIM, &volume]);
    let spec = world
        .state
        .claim("default", "data")
        .unwrap()
        .spec
        .as_ref()
        .unwrap();
    assert_eq!(
        (spec.volume_name.as_str(), spec.storage_class_name()),
        ("disk", "csi")
    );
}

#[test]
fn only_a_higher_priority_preempts_the_user_of_a_single_pod_claim() {
    let mut world = single_pod_world();
    world.write(put(priority_class("high", 10, false)));
    world.create(&csi::pod("equal", ""));
    assert_eq!(world.pod_nodes(), ["n1", ""]);
    world.create(&csi::pod(
        "misfit",
        "priorityClassName: high, nodeSelector: {disk: none},",
    ));
    assert_eq!(world.pod_nodes(), ["n1", "", ""]);
    world.create(&csi::pod("urgent", "priorityClassName: high,"));
    assert_eq!(world.pod_nodes(), ["", "", "", "n1"]);
}

#[test]
fn second_pod_of_a_single_pod_claim_is_bound_only_if_it_names_the_same_node() {
    let mut world = single_pod_world();
    world.create(&pod_on("other", "n2"));
    world.create(&pod_on("same", "n1"));
    assert_eq!(world.pod_nodes(), ["n1", "", "n1"]);
}

#[test]
fn node_lists_its_attached_volumes() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("a", "n1")]);
    let status = |world: &World| world.state.node("n1").unwrap().status.clone().unwrap();
    assert_eq!(
        status(&world).volumes_attached[0].name,
        status(&world).volumes_in_use[0]
    );
    world.force_delete("a");
    world.settle();
    assert_eq!(status(&world).volumes_attached, []);
}

fn release_hold(world: &mut World) {
    let mut namespace = from(world.state.namespace("kube-system").unwrap().clone());
    object::meta_mut(&mut namespace)
        .annotations
        .remove(RESTORE_HOLD_ANNOTATION)
        .unwrap();
    world.write(put(namespace));
}

#[test]
fn restored_cluster_binds_no_pod_of_a_volume_that_may_have_moved() {
    let backup = World::new(&[VOLUME, CLAIM, &workload("StatefulSet")]).state;
    let mut world = World::new(&[]);
    for node in NODES {
        world.write(testkit_state::delete(Kind::CsiNode, node));
    }
    world.state = crate::restore::restored_into(world.state.clone(), &backup);
    world.change_leader();
    let rejection = |world: &mut World| {
        let bind = proto::state::v1::Bind {
            pod: Some(key("Pod", "db-0")),
            uid: String::new(),
            node: "n1".to_owned(),
        };
        expect_rejection(&world.try_write(Op::Bind(bind))).1
    };
    let mut early = world.clone();
    release_hold(&mut early);
    assert!(rejection(&mut early).contains("VolumeAttachment from before the restore"));

    world.settle();
    assert_unschedulable(&world, RESTORE_HOLD_ANNOTATION);
    assert!(rejection(&mut world).contains(RESTORE_HOLD_ANNOTATION));
    release_hold(&mut world);
    world.settle();
    assert_eq!(world.writers(), ["n1"]);
}

#[test]
fn recovered_cluster_keeps_the_writer_and_holds_its_replacement() {
    let mut world = World::new(&[VOLUME, CLAIM, &workload("StatefulSet")]);
    world.state = world.state.clone().recovered();
    world.change_leader();
    world.settle();
    assert_eq!(world.writers(), ["n1"]);

    world.write(testkit_state::delete(Kind::Pod, "db-0"));
    world.settle();
    assert_unschedulable(&world, RESTORE_HOLD_ANNOTATION);
    assert!(world.writers().is_empty());
    release_hold(&mut world);
    world.settle();
    assert_eq!(world.writers().len(), 1);
}

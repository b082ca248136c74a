//! Binding, scheduling and expansion with a driver's provisioner and resizer.

use proto::v1::{PersistentVolumeClaim, Quantity};
use state::kinds::storage::capacity_bytes;
use state::kinds::storage::replacement::foreign_volume_reason;

use super::*;

const CLASS: &str = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: csi}, provisioner: disk.example.com, \
    volumeBindingMode: WaitForFirstConsumer, allowVolumeExpansion: true}";

fn claim(world: &World) -> &PersistentVolumeClaim {
    world.state.claim("default", "data").unwrap()
}

fn with_field(manifest: &str, field: &str) -> String {
    manifest.replace("accessModes", &format!("{field}, accessModes"))
}

fn reserved(volume: &str) -> String {
    with_field(
        volume,
        "claimRef: {namespace: default, name: data, uid: uid-data}",
    )
}

fn capacity(node: &str, sizes: &str) -> String {
    format!(
        "{{apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {{name: of-{node}, namespace: default}}, storageClassName: csi, \
         nodeTopology: {{matchLabels: {{disk: {node}}}}}, {sizes}}}"
    )
}

#[test]
fn volume_is_provisioned_where_the_driver_has_capacity() {
    let (small, fragmented) = (
        capacity("n1", "capacity: 1Mi"),
        capacity("n2", "capacity: 9Gi, maximumVolumeSize: 1Mi"),
    );
    let mut world = World::new(&[
        &driver("storageCapacity: true"),
        CLASS,
        CLAIM,
        &small,
        &fragmented,
        &csi::pod("a", ""),
    ]);
    assert_unschedulable(&world, "3 node(s) did not have enough free storage for pvc/data");
    world.create(&capacity("n3", "capacity: 1Gi"));
    assert_eq!(world.state.selected_node(claim(&world)), Some("n3"));
    // The provisioner finds the storage exhausted, and returns the claim to the scheduler.
    world.create(&capacity("n3", "capacity: 1Mi"));
    world.create(&capacity("n1", "capacity: 1Gi"));
    world.create(CLAIM);
    assert_eq!(world.state.selected_node(claim(&world)), Some("n1"));
    world.create(&reserved(VOLUME));
    assert_eq!(world.writers(), ["n1"]);
    assert_eq!(
        claim(&world).metadata.as_ref().unwrap().annotations["pv.kubernetes.io/bind-completed"],
        "yes"
    );
}

#[test]
fn pod_waits_for_a_node_with_its_driver() {
    let mut world = World::new(&[VOLUME, CLAIM]);
    for node in NODES {
        world.write(testkit_state::delete(Kind::CsiNode, node));
    }
    world.create(&csi::pod("a", ""));
    assert_unschedulable(&world, "3 without the CSI driver disk.example.com");
    world.write(Op::ReportCsi(csi::report(&world.state, "n2", &[])));
    world.run_for(2);
    assert_eq!(world.pod_nodes(), ["n2"]);
}

#[test]
fn volume_limit_counts_the_bindings_of_one_turn_and_pending_claims() {
    for is_provisioned in [true, false] {
        let mut world = World::new(&[CLASS]);
        let mut report = csi::report(&world.state, "n1", &[]);
        report.drivers[0].max_volumes = 2;
        world.write(Op::ReportCsi(report));
        for name in ["a", "b", "c"] {
            let own = |text: &str| text.replace("ame: data", &format!("ame: data-{name}"));
            if is_provisioned {
                let volume = with_field(VOLUME, "claimRef: {namespace: default, name: data}");
                let volume = volume.replace("name: disk", &format!("name: disk-{name}"));
                world.write(put(parse(
                    &own(&volume.replace(": handle", &format!(": {name}"))),
                )));
            }
            world.write(put(parse(&own(CLAIM))));
            world.write(put(parse(&own(&pod_on(name, "n1")))));
        }
        world.settle();
        let reasons = reconcile::scheduler::explain(&world.state, &key("Pod", "c"));
        assert_eq!(
            reasons[0].message,
            "at the max volume count of disk.example.com (2) for pvc/data-c"
        );
        if is_provisioned {
            world.create(&pod_on("d", "n1").replace("ame: data", "ame: data-b"));
            assert_eq!(
                world.pod_nodes(),
                ["n1", "n1", "", "n1"],
                "a shared volume counts once"
            );
            world.force_delete("a");
            world.settle();
            assert_eq!(world.pod_nodes(), ["n1"; 3]);
        }
    }
}

#[test]
fn claim_never_gets_a_volume_that_ignores_one_of_its_fields() {
    let source = "dataSource: {kind: PersistentVolumeClaim, name: origin}";
    for field in ["volumeMode: Block", "volumeAttributesClassName: gold", source] {
        let manifest = with_field(CLAIM, field);
        let local = World::new(&[&manifest.replace("Name: csi", "Name: local"), &csi::pod("a", "")]);
        assert_unschedulable(
            &local,
            &format!("does not support its spec.{}", field.split(':').next().unwrap()),
        );

        let mut world = World::new(&[VOLUME, &manifest]);
        assert!(world.state.bound_volume(claim(&world)).is_none(), "{field}");
        let other = VOLUME.replace("name: disk", "name: other");
        world.create(&if field == source {
            reserved(&other)
        } else {
            with_field(&other, field)
        });
        let (spec, status) = (
            claim(&world).spec.as_ref().unwrap(),
            claim(&world).status.as_ref().unwrap(),
        );
        assert_eq!(spec.volume_name, "other");
        assert_eq!(
            status.current_volume_attributes_class_name,
            spec.volume_attributes_class_name
        );
    }
}

#[test]
fn expansion_is_left_to_the_resizer_and_announced_to_the_node() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("a", "n1")]);
    let larger = CLAIM.replace("1Gi", "2Gi");
    assert!(
        expect_rejection(&world.try_write(put(parse(&larger))))
            .1
            .contains("allowVolumeExpansion")
    );
    world.create(CLASS);
    world.create(&larger);
    assert_eq!(
        claim(&world).status.as_ref().unwrap().capacity["storage"].text,
        "1Gi"
    );
    let mut volume = world.state.volume("disk").unwrap().clone();
    assert_eq!(capacity_bytes(&volume), 1 << 30);

    let revision = world.state.revision();
    volume.spec.as_mut().unwrap().capacity.insert(
        "storage".to_owned(),
        Quantity {
            text: "2Gi".to_owned(),
        },
    );
    world.write(put(from(volume)));
    assert_eq!(world.state.pods_changed_on("n1", revision).count(), 1);
    world.create(&larger.replace("name: data", "name: data, labels: {a: b}"));
    assert_eq!(capacity_bytes(world.state.volume("disk").unwrap()), 2 << 30);
}

#[test]
fn released_volume_waits_for_its_provisioner() {
    let volume = with_field(VOLUME, "persistentVolumeReclaimPolicy: Delete");
    let mut world = World::new(&[
        &volume.replace("name: disk", "name: disk, finalizers: [example.com/provisioner]"),
        CLAIM,
    ]);
    assert!(
        foreign_volume_reason(world.state.volume("disk").unwrap())
            .unwrap()
            .contains("a CSI volume")
    );
    world.write(delete("PersistentVolumeClaim", "data"));
    world.settle();
    let mut volume = world.state.volume("disk").unwrap().clone();
    assert_eq!(volume.status.as_ref().unwrap().phase, "Released");
    assert_eq!(volume.metadata.as_ref().unwrap().deletion_timestamp, None);
    world.write(delete("PersistentVolume", "disk"));
    world.settle();
    volume.metadata.as_mut().unwrap().finalizers.clear();
    world.write(put(from(volume)));
    world.settle();
    assert!(world.state.volume("disk").is_none());
}

#[test]
fn volume_of_another_class_binds_only_to_the_claim_that_it_names() {
    let volume = VOLUME.replace("storageClassName: csi", "storageClassName: other");
    let foreign = with_field(&volume, "claimRef: {namespace: other, name: data}");
    for (volume, binds) in [(&volume, false), (&foreign, false), (&reserved(&volume), true)] {
        let world = World::new(&[CLAIM, volume]);
        assert_eq!(
            world.state.bound_volume(claim(&world)).is_some(),
            binds,
            "{volume}"
        );
    }
}

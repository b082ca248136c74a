//! CSI volumes: attachments and failover.

mod lifecycle;
mod provisioning;
mod single_writer;
mod watchdog;
mod world;

use model::Kind;
use model::object::from;
use proto::state::v1::operation::Operation as Op;
use testkit_state::csi::{self, CLAIM, POD_VOLUMES, REVOKING_DRIVER, VOLUME};
use testkit_state::parse;

use self::world::{NODES, World};
use crate::support::*;

/// Returns a workload with one pod that mounts the claim.
fn workload(kind: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: db, namespace: default}}, spec: {{selector: {{matchLabels: {{app: db}}}}, \
         template: {{metadata: {{labels: {{app: db}}}}, spec: {{{POD_VOLUMES} containers: [{{name: main, image: 'app:1'}}]}}}}}}}}"
    )
}

fn pod_on(name: &str, node: &str) -> String {
    csi::pod(name, &format!("nodeName: {node},"))
}

fn driver(spec: &str) -> String {
    format!(
        "{{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {{name: {}}}, spec: {{{spec}}}}}",
        csi::DRIVER
    )
}

#[track_caller]
fn assert_unschedulable(world: &World, reason: &str) {
    let reasons = full_schedule(&world.state, world.now).1;
    assert!(reasons.len() == 1 && reasons[0].contains(reason), "{reasons:?}");
}

fn delete_attachment(world: &mut World, node: &str) {
    let name = model::csi::attachment_name("handle", csi::DRIVER, node);
    world.write(testkit_state::delete(Kind::VolumeAttachment, &name));
}

#[test]
fn volume_moves_only_after_the_unmount_and_the_detach() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("a", "n1"), &pod_on("b", "n2")]);
    assert_eq!(world.attached_nodes(), ["n1"]);
    world.force_delete("a");
    for _ in 0..600 {
        world.run_leader();
        world.run_attacher("n1");
    }
    assert_eq!(world.attached_nodes(), ["n1"], "the agent has not unmounted");
    for _ in 0..600 {
        world.run_leader();
        world.run_agent("n1");
    }
    assert_eq!(world.attached_nodes(), ["n1"], "the attacher has not detached");
    world.settle();
    assert_eq!(
        (world.attached_nodes(), world.writers()),
        (vec!["n2"], vec!["n2"])
    );
}

#[test]
fn shared_volume_is_attached_to_each_node_with_a_pod() {
    let [volume, claim] = [VOLUME, CLAIM].map(|it| it.replace("Once", "Many"));
    let world = World::new(&[
        &volume,
        &claim,
        &pod_on("a", "n1"),
        &pod_on("b", "n3"),
        &pod_on("c", "n3"),
    ]);
    assert_eq!(world.attached_nodes(), ["n1", "n3"]);
}

#[test]
fn two_volumes_with_one_handle_have_one_writer() {
    let (twin, claim) = (
        VOLUME.replace("name: disk", "name: twin"),
        CLAIM.replace("name: data", "name: other"),
    );
    let second = pod_on("b", "n2").replace("claimName: data", "claimName: other");
    let mut world = World::new(&[VOLUME, CLAIM, &twin, &claim, &pod_on("a", "n1"), &second]);
    assert_eq!(world.attached_nodes(), ["n1"]);
    world.force_delete("a");
    world.settle();
    assert_eq!(world.writers(), ["n2"]);
}

#[test]
fn late_detach_is_rejected_once_the_volume_is_needed_or_in_use() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("a", "n1")]);
    world.force_delete("a");
    (0..3).for_each(|_| world.run_agent("n1"));
    let detach = world.planned_commands().remove(0);
    world.write(put(parse(&pod_on("b", "n1"))));
    world.write(bind("b", "n1"));
    assert!(
        expect_rejection(&world.apply(&detach))
            .1
            .contains("default/b uses the volume")
    );
    world.settle();
    world.force_delete("b");
    assert!(expect_rejection(&world.apply(&detach)).1.contains("unmounted"));
}

#[test]
fn late_attach_is_rejected_once_another_node_has_the_volume() {
    let mut world = World::new(&[VOLUME, CLAIM]);
    let mut attaches = Vec::new();
    for (pod, node) in [("b", "n2"), ("a", "n1")] {
        world.write(put(parse(&pod_on(pod, node))));
        world.write(bind(pod, node));
        attaches.push(world.planned_commands().remove(0));
    }
    assert_applied(&world.apply(&attaches[1]));
    assert!(
        expect_rejection(&world.apply(&attaches[0]))
            .1
            .contains("attached to n1")
    );
}

#[test]
fn deleted_attachment_does_not_move_a_mounted_volume() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("b", "n2"), &pod_on("a", "n1")]);
    delete_attachment(&mut world, "n2");
    world.settle();
    assert_eq!((world.attached_nodes(), world.is_corrupt), (vec!["n2"], false));
}

#[test]
fn pod_stays_on_its_lost_node_until_the_out_of_service_taint() {
    for kind in ["StatefulSet", "Deployment"] {
        let mut world = World::new(&[VOLUME, CLAIM, &workload(kind)]);
        world.partition("n1");
        world.run_for(900);
        assert_eq!(
            (world.pod_nodes(), world.attached_nodes()),
            (vec!["n1"], vec!["n1"])
        );
        world.take_out_of_service("n1");
        world.run_for(15);
        assert_eq!((world.writers(), world.is_corrupt), (vec!["n2"], false), "{kind}");
    }
}

#[test]
fn out_of_service_taint_on_a_ready_node_is_no_proof() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("a", "n1")]);
    world.set_out_of_service("n1", true);
    world.force_delete("a");
    for _ in 0..60 {
        world.run_leader();
        world.run_attacher("n1");
    }
    assert_eq!(world.attached_nodes(), ["n1"]);
}

#[test]
fn pod_that_tolerates_the_out_of_service_taint_keeps_its_volume() {
    let mut world = World::new(&[
        VOLUME,
        CLAIM,
        &csi::pod("a", "tolerations: [{operator: Exists}],"),
    ]);
    world.take_out_of_service("n1");
    world.settle();
    assert_eq!(
        (world.pod_nodes(), world.attached_nodes()),
        (vec!["n1"], vec!["n1"])
    );
}

#[test]
fn revoking_driver_fails_over_after_the_fence_and_within_a_minute() {
    let slow =
        workload("StatefulSet").replace("containers", "terminationGracePeriodSeconds: 1800, containers");
    for manifest in [workload("StatefulSet"), workload("Deployment"), slow] {
        let mut world = World::new(&[REVOKING_DRIVER, VOLUME, CLAIM, &manifest]);
        world.partition("n1");
        world.run_for(47);
        assert_eq!((world.pod_nodes(), world.writers()), (vec!["n1"], vec!["n1"]));
        world.run_for(13);
        assert_eq!(
            (world.writers(), world.is_corrupt),
            (vec!["n2"], false),
            "{manifest}"
        );
    }
}

#[test]
fn annotating_the_driver_releases_a_waiting_pod() {
    let mut world = World::new(&[VOLUME, CLAIM, &workload("StatefulSet")]);
    world.partition("n1");
    world.settle();
    world.create(REVOKING_DRIVER);
    assert_eq!(world.attached_nodes(), ["n2"]);
}

#[test]
fn loss_of_most_nodes_revokes_no_access() {
    let mut world = World::new(&[REVOKING_DRIVER, VOLUME, CLAIM, &workload("StatefulSet")]);
    world.partition("n1");
    world.partition("n2");
    world.settle();
    assert_eq!(world.pod_nodes(), ["n1"]);
    world.force_delete("db-0");
    world.settle();
    assert_eq!(world.writers(), ["n1"]);
    world.restore("n2");
    world.settle();
    assert_eq!(world.writers(), ["n3"]);
}

#[test]
fn revoked_node_gets_the_volume_again_only_after_its_unmount() {
    let mut world = World::new(&[
        REVOKING_DRIVER,
        VOLUME,
        CLAIM,
        &pod_on("a", "n1"),
        &pod_on("b", "n2"),
    ]);
    world.partition("n1");
    world.force_delete("a");
    world.settle();
    assert_eq!(world.writers(), ["n2"]);
    world.force_delete("b");
    world.create(&pod_on("c", "n1"));
    world.restore("n1");
    (0..20).for_each(|_| world.run_leader());
    assert_unschedulable(&world, "earlier mount of pvc/data");
    assert!(
        expect_rejection(&world.try_write(bind("c", "n1")))
            .1
            .contains("unmounted")
    );
    world.settle();
    assert_eq!((world.writers(), world.is_corrupt), (vec!["n1"], false));
}

#[test]
fn deleting_or_rejoining_a_node_is_no_proof() {
    let mut world = World::new(&[VOLUME, CLAIM, &workload("StatefulSet")]);
    world.partition("n1");
    world.write(delete("Node", "n1"));
    world.settle();
    assert_eq!(
        (world.pod_nodes(), world.attached_nodes()),
        (vec!["n2"], vec!["n1"])
    );
    assert_applied(&world.apply(&join(world.now, "n1")));
    world.settle();
    assert_eq!(world.attached_nodes(), ["n1"]);
    delete_attachment(&mut world, "n1");
    world.settle();
    assert_eq!(world.attached_nodes(), ["n2"]);
}

#[test]
fn volume_without_attachments_also_keeps_its_pod_on_a_lost_node() {
    let mut world = World::new(&[
        &driver("attachRequired: false"),
        VOLUME,
        CLAIM,
        &workload("Deployment"),
    ]);
    world.partition("n1");
    world.settle();
    assert_eq!((world.pod_nodes(), world.attached_nodes()), (vec!["n1"], vec![]));
}

#[test]
fn driver_that_stops_requiring_attachments_loses_only_the_incomplete_ones() {
    for (has_attacher, remaining) in [(false, vec![]), (true, vec!["n1"])] {
        let mut world = World::new(&[VOLUME, CLAIM]);
        world.write(put(parse(&pod_on("a", "n1"))));
        for _ in 0..10 {
            world.run_leader();
            world.run_agent("n1");
        }
        if has_attacher {
            world.settle();
        }
        assert_eq!(world.attached_nodes(), ["n1"]);
        world.write(put(parse(&driver("attachRequired: false"))));
        (0..5).for_each(|_| world.run_leader());
        world.settle();
        assert_eq!(world.attached_nodes(), remaining);
    }
}

#[test]
fn pod_whose_volume_has_the_topology_of_one_node_does_not_fail_over() {
    let affinity = "nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: In, values: [n3]}]}]}}, capacity";
    let mut world = World::new(&[
        REVOKING_DRIVER,
        &VOLUME.replace("capacity", affinity),
        CLAIM,
        &workload("StatefulSet"),
    ]);
    world.partition("n3");
    world.settle();
    assert_eq!((world.pod_nodes(), world.writers()), (vec!["n3"], vec!["n3"]));
}

#[test]
fn deleted_volume_stays_until_it_is_detached() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("a", "n1")]);
    world.partition("n1");
    world.force_delete("a");
    world.write(delete("PersistentVolume", "disk"));
    world.write(delete("PersistentVolumeClaim", "data"));
    world.settle();
    assert_eq!(
        world.state.volume("disk").unwrap().status.as_ref().unwrap().phase,
        "Released"
    );
    world.restore("n1");
    world.settle();
    assert!(world.state.volume("disk").is_none() && world.attached_nodes().is_empty());
}

#[test]
fn volume_is_attached_only_after_the_node_has_registered_the_driver() {
    let mut world = World::new(&[VOLUME, CLAIM]);
    world.write(testkit_state::delete(Kind::CsiNode, "n1"));
    world.write(put(parse(&pod_on("a", "n1"))));
    world.write(bind("a", "n1"));
    (0..5).for_each(|_| world.run_leader());
    assert!(world.attached_nodes().is_empty());
    world.write(Op::ReportCsi(csi::report(&world.state, "n1", &[])));
    world.run_leader();
    assert_eq!(world.attached_nodes(), ["n1"]);
}

//! The leader's side of the watchdog. The simulation in `controller/src/simulation` also models the node's side.

use proto::state::v1::CsiReport;
use state::kinds::nodes::is_reset;

use super::*;

/// Returns a cluster whose node n1 has the volume, has made an edited promise, and has just sent its last heartbeat.
fn lose_node(kind: &str, edit: impl FnOnce(&mut CsiReport)) -> World {
    let mounting = workload(kind).replace("image:", "volumeMounts: [{name: v, mountPath: /data}], image:");
    lose_node_with(&mounting, edit)
}

fn lose_node_with(workload: &str, edit: impl FnOnce(&mut CsiReport)) -> World {
    let mut world = World::new(&[VOLUME, CLAIM, workload]);
    let mut report = csi::watchdog_report(&world.state, "n1", &["another", "handle"]);
    edit(&mut report);
    world.write(Op::ReportCsi(report));
    world.partition("n1");
    world
}

fn has_verdict(world: &World) -> bool {
    is_reset(world.state.node("n1").unwrap())
}

#[test]
fn pod_moves_after_the_reset_and_within_a_minute() {
    for kind in ["StatefulSet", "Deployment"] {
        let mut world = lose_node(kind, |_| {});
        world.run_for(46);
        assert_eq!((has_verdict(&world), world.pod_nodes()), (false, vec!["n1"]));
        world.run_for(6);
        assert_eq!(world.pod_nodes(), ["n2"], "{kind}");
        world.settle();
        assert_eq!(world.attached_nodes(), ["n2"]);
    }
}

#[test]
fn forced_deletion_waits_for_the_reported_timeout() {
    let mut world = lose_node("Deployment", |it| it.watchdog_reset_ms = 100_000);
    world.force_delete(&world.pod_names()[0]);
    world.run_for(134);
    assert_eq!(world.attached_nodes(), ["n1"]);
    world.run_for(10);
    assert_eq!(world.attached_nodes(), ["n2"]);
}

#[test]
fn promise_for_another_volume_is_no_proof() {
    let mut world = lose_node("StatefulSet", |it| it.watchdog_volumes.truncate(1));
    world.settle();
    assert_eq!((has_verdict(&world), world.pod_nodes()), (true, vec!["n1"]));
    world.force_delete("db-0");
    world.settle();
    assert_eq!(world.attached_nodes(), ["n1"]);
}

#[test]
fn verdict_ends_when_the_node_returns_and_cannot_be_replayed() {
    let mut world = lose_node("StatefulSet", |it| it.watchdog_volumes.truncate(1));
    world.run_for(46);
    let mut former_leader = world.clone();
    let verdict = former_leader.plan_next_turn().remove(0);
    former_leader.apply(&verdict);
    assert!(has_verdict(&former_leader));
    world.settle();
    world.restore("n1");
    world.run_leader();
    assert!(!has_verdict(&world));
    world.partition("n1");
    world.run_for(10);
    world.apply(&verdict);
    assert!(!has_verdict(&world));
}

#[test]
fn new_promise_ends_the_verdict() {
    let mut world = lose_node("StatefulSet", |it| it.watchdog_volumes.truncate(1));
    world.settle();
    world.write(Op::ReportCsi(csi::watchdog_report(
        &world.state,
        "n1",
        &["handle"],
    )));
    assert!(!has_verdict(&world));
}

#[test]
fn reset_does_not_fence_a_pod_that_only_lists_the_volume() {
    for (kind, node) in [("StatefulSet", "n1"), ("Deployment", "n2")] {
        let mut world = lose_node_with(&workload(kind), |_| {});
        world.settle();
        assert_eq!(
            (has_verdict(&world), world.pod_nodes()),
            (true, vec![node]),
            "{kind}"
        );
    }
}

//! After every step, [`World`] checks that each claim has one authoritative copy with all acknowledged writes.

mod world;

use model::{Kind, object};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proto::v1::{Node, PersistentVolumeClaim, Quantity};
use state::kinds::storage::capacity_bytes;
use state::kinds::storage::replacement::{Owner, Pods, Replacement};
use state::record::timestamp;

use self::world::{CLAIMS, Delivery, NODES, World};
use super::plan::{FINALIZING, STALL_MS_MAX, TARGET_OUTAGE_MS_MAX};
use super::route::CLAIMS_MAX;

/// The rounds in which a move without faults finishes, and its source is deleted.
const ROUNDS: usize = 12;

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    Deliver(Delivery),
    LeaderChange,
    StaleCall(usize),
    NodeDown(&'static str),
    Partition(&'static str),
    NodeUp(&'static str),
    Cancel,
    /// Replaces the move by one to this node.
    MoveTo(&'static str),
    ForceDeletePod,
    DeleteStagedVolume,
    DeleteClaim,
    /// The leader pauses for longer than every time limit.
    Timeout,
}

const FAULTS: [Fault; 19] = [
    Fault::None,
    Fault::Deliver(Delivery::RequestLost),
    Fault::Deliver(Delivery::ReplyLost),
    Fault::LeaderChange,
    Fault::StaleCall(0),
    Fault::StaleCall(5),
    Fault::NodeDown("n1"),
    Fault::NodeDown("n2"),
    Fault::Partition("n1"),
    Fault::Partition("n2"),
    Fault::NodeUp("n1"),
    Fault::NodeUp("n2"),
    Fault::Cancel,
    Fault::MoveTo("n1"),
    Fault::MoveTo("n2"),
    Fault::ForceDeletePod,
    Fault::DeleteStagedVolume,
    Fault::Timeout,
    Fault::DeleteClaim,
];

/// Runs one round. The fault occurs before the move's step, which sees it before the rest of the cluster does.
fn inject(world: &mut World, fault: Fault) {
    let mut delivery = Delivery::Complete;
    match fault {
        Fault::None => {}
        Fault::Deliver(faulty) => delivery = faulty,
        Fault::LeaderChange => world.change_leader(),
        Fault::StaleCall(index) => world.replay(index),
        Fault::NodeDown(node) => world.set_down(node, true),
        Fault::Partition(node) => world.partition(node),
        Fault::NodeUp(node) => world.set_down(node, false),
        Fault::Cancel => world.delete(Kind::VolumeMove, "move"),
        Fault::MoveTo(node) => world.start_move(&format!("toNode: {node}")),
        Fault::ForceDeletePod => world.delete(Kind::Pod, "db-0"),
        Fault::DeleteStagedVolume => {
            let claim = world
                .get(Kind::PersistentVolumeClaim, CLAIMS[1])
                .unwrap_or_default();
            world.delete(
                Kind::PersistentVolume,
                &format!("staged-{}", object::meta(&claim).uid),
            );
        }
        Fault::DeleteClaim => world.delete_claim(CLAIMS[1]),
        Fault::Timeout => world.now += STALL_MS_MAX + 1,
    }
    world.step_move(delivery);
    world.step_cluster();
}

/// Repairs all nodes, and checks that the move finishes, leaves nothing behind and does not keep the pod from running.
fn assert_recovers(world: &mut World) {
    NODES.into_iter().for_each(|node| world.set_down(node, false));
    world.run(ROUNDS);
    assert!(world.get(Kind::VolumeMove, "move").is_none() || world.status().phase != "Pending");
    world.assert_clean();
    if world.get(Kind::StatefulSet, "db").is_some() {
        assert_eq!(world.writer(), world.location(CLAIMS[0]).unzip().0.as_deref());
    }
}

#[test]
fn no_fault_at_any_step_loses_a_write() {
    let start = World::new();
    for (fault, round) in FAULTS
        .into_iter()
        .flat_map(|fault| (0..ROUNDS - 2).map(move |round| (fault, round)))
    {
        println!("{fault:?} in round {round}");
        let mut world = start.clone();
        world.start_move("toNode: n2");
        world.run(round);
        inject(&mut world, fault);
        world.run(1);
        assert_recovers(&mut world);
        let (status, node) = (world.status(), world.location(CLAIMS[0]).unwrap().0);
        match fault {
            Fault::Cancel | Fault::MoveTo(_) => {}
            Fault::NodeDown(_) | Fault::DeleteStagedVolume | Fault::DeleteClaim | Fault::Timeout => {
                assert_eq!(node == "n2", status.phase == "Succeeded", "{status:?}");
            }
            _ => assert_eq!(
                (node.as_str(), status.phase.as_str()),
                ("n2", "Succeeded"),
                "{status:?}"
            ),
        }
    }
}

#[test]
fn no_sequence_of_faults_loses_a_write() {
    let start = World::new();
    // Deleting the claim would cut most sequences short.
    let fault = prop_oneof![2 => Just(Fault::None), 1 => prop::sample::select(&FAULTS[..FAULTS.len() - 1])];
    let config = ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(32)
    };
    proptest!(config, |(faults in prop::collection::vec(fault, 10..60))| {
        let mut world = start.clone();
        world.start_move("toNode: n2");
        faults.into_iter().for_each(|fault| inject(&mut world, fault));
        assert_recovers(&mut world);
    });
}

/// Returns a world whose move to n2 has just stopped the pod.
fn world_with_held_claims() -> World {
    let mut world = World::new();
    world.start_move("toNode: n2");
    for _ in 0..ROUNDS {
        world.step_move(Delivery::Complete);
        if world.status().step == FINALIZING {
            return world;
        }
        world.step_cluster();
    }
    panic!("{:?}", world.status());
}

#[test]
fn force_deleted_pod_on_a_partitioned_node_blocks_the_switch() {
    let mut world = world_with_held_claims();
    world.partition("n1");
    world.delete(Kind::Pod, "db-0");
    world.run(ROUNDS);
    assert_eq!(
        (world.writer(), world.location(CLAIMS[0]).unwrap().0.as_str()),
        (Some("n1"), "n1")
    );
    assert_recovers(&mut world);
    assert_eq!(world.writer(), Some("n2"));
}

#[test]
fn pod_restarts_on_the_source_if_the_target_is_lost() {
    let mut world = world_with_held_claims();
    world.set_down("n2", true);
    world.run(ROUNDS);
    assert_eq!(world.writer(), None);
    world.now += TARGET_OUTAGE_MS_MAX;
    world.run(2);
    assert_eq!(world.writer(), Some("n1"));
    assert!(world.status().message.starts_with("node n2: it is not ready"));
    assert_recovers(&mut world);
}

#[test]
fn claim_expanded_during_a_move_keeps_its_new_size() {
    let mut world = world_with_held_claims();
    let mut claim: PersistentVolumeClaim = world.state.claim("default", CLAIMS[0]).unwrap().clone();
    let resources = claim.spec.as_mut().unwrap().resources.as_mut().unwrap();
    resources.requests.insert(
        "storage".to_owned(),
        Quantity {
            text: "2Gi".to_owned(),
        },
    );
    world.put_object(object::from(claim.clone()));
    assert_recovers(&mut world);
    assert_eq!(world.writer(), Some("n2"));
    assert_eq!(capacity_bytes(world.state.bound_volume(&claim).unwrap()), 2 << 30);
}

fn budget(fields: &str) -> String {
    format!(
        "{{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {{name: db}}, spec: {{selector: {{matchLabels: {{app: db}}}}, {fields}}}}}"
    )
}

fn bare_pod(name: &str, claims: impl IntoIterator<Item = String>, fields: &str) -> String {
    let volumes = claims
        .into_iter()
        .map(|it| format!("{{name: {it}, persistentVolumeClaim: {{claimName: {it}}}}},"));
    let volumes: String = volumes.collect();
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{volumes: [{volumes}], {fields}}}}}\n---\n"
    )
}

const CONTAINER: &str = "containers: [{name: main, image: 'a:1'}]";

#[test]
fn impossible_move_is_refused_before_a_pod_stops() {
    let start = World::new();
    let assert_refused = |change: &dyn Fn(&mut World), fields: &str, expected: &str| {
        let mut world = start.clone();
        change(&mut world);
        world.run(3);
        let pod = world.get(Kind::Pod, "db-0");
        world.start_move(fields);
        world.step_move(Delivery::Complete);
        world.step_move(Delivery::Complete);
        let status = world.status();
        assert!(
            status.phase == "Failed" && status.message.contains(expected),
            "{status:?}"
        );
        assert_eq!(world.get(Kind::Pod, "db-0"), pod);
        assert_eq!(world.state.staged_volumes().count(), 0);
    };
    let cordon = |world: &mut World, name: &str| {
        let mut node: Node = world.state.node(name).unwrap().clone();
        node.spec.get_or_insert_default().unschedulable = true;
        world.put_object(object::from(node));
    };
    let put = |yaml: String| move |world: &mut World| world.put(&yaml);
    assert_refused(&|_| {}, "toNode: n9", "n9 cannot be the target: it is not a node");
    assert_refused(
        &|world| world.set_down("n2", true),
        "toNode: n2",
        "it is not ready",
    );
    assert_refused(
        &|world| world.set_down("n1", true),
        "",
        "cannot be read from node n1",
    );
    let both = |world: &mut World| ["n2", "n3"].into_iter().for_each(|name| cordon(world, name));
    assert_refused(&both, "", "(n2: it is cordoned; n3: it is cordoned)");
    let old_agent = |world: &mut World| {
        world.partition("n2");
        world.report_node("n2", 19, Vec::new());
    };
    assert_refused(&old_agent, "toNode: n2", "its agent is too old");
    let large =
        "nodeName: n2, containers: [{name: main, image: 'a:1', resources: {requests: {memory: 4Gi}}}]";
    assert_refused(&put(bare_pod("large", [], large)), "toNode: n2", "lack memory");
    let twin = bare_pod("twin", [], &format!("nodeName: n3, {CONTAINER}"))
        .replace("twin}", "twin, labels: {app: db}}");
    assert_refused(&put(twin), "toNode: n3", "pod/db-0 cannot be scheduled there");
    let reader = bare_pod("reader", [CLAIMS[1].to_owned()], CONTAINER);
    assert_refused(&put(reader), "", "no controller would recreate pod/reader");
    assert_refused(&put(budget("minAvailable: 1")), "", "--disable-eviction");
    let names = || (0..CLAIMS_MAX).map(|number| format!("c{number}"));
    let claims = names().map(|name| {
        let spec = "{accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}";
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, spec: {spec}}}\n---\n"
        )
    });
    let many =
        claims.collect::<String>() + &bare_pod("many", names().chain([CLAIMS[0].to_owned()]), CONTAINER);
    assert_refused(&put(many), "force: true", "more than 16 claims");
}

#[test]
fn pod_runs_while_a_budget_blocks_its_eviction() {
    let mut world = World::new();
    world.start_move("toNode: n2");
    world.run(3);
    world.put(&budget("maxUnavailable: 0"));
    world.run(ROUNDS);
    assert_eq!(world.writer(), Some("n1"));
    assert!(world.status().message.contains("blocks the eviction"));
    world.now += STALL_MS_MAX;
    world.run(1);
    assert!(world.status().message.starts_with("no progress for 15 minutes"));
    world.start_move("toNode: n2, disableEviction: true");
    assert_recovers(&mut world);
    assert_eq!(world.writer(), Some("n2"));
}

#[test]
fn move_waits_for_an_import_until_that_expires() {
    let mut world = World::new();
    let claim = world.get(Kind::PersistentVolumeClaim, CLAIMS[1]).unwrap();
    let import = Replacement {
        claim_uid: object::meta(&claim).uid.clone(),
        volume_uid: "import".to_owned(),
    };
    assert!(world.commit([import.stage("n1", Owner::Until(timestamp(world.now + 60_000)))]));
    assert!(!world.commit([import.switch()]), "a switch needs a hold");
    assert!(!world.commit([import.hold(Pods::Refuse)]), "a pod uses the claim");
    assert!(
        !world.commit([import.hold(Pods::Evict), import.switch()]),
        "the pod has not exited"
    );
    world.start_move("fromNode: n1");
    world.run(ROUNDS);
    assert_eq!(
        world.status().message,
        "waiting for an import, which uses pvc/wal-db-0"
    );
    world.now += 60_000;
    assert_recovers(&mut world);
    assert_eq!(world.writer(), Some("n2"));
    world.start_move("fromNode: n1");
    world.run(1);
    assert_eq!(world.status().message, "pvc/data-db-0 is already on n2");
}

#[test]
fn recovered_cluster_never_deletes_a_staged_copy() {
    let world = world_with_held_claims();
    let recovered = world.state.clone().recovered();
    assert_eq!(recovered.count(Kind::PersistentVolume), CLAIMS.len());
    assert!(
        recovered
            .terminating_keys()
            .iter()
            .all(|key| key.kind != Kind::PersistentVolume)
    );
}

#[test]
fn copy_has_a_size_limit_only_if_its_source_has_one() {
    for held in [false, true] {
        let mut world = World::new();
        let volumes = CLAIMS.map(|claim| proto::v1::NodeVolume {
            uid: world.location(claim).unwrap().1,
            held,
            ..Default::default()
        });
        world.start_move("toNode: n2");
        world.report_node("n1", state::SCHEMA_LEVEL, volumes.into());
        (0..ROUNDS).for_each(|_| world.step_move(Delivery::Complete));
        assert_eq!(world.passes[0].receive.volume.as_ref().unwrap().size > 0, held);
    }
}

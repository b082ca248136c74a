//! Random interleavings of late commands, lost nodes, slow agents and a slow attacher never give the disk a second writer.
//! Neither do the mistakes of an operator that the cluster can detect.

use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use proto::state::v1::Command;
use proto::state::v1::command::Kind as Body;
use proto::v1::object::Object as Any;

use super::*;

/// The initial states: a StatefulSet's pod writes on n1, with an ordinary and with a revoking driver.
static WORLDS: LazyLock<[World; 2]> = LazyLock::new(|| {
    let set = workload("StatefulSet");
    [
        World::new(&[VOLUME, CLAIM, &set]),
        World::new(&[REVOKING_DRIVER, VOLUME, CLAIM, &set]),
    ]
});

#[derive(Clone, Debug)]
enum Event {
    /// Time passes, and only some parties run.
    Run {
        seconds: u32,
        agents: [bool; 3],
        has_attacher: bool,
    },
    /// A leader proposes its commands, which are applied later.
    Delay,
    /// Applies up to this many consecutive late commands. Applying all of them would undo each attachment with its own removal.
    Deliver(Index, usize),
    ChangeLeader,
    AddPod(&'static str),
    DeletePod {
        pod: Index,
        is_forced: bool,
    },
    Partition(&'static str),
    OutOfService(&'static str),
    Restore(&'static str),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let node = || select(NODES.to_vec());
    let is_running = || prop::bool::weighted(0.7);
    let run = (
        select(vec![1, 1, 2, 3, 12, 55]),
        prop::array::uniform3(is_running()),
        is_running(),
    );
    let event = prop_oneof![
        12 => run.prop_map(|(seconds, agents, has_attacher)| Event::Run { seconds, agents, has_attacher }),
        4 => Just(Event::Delay),
        4 => (any::<Index>(), 1..6_usize).prop_map(|(first, count)| Event::Deliver(first, count)),
        1 => Just(Event::ChangeLeader),
        2 => node().prop_map(Event::AddPod),
        5 => any::<(Index, bool)>().prop_map(|(pod, is_forced)| Event::DeletePod { pod, is_forced }),
        2 => node().prop_map(Event::Partition),
        1 => node().prop_map(Event::OutOfService),
        5 => node().prop_map(Event::Restore),
    ];
    prop::collection::vec(event, 40..120)
}

/// Executes the events. `tamper` changes each late command.
fn execute(world: &mut World, events: &[Event], tamper: fn(&mut Command)) {
    let mut late: Vec<Command> = Vec::new();
    for (number, event) in events.iter().enumerate() {
        match *event {
            Event::Run {
                seconds,
                agents,
                has_attacher,
            } => {
                for _ in 0..seconds {
                    // A proposal with an unknown outcome can be applied a second time.
                    late.extend(world.planned_commands().into_iter().filter(places_volume));
                    world.run_leader();
                    for (node, has_agent) in NODES.into_iter().zip(agents) {
                        if has_attacher {
                            world.run_attacher(node);
                        }
                        if has_agent {
                            world.run_agent(node);
                        }
                    }
                }
            }
            Event::Delay => late.extend(world.planned_commands()),
            Event::Deliver(..) if late.is_empty() => {}
            Event::Deliver(first, count) => {
                for mut command in late[first.index(late.len())..].iter().take(count).cloned() {
                    tamper(&mut command);
                    world.apply(&command);
                    world.is_corrupt |= world.attached_nodes().len() > 1;
                }
            }
            Event::ChangeLeader => world.change_leader(),
            Event::AddPod(node) => world.write(put(parse(&pod_on(&format!("p{number}"), node)))),
            Event::DeletePod { pod, is_forced } => match world.pod_names() {
                names if names.is_empty() => {}
                names if is_forced => world.force_delete(&names[pod.index(names.len())]),
                names => world.write(delete("Pod", &names[pod.index(names.len())])),
            },
            Event::Partition(node) => world.partition(node),
            Event::OutOfService(node) => world.take_out_of_service(node),
            Event::Restore(node) => world.restore(node),
        }
        world.is_corrupt |= world.attached_nodes().len() > 1;
    }
}

fn places_volume(command: &Command) -> bool {
    let Some(Body::Transaction(transaction)) = &command.kind else {
        return false;
    };
    transaction
        .operations
        .iter()
        .any(|it| matches!(it.operation, Some(Op::Put(_) | Op::Remove(_) | Op::Bind(_))))
}

/// Whether one of a fixed series of event sequences corrupts the disk.
fn finds_corruption(initial: &World, tamper: fn(&mut Command)) -> bool {
    let mut runner = TestRunner::deterministic();
    (0..200).any(|_| {
        let mut world = initial.clone();
        execute(
            &mut world,
            &events().new_tree(&mut runner).unwrap().current(),
            tamper,
        );
        world.is_corrupt
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn csi_volume_never_has_two_writers_and_recovers(driver in 0..2_usize, events in events()) {
        let mut world = WORLDS[driver].clone();
        execute(&mut world, &events, |_| {});
        NODES.into_iter().for_each(|node| world.restore(node));
        world.settle();
        prop_assert!(!world.is_corrupt);
        prop_assert_eq!(world.writers().len(), 1);
    }
}

#[test]
fn random_events_expose_a_driver_that_does_not_revoke() {
    let mut world = WORLDS[1].clone();
    world.revokes = false;
    assert!(finds_corruption(&world, |_| {}));
}

/// Apply cannot check a VolumeAttachment that names no PersistentVolume.
#[test]
fn random_events_expose_unchecked_late_attachments() {
    assert!(finds_corruption(&WORLDS[0], |command| {
        let Some(Body::Transaction(transaction)) = &mut command.kind else {
            return;
        };
        transaction
            .preconditions
            .retain(|it| it.key.as_ref().is_some_and(|key| key.kind != "Pod"));
        for operation in &mut transaction.operations {
            if let Some(Op::Put(put)) = &mut operation.operation
                && let Some(Any::VolumeAttachment(it)) = put.object.as_mut().and_then(|it| it.object.as_mut())
            {
                it.spec.as_mut().unwrap().source = None;
            }
        }
    }));
}

#[test]
fn read_only_many_beside_read_write_once_permits_no_second_writer() {
    let volume = VOLUME.replace("ReadWriteOnce", "ReadWriteOnce, ReadOnlyMany");
    let mut world = World::new(&[&volume, CLAIM, &workload("Deployment")]);
    world.partition("n1");
    world.settle();
    assert_eq!(world.writers(), ["n1"]);
}

#[test]
fn attachment_without_a_finalizer_is_not_revocable() {
    let mut world = World::new(&[REVOKING_DRIVER, VOLUME, CLAIM, &workload("StatefulSet")]);
    let mut attachment = csi::attachment(&world.state, "n1").unwrap();
    attachment.metadata.as_mut().unwrap().finalizers.clear();
    world.write(csi::write_status(from(attachment)));
    world.partition("n1");
    (0..120).for_each(|_| world.run_leader());
    assert_eq!(world.pod_nodes(), ["n1"]);
    world.force_delete("db-0");
    (0..120).for_each(|_| world.run_leader());
    assert_eq!(world.attached_nodes(), ["n1"]);
}

#[test]
fn deleted_attachment_does_not_move_the_volume_of_an_init_container() {
    let mut world = World::new(&[VOLUME, CLAIM]);
    world.write(put(parse(&pod_on("b", "n2"))));
    (0..10).for_each(|_| world.run_leader());
    world.write(Op::ReportCsi(csi::report(&world.state, "n2", &["handle"])));
    let status = proto::v1::PodStatus {
        phase: "Pending".to_owned(),
        conditions: vec![condition("Isolated", "True")],
        ..Default::default()
    };
    assert_applied(&world.apply(&report_by_uid(world.now, &uid("b"), "n2", Some(status), false)));
    world.write(put(parse(&pod_on("a", "n1"))));
    (0..10).for_each(|_| world.run_leader());
    delete_attachment(&mut world, "n2");
    (0..10).for_each(|_| world.run_leader());
    assert_eq!(world.attached_nodes(), ["n2"]);
}

#[test]
fn deleting_an_attachment_does_not_move_the_volume_of_a_starting_pod() {
    let mut world = World::new(&[VOLUME, CLAIM, &pod_on("b", "n2")]);
    // The node has mounted the volume, but its report of the pod's start has not arrived.
    let status = proto::v1::PodStatus {
        phase: "Pending".to_owned(),
        ..Default::default()
    };
    assert_applied(&world.apply(&report_by_uid(world.now, &uid("b"), "n2", Some(status), false)));
    world.write(put(parse(&pod_on("a", "n1"))));
    (0..10).for_each(|_| world.run_leader());
    let name = model::csi::attachment_name("handle", csi::DRIVER, "n2");
    let outcome = world.try_write(testkit_state::delete(Kind::VolumeAttachment, &name));
    assert!(
        format!("{outcome:?}").contains("delete the pod instead"),
        "{outcome:?}"
    );
    world.settle();
    assert_eq!((world.writers(), world.is_corrupt), (vec!["n2"], false));
}

#[test]
fn pod_on_a_revoked_node_never_resumes_after_another_writer() {
    let mut world = World::new(&[
        REVOKING_DRIVER,
        VOLUME,
        CLAIM,
        &pod_on("a", "n1"),
        &pod_on("b", "n2"),
    ]);
    world.partition("n1");
    world.settle();
    delete_attachment(&mut world, "n1");
    world.settle();
    world.force_delete("b");
    world.restore("n1");
    world.settle();
    assert_eq!((world.writers(), world.is_corrupt), (vec!["n1"], false));
}

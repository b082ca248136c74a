//! Property tests with random commands: the invariants hold, replicas agree, and snapshots round-trip.

use proptest::prelude::*;
use proto::Message;
use proto::state::v1::ca_step::Step;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    Apply, Bind, CaStep, Command, CreatePods, DeleteOp, Key, LastApply, NewPod, Operation, Put, RaiseLevel,
    Remove, Scale, SetStatus, Transaction, Undo,
};
use proto::v1::{ContainerPort, Object, OwnerReference, Pod};
use reconcile::{Lease, NodeLiveness};
use state::{Outcome, State, invariant};

use crate::ca_rotation::{ca_begin, ca_holder, ca_id};
use crate::support::*;

const KINDS: [&str; 6] = [
    "Namespace",
    "Node",
    "Pod",
    "ConfigMap",
    "Deployment",
    "ReplicaSet",
];

fn any_name() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["a", "b", "c", "n1", "n2", "default"]).prop_map(str::to_owned)
}

fn any_namespace() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["default", "a", "b", ""]).prop_map(str::to_owned)
}

fn any_uid() -> impl Strategy<Value = String> {
    prop_oneof![
        Just(String::new()),
        (0..12).prop_map(|number| format!("u{number}"))
    ]
}

fn any_key() -> impl Strategy<Value = Key> {
    let kind = prop::sample::select([&KINDS[..], &["Event", "Nonsense"]].concat());
    (kind, any_namespace(), any_name()).prop_map(|(kind, namespace, name)| Key {
        kind: kind.to_owned(),
        namespace,
        name,
    })
}

fn any_finalizers() -> impl Strategy<Value = Vec<String>> {
    let names = vec!["x/a", "x/b", "foregroundDeletion"];
    let some = prop::sample::subsequence(names, 0..=2);
    let some = some.prop_map(|names| names.into_iter().map(str::to_owned).collect());
    prop_oneof![3 => Just(Vec::new()), 1 => some]
}

fn any_object() -> impl Strategy<Value = Object> {
    let parts = (
        any_name(),
        any_namespace(),
        any_uid(),
        prop::collection::vec(any_uid(), 0..3),
        any_finalizers(),
        0..6_usize,
        0..4_i32,
    );
    parts.prop_map(|(name, namespace, uid, owners, finalizers, kind, number)| {
        let mut object = match KINDS[kind] {
            "Namespace" => super::support::namespace("x"),
            "Node" => model::object::from(proto::v1::Node::default()),
            "Pod" => model::object::from(pod_variant(number)),
            "ConfigMap" => config_map("x", &number.to_string()),
            "Deployment" => model::object::from(deployment("x", number, &format!("web:{}", number % 2))),
            _ => {
                let spec = deployment("x", number, "web:1").spec.unwrap();
                let spec = proto::v1::ReplicaSetSpec {
                    replicas: spec.replicas,
                    selector: spec.selector,
                    template: spec.template,
                    ..Default::default()
                };
                model::object::from(proto::v1::ReplicaSet {
                    spec: Some(spec),
                    ..Default::default()
                })
            }
        };
        let meta = model::object::meta_mut(&mut object);
        let controller = (number > 1).then_some(true);
        meta.owner_references = owners
            .into_iter()
            .map(|uid| OwnerReference {
                uid,
                controller,
                ..Default::default()
            })
            .collect();
        (meta.name, meta.namespace, meta.uid, meta.finalizers) = (name, namespace, uid, finalizers);
        object
    })
}

/// Builds a pod with no, small or large requests, or with a host port.
fn pod_variant(number: i32) -> Pod {
    let requests = match number {
        0 => &[][..],
        1 => &[("cpu", "300m")][..],
        _ => &[("cpu", "1"), ("memory", "300Mi")][..],
    };
    let mut spec = pod_spec("web:1", requests);
    if number == 3 {
        spec.containers[0].ports.push(ContainerPort {
            container_port: 80,
            host_port: 80,
            ..Default::default()
        });
    }
    Pod {
        spec: Some(spec),
        ..pod("x")
    }
}

/// Creates a cluster with a node that fits only some of the pods.
fn cluster_with_small_node() -> State {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&node_status(0, "n1", &[("cpu", "2"), ("memory", "1Gi")])));
    make_ready(&mut state, "n1");
    state
}

/// Picks one of a few pod names. Fully random commands would hardly ever bind a pod.
fn any_pod_name() -> impl Strategy<Value = String> {
    (0..4).prop_map(|number| format!("p{number}"))
}

fn any_operation() -> impl Strategy<Value = Op> {
    let propagation = prop::sample::select(vec!["", "Background", "Foreground", "Orphan"]);
    prop_oneof![
        5 => (any_pod_name(), 0..4_i32).prop_map(|(name, number)| {
            put(model::object::from(Pod { metadata: Some(meta(&name)), ..pod_variant(number) }))
        }),
        5 => any_pod_name().prop_map(|name| bind(&name, "n1")),
        1 => any_pod_name().prop_map(|name| delete("Pod", &name)),
        6 => any_object().prop_map(|object| Op::Put(Box::new(Put { object: Some(object) }))),
        3 => (any_object(), any_object(), 0..11_u32).prop_map(|(object, said, manager)| {
            let manager = if manager == 10 { String::new() } else { format!("m{manager}") };
            Op::Apply(Box::new(Apply { object: Some(object), manager, said: Some(said) }))
        }),
        1 => (any_object(), prop::collection::vec((any_object(), 0..11_u32), 0..3)).prop_map(|(object, said)| {
            let said = said.into_iter().map(|(said, manager)| LastApply { manager: format!("m{manager}"), said: Some(said) });
            Op::Undo(Box::new(Undo { object: Some(object), said: said.collect() }))
        }),
        3 => (any_key(), any_uid(), propagation, prop::option::of(-1..40_i32)).prop_map(|(key, uid, propagation, grace)| {
            Op::Delete(DeleteOp {
                key: Some(key),
                uid,
                propagation: propagation.to_owned(),
                grace_period_seconds: grace,
            })
        }),
        2 => (any_namespace(), any_name(), any_name()).prop_map(|(namespace, name, node)| {
            let key = Key { kind: "Pod".to_owned(), namespace, name };
            Op::Bind(Bind { pod: Some(key), uid: String::new(), node })
        }),
        1 => (any_key(), -2..5_i32).prop_map(|(key, replicas)| {
            Op::Scale(Scale { key: Some(key), uid: String::new(), replicas })
        }),
        1 => (any_key(), any_uid()).prop_map(|(key, uid)| Op::Remove(Remove { key: Some(key), uid })),
        1 => any_object().prop_map(|object| {
            Op::SetStatus(Box::new(SetStatus { object: Some(object), remove_conditions: vec!["Ready".to_owned()] }))
        }),
        1 => (any_namespace(), any_name(), any_name(), any_uid(), prop::option::of(any_name())).prop_map(|(namespace, owner, name, uid, node)| {
            let owner = Key { kind: "ReplicaSet".to_owned(), namespace, name: owner };
            let pods = vec![NewPod { name, uid, node: node.unwrap_or_default(), ..Default::default() }];
            Op::CreatePods(Box::new(CreatePods { owner: Some(owner), pods, ..Default::default() }))
        }),
    ]
}

pub(crate) fn any_command() -> impl Strategy<Value = Command> {
    let operations = prop::collection::vec(any_operation(), 0..4);
    let kind = prop_oneof![
        8 => (operations, prop::bool::weighted(0.1)).prop_map(|(operations, dry_run)| {
            let wrap = |operation| Operation { operation: Some(operation) };
            let operations = operations.into_iter().map(wrap).collect();
            Body::Transaction(Transaction { operations, dry_run, ..Default::default() })
        }),
        2 => (any_uid(), any_name(), any::<bool>(), any::<bool>()).prop_map(|(uid, node, ready, gone)| {
            report_by_uid(0, &uid, &node, Some(running(ready)), gone).kind.unwrap()
        }),
        3 => (any_pod_name(), 0..4_u8).prop_map(|(name, how)| {
            let mut status = running(how > 1);
            if how == 0 {
                "Succeeded".clone_into(&mut status.phase);
            }
            report_by_uid(0, &uid(&name), "n1", Some(status), how == 1).kind.unwrap()
        }),
        1 => any_name().prop_map(|name| join(0, &name).kind.unwrap()),
        1 => Just(Body::Settings(settings())),
        1 => prop_oneof![(0..200_000_u32).prop_map(Body::SetLease), (0..3_u64).prop_map(Body::ForgetPreviousLease)],
        1 => (0..=state::SCHEMA_LEVEL).prop_map(|level| Body::RaiseLevel(RaiseLevel { level })),
        1 => (0..4_u8, 0..2_u8, 0..4_u64).prop_map(|(step, ca, member)| {
            let (begin, ca, holder) = (ca_begin(ca, member, 1 - ca), ca_id(ca), ca_holder(ca, member));
            let step = match step {
                0 => begin,
                1 => Step::Hold(holder),
                2 => Step::Issue(ca),
                _ => Step::Finish(ca),
            };
            Body::CaStep(CaStep { step: Some(step) })
        }),
    ];
    let id = prop::option::weighted(0.3, 0..8_u32);
    let actor = prop::sample::select(vec!["", "", "ada", "bob"]);
    (kind, id, actor, 0..100_000_i64).prop_map(|(kind, id, actor, now)| {
        let mut command = command(now, kind);
        command.actor = actor.to_owned();
        command.request_id = id.map(|id| id.to_string()).unwrap_or_default();
        command
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_keep_the_invariants(commands in prop::collection::vec(any_command(), 1..60)) {
        let mut state = cluster_with_small_node();
        for command in &commands {
            let before = state.clone();
            let before_bytes = snapshot_bytes(&before);
            // Decoding rebuilds all indices from the objects.
            let mut rebuilt = State::decode([&before_bytes]).unwrap();
            let outcome = state.apply(command);
            prop_assert_eq!(&rebuilt.apply(command), &outcome);
            prop_assert_eq!(snapshot_bytes(&rebuilt), snapshot_bytes(&state));
            invariant::check(&state).unwrap();
            if let (Some(Body::Status(batch)), "") = (&command.kind, command.request_id.as_str()) {
                let time = command.time.unwrap_or_default();
                let has_effect = batch.pods.iter().any(|update| before.changes_pod_status(update, time));
                prop_assert_eq!(has_effect, !outcome.changes.is_empty(), "a report's effect can be predicted without applying it");
            }
            if !outcome.is_applied() {
                let kept = |state: &State| snapshot_bytes(&state.for_backup());
                prop_assert_eq!(kept(&state), kept(&before), "a rejection changes only the reply cache");
            }
            // The revision rises by exactly one for each change.
            let steps: Vec<u64> = outcome.changes.iter().map(|change| change.revision).collect();
            prop_assert_eq!(steps, (before.revision() + 1..=state.revision()).collect::<Vec<_>>());
            prop_assert_eq!(snapshot_bytes(&before), before_bytes, "a snapshot never changes");
        }
        let encoded = snapshot_bytes(&state);
        let decoded = State::decode(encoded.chunks(7)).unwrap();
        invariant::check(&decoded).unwrap();
        prop_assert_eq!(snapshot_bytes(&decoded), encoded);
    }

    #[test]
    fn apply_without_objects_gives_the_same_state(
        commands in prop::collection::vec(any_command(), 1..60),
        cut in 0..60_usize,
    ) {
        let mut one_by_one = cluster_with_small_node();
        let mut together = one_by_one.clone();
        let outcomes: Vec<Outcome> = commands.iter().map(|command| one_by_one.apply(command)).collect();
        let (first, second) = commands.split_at(cut.min(commands.len()));
        let follow = |state: &mut State, commands: &[Command]| -> Vec<Outcome> {
            commands.iter().map(|command| state.apply_without_objects(command)).collect()
        };
        let mut all = follow(&mut together, first);
        let between = together.clone();
        let between_bytes = snapshot_bytes(&between);
        all.extend(follow(&mut together, second));
        let summary = |outcome: Outcome| (outcome.is_applied(), outcome.changes, outcome.replaced);
        prop_assert!(all.into_iter().map(summary).eq(outcomes.into_iter().map(summary)));
        invariant::check(&together).unwrap();
        prop_assert_eq!(snapshot_bytes(&together), snapshot_bytes(&one_by_one));
        prop_assert_eq!(snapshot_bytes(&between), between_bytes, "a snapshot never changes");
    }

    /// From any state the reconcilers converge, and their commands keep the invariants.
    #[test]
    fn reconcilers_converge_from_any_state(commands in prop::collection::vec(any_command(), 1..60), lost in any::<bool>()) {
        let mut state = cluster();
        for command in &commands {
            state.apply(command);
        }
        let lease = if lost { Lease::Lost { since: 0, past_ms: 1 << 40, drift_ms: 0 } } else { Lease::Live };
        let leases = ["n1", "a", "b"].map(|name| (name.to_owned(), lease));
        let world = NodeLiveness {
            leases: leases.into(),
            ..NodeLiveness::default()
        };
        let mut now = 1_000_000;
        let mut quiet = 0;
        for _ in 0..400 {
            now += 1000;
            let mut commands = full_reconcile(&state, now, &world);
            commands.extend(full_schedule(&state, now).0);
            let before = state.revision();
            for command in commands {
                state.apply(&command);
                invariant::check(&state).unwrap();
            }
            quiet = if state.revision() == before { quiet + 1 } else { 0 };
            if quiet > 70 {
                return Ok(());
            }
        }
        prop_assert!(false, "the reconcilers never converge");
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(command) = Command::decode(bytes.as_slice()) {
            let mut state = cluster();
            state.apply(&command);
            invariant::check(&state).unwrap();
        }
        // Decoding may fail, but must not panic.
        drop(State::decode([bytes]));
    }

    #[test]
    fn damaged_snapshot_causes_no_panic(at in any::<prop::sample::Index>(), bit in 0..8_u32) {
        let mut state = cluster();
        assert_applied(&state.apply(&join(0, "n1")));
        run(&mut state, 1, vec![put(model::object::from(pod("p"))), put(config_map("a", "1"))]);
        let mut encoded = snapshot_bytes(&state);
        let index = at.index(encoded.len());
        encoded[index] ^= 1 << bit;
        drop(State::decode([&encoded]));
        prop_assert!(State::decode([&encoded[..index]]).is_err(), "a snapshot that is cut is refused");
    }
}

#[test]
fn snapshot_chunks_are_bounded() {
    let mut state = cluster();
    for number in 0..40 {
        run(
            &mut state,
            1,
            vec![put(config_map(&format!("c{number}"), &"x".repeat(100_000)))],
        );
    }
    let sizes: Vec<usize> = state.encode().map(|chunk| chunk.len()).collect();
    assert!(sizes.len() > 10);
    assert!(sizes.iter().all(|size| *size < 400_000), "{sizes:?}");
}

#[test]
fn pods_of_one_template_share_it() {
    let mut state = cluster();
    let pods = (0..1000)
        .map(|number| put(model::object::from(pod(&format!("p{number}")))))
        .collect();
    run(&mut state, 1, pods);
    let template = model::object::from(pod("x")).encoded_len();
    assert!(
        snapshot_bytes(&state).len() < 1000 * (template + 60),
        "a pod takes little more than its name and uid"
    );
}

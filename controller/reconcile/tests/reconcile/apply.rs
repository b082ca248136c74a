//! Applying settings, transactions, puts, scales, bindings and node joins.

use model::object::{from, meta, meta_mut};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::token_change::Change as TokenKind;
use proto::state::v1::{
    Apply, Bind, ClusterSettings, NodeJoin, Operation, Precondition, Scale, Token, TokenChange, UseToken,
};
use proto::v1::object::Object as Any;
use proto::v1::{Node, NodeSpec, NodeStatus, NodeSystemInfo, ObjectMeta};
use state::{SCHEMA_LEVEL, State};

use crate::support::*;

#[test]
fn settings_are_immutable_and_create_the_default_namespace() {
    let mut state = cluster();
    let before = snapshot_bytes(&state);
    assert_applied(&state.apply(&command(5, Body::Settings(settings()))));
    assert_eq!(snapshot_bytes(&state), before);
    let other = ClusterSettings {
        cluster_id: "c2".to_owned(),
        ..settings()
    };
    assert_eq!(
        expect_rejection(&state.apply(&command(5, Body::Settings(other)))).0,
        "AlreadyExists"
    );
    assert_eq!(state.count(model::Kind::Namespace), 1);
}

#[test]
fn invalid_lease_length_is_rejected() {
    let mut state = State::new();
    let with = |lease_ms| {
        let settings = ClusterSettings {
            lease_ms,
            ..settings()
        };
        command(0, Body::Settings(settings))
    };
    for lease_ms in [1, 2_999, 180_001] {
        assert_eq!(expect_rejection(&state.apply(&with(lease_ms))).0, "Invalid");
    }
    assert!(state.settings().is_none());
    assert_applied(&state.apply(&with(60_000)));
    assert_eq!((state.lease_ms(), cluster().lease_ms()), (60_000, 6_000));
}

#[test]
fn transaction_is_atomic() {
    let mut state = cluster();
    let before = snapshot_bytes(&state);
    let outcome = state.apply(&transaction(
        1,
        vec![put(config_map("a", "1")), delete("ConfigMap", "missing")],
    ));
    assert_eq!(expect_rejection(&outcome).0, "NotFound");
    match outcome.reply.reply {
        Some(Reply::Refused(refused)) => assert_eq!(refused.index, 1),
        other => panic!("{other:?}"),
    }
    assert_eq!(snapshot_bytes(&state), before);
}

#[test]
fn rejected_command_does_not_affect_other_commands() {
    let one = |name: &str| transaction(1, vec![put(config_map(name, "1"))]);
    let half = transaction(
        1,
        vec![put(config_map("half", "1")), delete("ConfigMap", "missing")],
    );
    let commands = [one("a"), half.clone(), one("b"), half, one("c")];
    let mut state = cluster();
    let applied = commands.map(|command| state.apply(&command).is_applied());
    assert_eq!(applied, [true, false, true, false, true]);
    assert_eq!(state.count(model::Kind::ConfigMap), 3);
}

#[test]
fn dry_run_replies_and_changes_nothing() {
    let mut state = cluster();
    let before = snapshot_bytes(&state);
    let mut dry = transaction(1, vec![put(config_map("a", "1"))]);
    dry.request_id = "r".to_owned();
    if let Some(Body::Transaction(transaction)) = &mut dry.kind {
        transaction.dry_run = true;
    }
    let outcome = state.apply(&dry);
    assert!(outcome.changes.is_empty());
    match outcome.reply.reply {
        Some(Reply::Applied(applied)) => assert_eq!(meta(&applied.objects[0]).name, "a"),
        other => panic!("{other:?}"),
    }
    assert_eq!(snapshot_bytes(&state), before);
}

#[test]
fn operation_is_hardly_larger_than_a_bind() {
    let (bind, operation) = (size_of::<Bind>(), size_of::<Operation>());
    assert!(operation <= bind + 8, "{operation} bytes beside {bind}");
}

#[test]
fn retry_gets_the_cached_reply() {
    let mut state = cluster();
    let mut create = transaction(1, vec![put(config_map("a", "1"))]);
    create.request_id = "r1".to_owned();
    let first = state.apply(&create);
    run(&mut state, 2, vec![delete("ConfigMap", "a")]);
    let second = state.apply(&create);
    assert_eq!(first.reply, second.reply);
    assert!(second.changes.is_empty());
    assert!(state.get(&key("ConfigMap", "a")).is_none());
}

#[test]
fn unchanged_put_keeps_the_revision() {
    let mut state = cluster();
    for object in [
        config_map("a", "1"),
        from(pod("p")),
        from(deployment("d", 2, "web:1")),
        namespace("n"),
    ] {
        run(&mut state, 1, vec![put(object.clone())]);
        let revision = state.revision();
        let outcome = run(&mut state, 2, vec![put(object.clone())]);
        assert_eq!(
            (state.revision(), outcome.changes.len()),
            (revision, 0),
            "{object:?}"
        );
        // Writing back the stored object changes nothing either.
        let read = state.get(&model::object::key(&object)).unwrap();
        run(&mut state, 3, vec![put(read)]);
        assert_eq!(state.revision(), revision);
    }
}

#[test]
fn only_spec_changes_raise_the_generation() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(from(deployment("d", 2, "web:1")))]);
    let first = meta(&get(&state, "Deployment", "d")).clone();
    let mut labelled = from(deployment("d", 2, "web:1"));
    meta_mut(&mut labelled)
        .labels
        .insert("a".to_owned(), "b".to_owned());
    run(&mut state, 2, vec![put(labelled.clone())]);
    let second = meta(&get(&state, "Deployment", "d")).clone();
    assert_eq!((first.generation, second.generation), (1, 1));
    assert_ne!(first.resource_version, second.resource_version);
    run(&mut state, 3, vec![put(from(deployment("d", 3, "web:1")))]);
    let third = meta(&get(&state, "Deployment", "d")).clone();
    assert_eq!(third.generation, 2);
    assert_eq!((third.uid, third.creation_timestamp), (first.uid, Some(time(1))));
}

#[test]
fn each_changed_object_gets_its_own_revision() {
    let mut state = cluster();
    let before = state.revision();
    let outcome = run(
        &mut state,
        1,
        vec![
            put(config_map("a", "1")),
            put(config_map("b", "1")),
            delete("ConfigMap", "a"),
        ],
    );
    let steps: Vec<u64> = outcome.changes.iter().map(|change| change.revision).collect();
    assert_eq!(steps, [before + 1, before + 2, before + 3]);
    let kinds: Vec<&str> = outcome
        .changes
        .iter()
        .map(|change| change.change_type.as_str())
        .collect();
    assert_eq!(kinds, ["ADDED", "ADDED", "DELETED"]);
    for change in &outcome.changes {
        assert_eq!(
            meta(change.object()).resource_version,
            change.revision.to_string()
        );
    }
}

#[test]
fn failed_precondition_rejects_the_transaction() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(config_map("a", "1"))]);
    let version = meta(&get(&state, "ConfigMap", "a")).resource_version.clone();
    let cases = [
        (Expect::Absent(true), Some("AlreadyExists")),
        (Expect::Uid("other".to_owned()), Some("Conflict")),
        (Expect::Uid(uid("a")), None),
        (Expect::ResourceVersion("1".to_owned()), Some("Conflict")),
        (Expect::ResourceVersion(version), None),
    ];
    for (expect, reason) in cases {
        let mut command = transaction(2, vec![]);
        if let Some(Body::Transaction(transaction)) = &mut command.kind {
            let key = Some(key("ConfigMap", "a"));
            transaction.preconditions = vec![Precondition {
                key,
                expect: Some(expect.clone()),
            }];
        }
        let outcome = state.apply(&command);
        match reason {
            Some(reason) => assert_eq!(expect_rejection(&outcome).0, reason, "{expect:?}"),
            None => assert_applied(&outcome),
        }
    }
}

#[test]
fn create_needs_an_active_namespace() {
    let mut state = cluster();
    let mut object = config_map("a", "1");
    meta_mut(&mut object).namespace = "prod".to_owned();
    assert_eq!(
        expect_rejection(&state.apply(&transaction(1, vec![put(object.clone())]))).0,
        "NotFound"
    );
    run(&mut state, 2, vec![put(namespace("prod")), put(object)]);
    run(&mut state, 3, vec![delete("Namespace", "prod")]);
    let mut late = config_map("b", "1");
    meta_mut(&mut late).namespace = "prod".to_owned();
    let (reason, message) = expect_rejection(&state.apply(&transaction(4, vec![put(late)])));
    assert_eq!(reason, "Forbidden");
    assert!(message.contains("being deleted"), "{message}");
}

#[test]
fn invalid_objects_are_rejected() {
    let mut state = cluster();
    let mut nameless = config_map("a", "1");
    meta_mut(&mut nameless).name.clear();
    let mut anonymous = config_map("a", "1");
    meta_mut(&mut anonymous).uid.clear();
    let large = config_map("a", &"x".repeat(state::OBJECT_BYTES_MAX));
    let event = from(proto::v1::Event {
        metadata: Some(ObjectMeta {
            name: "e".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    });
    for object in [nameless, anonymous, large, event, proto::v1::Object::default()] {
        assert_eq!(
            expect_rejection(&state.apply(&transaction(1, vec![put(object)]))).0,
            "Invalid"
        );
    }
    let node = from(Node {
        metadata: Some(meta_of_node("n1")),
        ..Default::default()
    });
    assert_eq!(
        expect_rejection(&state.apply(&transaction(1, vec![put(node)]))).0,
        "Forbidden"
    );
    let many = vec![delete("ConfigMap", "a"); state::OPERATIONS_MAX + 1];
    assert_eq!(expect_rejection(&state.apply(&transaction(1, many))).0, "Invalid");
}

#[test]
fn size_rejections_name_the_limit() {
    let mut state = cluster();
    let text = |most: usize| "x".repeat(most + 1);
    let settings = || command(1, Body::Settings(settings()));
    let joiner = UseToken {
        id: "t".to_owned(),
        role: "node".to_owned(),
        name: text(512),
        machine: b"m".to_vec(),
        ..Default::default()
    };
    let token = |change| command(1, Body::Token(TokenChange { change: Some(change) }));
    let made = Token {
        id: "t".to_owned(),
        secret_hash: vec![1; 32],
        role: "node".to_owned(),
        expires: Some(time(60_000)),
        uses_left: 1,
        ..Default::default()
    };
    assert_applied(&state.apply(&token(TokenKind::Create(made))));
    let mut caller = settings();
    caller.actor = text(state::ACTOR_BYTES_MAX);
    let mut verb = settings();
    verb.verb = text(state::ACTOR_BYTES_MAX);
    let mut request = settings();
    request.request_id = text(state::REQUEST_ID_BYTES_MAX);
    let large = put(config_map("a", &text(state::OBJECT_BYTES_MAX)));
    let remembered = Op::Apply(Box::new(Apply {
        object: Some(config_map("a", "small")),
        manager: "ctl".to_owned(),
        said: Some(config_map("a", &text(state::OBJECT_BYTES_MAX))),
    }));
    for (command, limit) in [
        (caller, state::ACTOR_BYTES_MAX),
        (verb, state::ACTOR_BYTES_MAX),
        (request, state::REQUEST_ID_BYTES_MAX),
        (transaction(1, vec![large]), state::OBJECT_BYTES_MAX),
        (transaction(1, vec![remembered]), state::OBJECT_BYTES_MAX),
        (token(TokenKind::Use(joiner)), 512),
    ] {
        let (reason, message) = expect_rejection(&state.apply(&command));
        assert_eq!(reason, "Invalid");
        assert!(message.contains(&format!("the limit is {limit}")), "{message}");
    }
}

fn meta_of_node(name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: String::new(),
        ..crate::support::meta(name)
    }
}

#[test]
fn put_with_another_uid_is_a_conflict() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(config_map("a", "1"))]);
    let mut other = config_map("a", "2");
    meta_mut(&mut other).uid = "new".to_owned();
    assert_eq!(
        expect_rejection(&state.apply(&transaction(2, vec![put(other)]))).0,
        "Conflict"
    );
}

#[test]
fn scale_sets_only_the_replicas() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(from(deployment("d", 2, "web:1")))]);
    let scale = |replicas| {
        Op::Scale(Scale {
            key: Some(key("Deployment", "d")),
            replicas,
            ..Default::default()
        })
    };
    run(&mut state, 2, vec![scale(5)]);
    match get(&state, "Deployment", "d").object {
        Some(Any::Deployment(deployment)) => assert_eq!(deployment.spec.unwrap().replicas, Some(5)),
        other => panic!("{other:?}"),
    }
    assert_eq!(run(&mut state, 3, vec![scale(5)]).changes.len(), 0);
    assert_eq!(
        expect_rejection(&state.apply(&transaction(4, vec![scale(-1)]))).0,
        "Invalid"
    );
}

#[test]
fn a_pod_is_bound_once() {
    let mut state = cluster_with_bound_pod("p");
    let pod = get_pod(&state, "p");
    assert_eq!(pod.spec.unwrap().node_name, "n1");
    let conditions = pod.status.unwrap().conditions;
    assert_eq!(
        (conditions[0].r#type.as_str(), conditions[0].status.as_str()),
        ("PodScheduled", "True")
    );
    assert_eq!(
        expect_rejection(&state.apply(&transaction(3, vec![bind("p", "n1")]))).0,
        "Conflict"
    );
    assert_eq!(state.pods_on("n1").count(), 1);
    run(&mut state, 4, vec![put(from(crate::support::pod("q")))]);
    assert_eq!(
        expect_rejection(&state.apply(&transaction(5, vec![bind("q", "n9")]))).0,
        "NotFound"
    );
}

#[test]
fn bound_pod_cannot_change_its_node() {
    let mut state = cluster_with_bound_pod("p");
    let mut moved = pod("p");
    moved.spec.as_mut().unwrap().node_name = "n2".to_owned();
    assert_eq!(
        expect_rejection(&state.apply(&transaction(3, vec![put(from(moved))]))).0,
        "Invalid"
    );
    let revision = state.revision();
    run(&mut state, 4, vec![put(from(pod("p")))]);
    assert_eq!(
        state.revision(),
        revision,
        "the manifest without nodeName is no change"
    );
}

#[test]
fn nodes_get_the_next_free_pod_cidr_and_keep_it() {
    let mut state = cluster();
    for name in ["n1", "n2", "n3"] {
        assert_applied(&state.apply(&join(1, name)));
    }
    assert_eq!(cidrs(&state), ["10.244.0.0/24", "10.244.1.0/24", "10.244.2.0/24"]);
    run(&mut state, 2, vec![delete("Node", "n2")]);
    let before = snapshot_bytes(&state);
    assert_applied(&state.apply(&join(3, "n3")));
    assert_eq!(snapshot_bytes(&state), before, "joining again changes nothing");
    assert_applied(&state.apply(&join(4, "n4")));
    assert_eq!(cidrs(&state), ["10.244.0.0/24", "10.244.2.0/24", "10.244.1.0/24"]);
    let mut moved = get(&state, "Node", "n1");
    if let Some(Any::Node(node)) = &mut moved.object {
        node.spec = Some(NodeSpec {
            pod_cidr: "10.0.0.0/24".to_owned(),
            unschedulable: true,
            ..Default::default()
        });
    }
    assert_eq!(
        expect_rejection(&state.apply(&transaction(5, vec![put(moved)]))).0,
        "Invalid"
    );
}

fn cidrs(state: &State) -> Vec<&str> {
    state
        .nodes()
        .map(|node| node.spec.as_ref().unwrap().pod_cidr.as_str())
        .collect()
}

#[test]
fn node_gets_the_well_known_labels() {
    let mut state = cluster();
    let info = NodeSystemInfo {
        architecture: "arm64".to_owned(),
        ..Default::default()
    };
    let status = Some(NodeStatus {
        node_info: Some(info),
        ..Default::default()
    });
    let mut metadata = meta_of_node("n1");
    metadata.labels.insert("disk".to_owned(), "ssd".to_owned());
    let node = Node {
        metadata: Some(metadata),
        status,
        ..Default::default()
    };
    assert_applied(&state.apply(&command(1, Body::NodeJoin(NodeJoin { node: Some(node) }))));
    let labels = meta(&get(&state, "Node", "n1")).labels.clone();
    let labels: Vec<(&str, &str)> = labels
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .collect();
    assert_eq!(
        labels,
        [
            ("disk", "ssd"),
            ("kubernetes.io/arch", "arm64"),
            ("kubernetes.io/hostname", "n1"),
            ("kubernetes.io/os", "linux"),
        ]
    );
    // Raising the level adds the deprecated labels, even to nodes that do not report again.
    raise_level(&mut state, SCHEMA_LEVEL);
    let old = |state: &State| {
        let labels = meta(&get(state, "Node", "n1")).labels.clone();
        ["beta.kubernetes.io/arch", "beta.kubernetes.io/os"].map(|name| labels[name].clone())
    };
    assert_eq!(old(&state), ["arm64", "linux"]);
    let mut bare = get(&state, "Node", "n1");
    meta_mut(&mut bare).labels.clear();
    run(&mut state, 2, vec![put(bare)]);
    assert_eq!(old(&state), ["arm64", "linux"], "a manifest leaves them alone");
    let revision = state.revision();
    raise_level(&mut state, SCHEMA_LEVEL);
    assert_eq!(state.revision(), revision);
}

#[test]
fn join_is_rejected_when_pod_cidrs_are_exhausted() {
    let mut state = State::new();
    let small = ClusterSettings {
        pod_cidr: "10.0.0.0/23".to_owned(),
        ..settings()
    };
    assert_eq!(
        expect_rejection(&state.apply(&join(0, "n0"))).0,
        "Conflict",
        "not before there are settings"
    );
    assert_applied(&state.apply(&command(0, Body::Settings(small))));
    assert_applied(&state.apply(&join(1, "n1")));
    assert_applied(&state.apply(&join(2, "n2")));
    let (reason, message) = expect_rejection(&state.apply(&join(3, "n3")));
    assert_eq!(reason, "Forbidden");
    assert!(message.contains("10.0.0.0/23"), "{message}");
}

#[test]
fn lists_are_sorted_and_can_be_continued() {
    let mut state = cluster();
    run(
        &mut state,
        1,
        vec![
            put(namespace("other")),
            put(config_map("c", "1")),
            put(config_map("a", "1")),
        ],
    );
    let mut elsewhere = config_map("b", "1");
    meta_mut(&mut elsewhere).namespace = "other".to_owned();
    run(&mut state, 2, vec![put(elsewhere)]);
    let names = |namespace: Option<&str>, after: Option<&str>| -> Vec<String> {
        let after = after.map(|name| key("ConfigMap", name));
        let list = state.list(model::Kind::ConfigMap, namespace, after.as_ref());
        list.map(|object| meta(&object).name.clone()).collect()
    };
    assert_eq!(names(None, None), ["a", "c", "b"]);
    assert_eq!(names(Some("default"), None), ["a", "c"]);
    assert_eq!(names(None, Some("a")), ["c", "b"]);
    assert_eq!(names(Some("other"), Some("c")), ["b"]);
}

#[test]
fn command_of_a_newer_level_is_rejected() {
    let mut state = cluster();
    let mut newer = transaction(1, vec![put(config_map("a", "1"))]);
    newer.level = SCHEMA_LEVEL + 1;
    assert_eq!(expect_rejection(&state.apply(&newer)).0, "Invalid");
}

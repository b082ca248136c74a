//! A restore is atomic, needs an empty cluster, and drops the data about the old machines.

use model::Kind;
use model::object::{from, meta};
use proptest::prelude::*;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::token_change::Change;
use proto::state::v1::{ClusterSettings, Command, Restore, Token, TokenChange};
use proto::v1::object::Object as Any;
use proto::v1::{Node, Object, Pod, PodStatus};
use state::{REVISION_JUMP, State, invariant};

use crate::properties::any_command;
use crate::simulation::Cluster;
use crate::support::*;

mod reattach;

/// Returns the commands that restore these parts.
fn restore_commands(id: &str, now: i64, parts: &[Vec<u8>]) -> Vec<Command> {
    let mut commands: Vec<Command> = (0..)
        .zip(parts)
        .map(|(part, records)| restore(id, now, part, records))
        .collect();
    let mut last = restore(id, now, parts.len() as u64, &[]);
    if let Some(Body::Restore(restore)) = &mut last.kind {
        restore.last = true;
    }
    commands.push(last);
    commands
}

fn restore(id: &str, now: i64, part: u64, records: &[u8]) -> Command {
    command(
        now,
        Body::Restore(Restore {
            id: id.to_owned(),
            part,
            records: records.to_vec(),
            ..Default::default()
        }),
    )
}

fn abandon(id: &str, now: i64) -> Command {
    command(
        now,
        Body::Restore(Restore {
            id: id.to_owned(),
            abandon: true,
            ..Default::default()
        }),
    )
}

fn backup_parts(state: &State) -> Vec<Vec<u8>> {
    // One part per record, which is smaller than the encoder's chunks.
    let bytes = snapshot_bytes(&state.for_backup());
    let mut parts = Vec::new();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let mut body = rest;
        let length = prost::decode_length_delimiter(&mut body).unwrap();
        let (record, later) = rest.split_at(rest.len() - body.len() + length);
        parts.push(record.to_vec());
        rest = later;
    }
    parts
}

/// Restores into two members. One of them is rebuilt from a snapshot before each command.
#[track_caller]
pub(crate) fn restored_into(mut target: State, source: &State) -> State {
    let mut late = target.clone();
    for command in restore_commands("r", 5_000, &backup_parts(source)) {
        late = State::decode(late.encode()).unwrap();
        let outcome = target.apply(&command);
        assert_applied(&outcome);
        assert!(outcome.changes.is_empty(), "watches must list again");
        assert_eq!(late.apply(&command), outcome);
        invariant::check(&target).unwrap();
    }
    assert_eq!(snapshot_bytes(&late), snapshot_bytes(&target));
    target
}

fn new_cluster() -> State {
    let mut state = State::new();
    let settings = ClusterSettings {
        cluster_id: "c2".to_owned(),
        ..settings()
    };
    assert_applied(&state.apply(&command(0, Body::Settings(settings))));
    state
}

fn of_kind(state: &State, kind: Kind) -> Vec<Object> {
    state.list(kind, None, None).collect()
}

fn node(state: &State, name: &str) -> Node {
    match get(state, "Node", name).object {
        Some(Any::Node(node)) => *node,
        other => panic!("{other:?}"),
    }
}

/// Creates a cluster with a Deployment on two nodes, a bare pod, a finished pod and a terminating pod.
fn old_cluster() -> Cluster {
    let mut old = Cluster::new(&["n1", "n2"]);
    let mut web = transaction(old.now, vec![put(from(deployment("web", 4, "web:1")))]);
    web.actor = "ada".to_owned();
    web.verb = "apply".to_owned();
    assert!(old.apply(&web));
    for name in ["lone", "done", "goes"] {
        old.put(from(pod(name)));
    }
    old.put(config_map("settings", "1"));
    old.converge(|_| {});
    let on = |name: &str| get_pod(&old.state, name).spec.unwrap().node_name;
    let ended = PodStatus {
        phase: "Succeeded".to_owned(),
        ..Default::default()
    };
    let ended = report(old.now, "done", &on("done"), ended);
    assert!(old.apply(&ended));
    let goes = transaction(old.now, vec![delete("Pod", "goes")]);
    assert!(old.apply(&goes));
    assert_eq!(old.active_and_ready().0, 6);
    old
}

#[test]
fn restore_keeps_objects_uids_and_history() {
    let old = old_cluster().state;
    let state = restored_into(new_cluster(), &old);
    for kind in [
        Kind::Namespace,
        Kind::ConfigMap,
        Kind::Deployment,
        Kind::ReplicaSet,
        Kind::ClusterRole,
        Kind::ClusterRoleBinding,
        Kind::ServiceAccount,
    ] {
        assert_eq!(of_kind(&state, kind), of_kind(&old, kind), "{}", kind.as_str());
    }
    let web = key("Deployment", "web");
    assert_eq!(state.history(&web), old.history(&web));
    assert_eq!(state.history(&web).len(), 1);
    assert_eq!(state.settings().unwrap().cluster_id, "c2");
    assert!(state.revision() > old.revision() + REVISION_JUMP);
    let uids = |state: &State| -> Vec<(String, String)> {
        let pods = of_kind(state, Kind::Pod);
        let named = pods
            .iter()
            .map(|pod| (meta(pod).name.clone(), meta(pod).uid.clone()));
        named.filter(|(name, _)| name != "goes").collect()
    };
    assert_eq!(uids(&state), uids(&old));
}

#[test]
fn restored_pods_are_unbound_until_a_node_joins() {
    let old = old_cluster().state;
    let mut state = restored_into(new_cluster(), &old);
    assert!(
        state.get(&key("Pod", "goes")).is_none(),
        "a terminating pod is not restored"
    );
    for pod in of_kind(&state, Kind::Pod) {
        let Some(Pod { spec, status, .. }) = model::object::into(pod.clone()) else {
            panic!("{pod:?}")
        };
        let name = &meta(&pod).name;
        assert_eq!(spec.unwrap().node_name, "", "{name}");
        let expected = if name == "done" { "Succeeded" } else { "Pending" };
        assert_eq!(status.unwrap().phase, expected, "{name}");
        let version: u64 = meta(&pod).resource_version.parse().unwrap();
        assert!(version > old.revision() + REVISION_JUMP, "{name} has changed");
    }
    // While the old nodes are silent, nothing is scheduled or removed.
    let mut cluster = Cluster::new(&[]);
    cluster.state = state.clone();
    cluster.stop_heartbeats("n1");
    cluster.stop_heartbeats("n2");
    cluster.now += 10_000_000;
    cluster.converge(|_| {});
    assert_eq!(cluster.active_and_ready(), (6, 0));
    assert_eq!(
        cluster.pods_per_node().len(),
        1,
        "none is on a node: {:?}",
        cluster.pods_per_node()
    );
    let ready = node(&cluster.state, "n1").status.unwrap().conditions;
    let ready = ready
        .iter()
        .find(|condition| condition.r#type == "Ready")
        .unwrap();
    assert_eq!(ready.status, "Unknown");
    assert!(
        ready.message.contains("has not joined since"),
        "{}",
        ready.message
    );
    // A node joins under its old name. All unfinished pods go there, and the finished pod stays finished.
    assert!(cluster.apply(&join(cluster.now, "n2")));
    let room = [("cpu", "8"), ("memory", "16Gi"), ("pods", "110")];
    assert!(cluster.apply(&node_status(cluster.now, "n2", &room)));
    cluster.resume_heartbeats("n2");
    cluster.converge(|_| {});
    assert_eq!(cluster.pods_per_node()["n2"], 5);
    assert_eq!(cluster.pods_per_node()[""], 1);
    assert_eq!(get_pod(&cluster.state, "done").status.unwrap().phase, "Succeeded");
    // A node that has not joined can be deleted.
    run(&mut state, 9_000, vec![delete("Node", "n1")]);
}

#[test]
fn restored_nodes_keep_user_settings_and_get_free_cidrs() {
    let mut old = cluster();
    for name in ["n1", "n2", "n3"] {
        assert_applied(&old.apply(&join(0, name)));
    }
    let mut labelled = get(&old, "Node", "n1");
    model::object::meta_mut(&mut labelled)
        .labels
        .insert("disk".to_owned(), "ssd".to_owned());
    let mut cordoned = node(&old, "n3");
    cordoned.spec.as_mut().unwrap().unschedulable = true;
    run(&mut old, 1, vec![put(labelled), put(from(cordoned))]);
    // Two nodes have joined the new cluster, one under an old name, and have the first two pod CIDRs.
    let mut new = new_cluster();
    assert_applied(&new.apply(&join(0, "n9")));
    assert_applied(&new.apply(&join(0, "n3")));
    let state = restored_into(new, &old);
    let range = |name: &str| node(&state, name).spec.unwrap().pod_cidr;
    assert_eq!(range("n9"), "10.244.0.0/24");
    assert_eq!(range("n3"), "10.244.1.0/24", "as its agent knows it");
    assert!(node(&state, "n3").spec.unwrap().unschedulable);
    assert_eq!(node(&state, "n1").metadata.unwrap().labels["disk"], "ssd");
    let mut others = [range("n1"), range("n2")];
    others.sort();
    assert_eq!(others, ["10.244.2.0/24", "10.244.3.0/24"], "theirs are taken");

    let narrow = ClusterSettings {
        pod_cidr: "10.9.0.0/23".to_owned(),
        ..settings()
    };
    let mut full = State::new();
    assert_applied(&full.apply(&command(0, Body::Settings(narrow))));
    let mut last = None;
    for command in restore_commands("r", 1, &backup_parts(&old)) {
        last = Some(full.apply(&command));
    }
    let (reason, message) = expect_rejection(&last.unwrap());
    assert_eq!(reason, "Forbidden");
    assert!(message.contains("10.9.0.0/23"), "{message}");
}

#[test]
fn restore_keeps_the_new_clusters_tokens_and_replies() {
    let token = |id: &str| {
        let token = Token {
            id: id.to_owned(),
            secret_hash: b"zq9-hash-zq9".to_vec(),
            role: "node".to_owned(),
            ..Default::default()
        };
        command(
            0,
            Body::Token(TokenChange {
                change: Some(Change::Create(token)),
            }),
        )
    };
    let mut old = cluster();
    assert_applied(&old.apply(&token("old")));
    let mut asked = transaction(1, vec![put(config_map("a", "1"))]);
    asked.request_id = "request-of-old".to_owned();
    assert_applied(&old.apply(&asked));
    let backup = snapshot_bytes(&old.for_backup());
    for word in ["zq9-hash-zq9", "request-of-old"] {
        assert!(
            !backup.windows(word.len()).any(|some| some == word.as_bytes()),
            "{word}"
        );
    }
    let mut new = new_cluster();
    assert_applied(&new.apply(&token("new")));
    // The old cluster's tokens and replies are not restored even from a hand-made backup that contains them.
    let mut by_hand = new.clone();
    assert_applied(&by_hand.apply(&restore("h", 1, 0, &snapshot_bytes(&old))));
    let last = Restore {
        id: "h".to_owned(),
        part: 1,
        last: true,
        ..Default::default()
    };
    assert_applied(&by_hand.apply(&command(1, Body::Restore(last))));
    for state in [restored_into(new, &old), by_hand] {
        let ids: Vec<&str> = state.tokens().map(|token| token.id.as_str()).collect();
        assert_eq!(ids, ["new"]);
        assert!(state.reply("request-of-old").is_none());
        assert!(state.contains(&key("ConfigMap", "a")));
    }
}

#[test]
fn restore_into_a_nonempty_cluster_is_rejected() {
    let old = old_cluster().state;
    let mut new = new_cluster();
    run(&mut new, 1, vec![put(config_map("mine", "1"))]);
    let before = snapshot_bytes(&new);
    for command in restore_commands("r", 2, &backup_parts(&old)) {
        let (reason, message) = expect_rejection(&new.apply(&command));
        assert_eq!(reason, "Conflict");
        assert!(message.contains("ConfigMap default/mine"), "{message}");
    }
    assert_eq!(snapshot_bytes(&new), before);
    // Default objects and nodes do not count as content.
    let mut own = Cluster::new(&["n1"]);
    own.converge(|_| {});
    assert!(own.state.restore_obstacle().is_none());
    restored_into(own.state, &old);
    let mut none = State::new();
    assert_eq!(
        expect_rejection(&none.apply(&restore("r", 1, 0, b""))).0,
        "Conflict"
    );
}

#[test]
fn write_during_a_restore_makes_it_fail() {
    let old = old_cluster().state;
    let mut new = new_cluster();
    let mut commands = restore_commands("r", 2, &backup_parts(&old));
    let last = commands.pop().unwrap();
    for command in &commands {
        assert_applied(&new.apply(command));
    }
    run(&mut new, 3, vec![put(config_map("mine", "1"))]);
    assert_eq!(expect_rejection(&new.apply(&last)).0, "Conflict");
    assert!(new.contains(&key("ConfigMap", "mine")));
    assert!(!new.contains(&key("Deployment", "web")));
}

#[test]
fn staged_parts_are_invisible_and_expire() {
    let old = old_cluster().state;
    let parts = backup_parts(&old);
    let before = new_cluster();
    let part = |state: &mut State, id: &str, now, number: usize| {
        let command = restore(id, now, number as u64, &parts[number]);
        state.apply(&command)
    };
    let mut begun = before.clone();
    for number in 0..3 {
        assert_applied(&part(&mut begun, "r", 1, number));
    }
    assert_eq!(begun.revision(), before.revision());
    assert_eq!(begun.list(Kind::Pod, None, None).count(), 0);
    assert_ne!(
        snapshot_bytes(&begun),
        snapshot_bytes(&before),
        "a member that joins now gets the parts too"
    );

    // Only an abandon command with the right id drops the parts.
    let mut given_up = begun.clone();
    assert_applied(&given_up.apply(&abandon("other", 2)));
    assert_eq!(snapshot_bytes(&given_up), snapshot_bytes(&begun));
    assert_applied(&given_up.apply(&abandon("r", 2)));
    assert_eq!(snapshot_bytes(&given_up), snapshot_bytes(&before));

    // A second attempt replaces the first, whose next part is rejected.
    let mut other = begun.clone();
    assert_applied(&part(&mut other, "s", 2, 0));
    assert_eq!(expect_rejection(&part(&mut other, "r", 2, 3)).0, "Conflict");
    assert_applied(&part(&mut other, "s", 2, 1));

    // A part is skipped or repeated.
    assert_eq!(expect_rejection(&part(&mut begun, "r", 2, 4)).0, "Conflict");
    assert_eq!(expect_rejection(&part(&mut begun, "r", 2, 2)).0, "Conflict");
    assert_applied(&part(&mut begun, "r", 2, 3));

    // The attempt expires after ten minutes without a part.
    let tick = |now| command(now, Body::Status(Default::default()));
    assert_applied(&begun.apply(&tick(600_002)));
    assert_applied(&part(&mut begun.clone(), "r", 600_002, 4));
    assert_applied(&begun.apply(&tick(600_003)));
    assert_eq!(snapshot_bytes(&begun), snapshot_bytes(&before));
    assert_eq!(expect_rejection(&part(&mut begun, "r", 600_003, 4)).0, "Conflict");
}

#[test]
fn damaged_or_truncated_backup_changes_nothing() {
    let old = old_cluster().state;
    let whole = backup_parts(&old);
    let tried = |parts: &[Vec<u8>]| {
        let mut state = new_cluster();
        let mut last = None;
        for command in restore_commands("r", 1, parts) {
            last = Some(state.apply(&command));
        }
        (state, last.unwrap())
    };
    assert!(tried(&whole).1.is_applied());
    let without_end = whole[..whole.len() - 1].to_vec();
    let without_one = [&whole[..3], &whole[4..]].concat();
    let exchanged = [&whole[1..], &whole[..1]].concat();
    let twice = [&whole[..], &whole].concat();
    for parts in [
        Vec::new(),
        without_end,
        without_one,
        exchanged,
        twice,
        vec![vec![0xff; 20]],
    ] {
        let (mut state, outcome) = tried(&parts);
        let (reason, message) = expect_rejection(&outcome);
        assert_eq!(reason, "Invalid");
        assert!(message.starts_with("the backup is incomplete"), "{message}");
        assert_applied(&state.apply(&abandon("r", 1)));
        assert_eq!(snapshot_bytes(&state), snapshot_bytes(&new_cluster()));
    }
}

#[test]
fn inconsistent_backup_is_rejected() {
    // The backup has an object without its namespace: each record decodes, but the state is inconsistent.
    let mut old = cluster();
    run(&mut old, 1, vec![put(namespace("a"))]);
    let mut inside = config_map("c", "1");
    "a".clone_into(&mut model::object::meta_mut(&mut inside).namespace);
    run(&mut old, 2, vec![put(inside)]);
    let whole = backup_parts(&old);
    let bare: Vec<Vec<u8>> = whole
        .iter()
        .filter(|part| {
            let text = String::from_utf8_lossy(part);
            !(text.contains("Namespace") && text.contains("uid-a"))
        })
        .cloned()
        .collect();
    assert_eq!(bare.len(), whole.len() - 1);
    // Correct the record count in the end marker, so that only the missing namespace is wrong.
    let mut bare = bare;
    let end = bare.pop().unwrap();
    let at = end.len() - 1;
    let mut end = end;
    end[at] -= 1;
    bare.push(end);
    let mut new = new_cluster();
    let mut last = None;
    for command in restore_commands("r", 1, &bare) {
        last = Some(new.apply(&command));
    }
    let (reason, message) = expect_rejection(&last.unwrap());
    assert_eq!(reason, "Invalid");
    assert!(message.contains("its namespace does not exist"), "{message}");
}

#[test]
fn restore_with_an_invalid_id_is_rejected() {
    let mut new = new_cluster();
    for id in ["", &"x".repeat(state::REQUEST_ID_BYTES_MAX + 1)] {
        assert_eq!(expect_rejection(&new.apply(&restore(id, 1, 0, b""))).0, "Invalid");
        assert_eq!(expect_rejection(&new.apply(&abandon(id, 1))).0, "Invalid");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    /// Any state can be restored, keeps the invariants, and gets the revision jump.
    #[test]
    fn every_state_can_be_restored(commands in prop::collection::vec(any_command(), 1..60)) {
        let mut old = cluster();
        assert_applied(&old.apply(&join(0, "n1")));
        for command in &commands {
            old.apply(command);
        }
        let mut target = new_cluster();
        raise_level(&mut target, old.level());
        let new = restored_into(target, &old);
        prop_assert!(new.revision() >= old.revision() + REVISION_JUMP);
        for kind in Kind::ALL {
            let (was, is) = (old.count(kind), new.count(kind));
            prop_assert!(is == was || (kind == Kind::Pod && is < was), "{}: {was}, {is}", kind.as_str());
        }
        prop_assert_eq!(new.pods_on("n1").count(), 0);
    }

    #[test]
    fn arbitrary_restore_bytes_keep_the_invariants(
        pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..60), 0..4),
        at in any::<prop::sample::Index>(),
        flip in 1..=255_u8,
    ) {
        let mut state = new_cluster();
        for command in restore_commands("r", 1, &pieces) {
            state.apply(&command);
            invariant::check(&state).unwrap();
        }
        let mut altered = snapshot_bytes(&small_source_state().for_backup());
        let at = at.index(altered.len());
        altered[at] ^= flip;
        for command in restore_commands("s", 1, &[altered]) {
            state.apply(&command);
            invariant::check(&state).unwrap();
        }
    }
}

fn small_source_state() -> State {
    let mut state = cluster_with_bound_pod("p");
    run(&mut state, 3_000, vec![put(config_map("c", "1"))]);
    state
}

#[test]
fn old_backup_neither_recreates_nor_removes_volumes() {
    use crate::volumes::{claim, cluster_with_nodes, node_report, pod_with_claims, schedule_all, volumes};

    let mut source = cluster_with_nodes(&["n1"]);
    run(
        &mut source,
        1,
        vec![
            put(from(claim("db", "1Gi"))),
            put(from(pod_with_claims("a", &["db"]))),
        ],
    );
    assert_eq!(schedule_all(&mut source), [""; 0]);
    // The backup predates the provisioning of this volume, and the creation of another.
    assert!(!volumes(&source)[0].status.as_ref().unwrap().made);
    let mut target = cluster();
    raise_level(&mut target, state::SCHEMA_LEVEL);
    let mut state = restored_into(target, &source);
    let uid = volumes(&state).remove(0).metadata.unwrap().uid;
    assert_applied(&state.apply(&join(6000, "n1")));
    let there = [uid.as_str(), "younger"].map(|uid| proto::v1::NodeVolume {
        uid: uid.to_owned(),
        ..Default::default()
    });
    assert_applied(&state.apply(&node_report(6000, "n1", |status| status.volumes = there.to_vec())));
    reconcile_until_idle(&mut state);
    let [volume] = &volumes(&state)[..] else {
        panic!("{:?}", volumes(&state))
    };
    assert_eq!(volume.metadata.as_ref().unwrap().uid, uid);
    assert!(volume.status.as_ref().unwrap().made);
    let items = state::node_view::items(&state, "n1");
    assert!(
        !items.iter().any(|item| item.key.starts_with("PersistentVolume/")),
        "{items:?}"
    );
}

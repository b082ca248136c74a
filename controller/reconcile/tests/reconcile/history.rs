//! Object history: which changes are recorded, and its limits.

use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Apply, Command, DeleteOp, LastApply, Past, Scale, Undo};
use proto::v1::Object;
use proto::v1::object::Object as Any;
use state::{Outcome, State};

use crate::support::*;

fn user_command(actor: &str, verb: &str, now: i64, operation: Op) -> Command {
    let mut command = transaction(now, vec![operation]);
    command.actor = actor.to_owned();
    command.verb = verb.to_owned();
    command
}

fn summarize(past: &[Past]) -> Vec<(u64, &str, &str, bool)> {
    past.iter()
        .map(|past| {
            (
                past.revision,
                past.actor.as_str(),
                past.verb.as_str(),
                past.object.is_some(),
            )
        })
        .collect()
}

fn replicas(past: &Past) -> Option<i32> {
    match &past.object.as_ref()?.object {
        Some(Any::Deployment(deployment)) => deployment.spec.as_ref()?.replicas,
        _ => None,
    }
}

fn objects(outcome: &Outcome) -> usize {
    match &outcome.reply.reply {
        Some(Reply::Applied(applied)) => applied.objects.len(),
        other => panic!("{other:?}"),
    }
}

fn scale(replicas: i32) -> Op {
    Op::Scale(Scale {
        key: Some(key("Deployment", "web")),
        uid: String::new(),
        replicas,
    })
}

#[test]
fn only_user_changes_are_recorded() {
    let mut state = cluster();
    let web = model::object::from(deployment("web", 2, "web:1"));
    assert_applied(&state.apply(&user_command("ada", "apply", 1_000, put(web.clone()))));
    let created = state.revision();
    assert_applied(&state.apply(&user_command("bob", "scale", 2_000, scale(5))));
    let scaled = state.revision();
    // Neither the cluster's own change nor a change without effect is recorded.
    assert_applied(&state.apply(&transaction(3_000, vec![scale(4)])));
    assert_applied(&state.apply(&user_command("bob", "scale", 4_000, scale(4))));
    assert_applied(&state.apply(&user_command("ada", "delete", 5_000, delete("Deployment", "web"))));
    let deleted = state.revision();
    let history = state.history(&key("Deployment", "web"));
    assert_eq!(
        summarize(&history),
        [
            (created, "ada", "apply", true),
            (scaled, "bob", "scale", true),
            (deleted, "ada", "delete", false)
        ]
    );
    assert_eq!([replicas(&history[0]), replicas(&history[1])], [Some(2), Some(5)]);
    assert_eq!(history[1].time, Some(time(2_000)));
    let form = history[1].object.as_ref().unwrap();
    let meta = model::object::meta(form);
    assert_eq!((meta.uid.as_str(), meta.resource_version.as_str()), ("", ""));
    let copy = State::decode(state.encode()).unwrap();
    assert_eq!(
        copy.history(&key("Deployment", "web")),
        history,
        "a snapshot carries it"
    );
    assert_eq!(copy.history_entry(scaled).as_ref(), history.get(1));
}

#[test]
fn first_recorded_change_also_records_the_previous_version() {
    let mut state = cluster();
    assert_applied(&state.apply(&transaction(1_000, vec![put(config_map("a", "old"))])));
    let before = state.revision();
    assert_applied(&state.apply(&user_command("ada", "apply", 2_000, put(config_map("a", "new")))));
    let history = state.history(&key("ConfigMap", "a"));
    let after = state.revision();
    assert_eq!(
        summarize(&history),
        [(before, "", "", true), (after, "ada", "apply", true)]
    );
}

#[test]
fn pods_have_no_history() {
    let mut state = cluster();
    assert_applied(&state.apply(&user_command(
        "ada",
        "run",
        1_000,
        put(model::object::from(pod("p"))),
    )));
    assert_eq!(state.history(&key("Pod", "p")), []);
}

#[test]
fn oldest_versions_of_an_object_are_evicted() {
    let mut state = cluster();
    for number in 0..state::HISTORY_VERSIONS_MAX + 5 {
        assert_applied(&state.apply(&user_command(
            "ada",
            "apply",
            1_000,
            put(config_map("a", &number.to_string())),
        )));
    }
    let history = state.history(&key("ConfigMap", "a"));
    assert_eq!(history.len(), state::HISTORY_VERSIONS_MAX);
    assert_eq!(history.last().map(|past| past.revision), Some(state.revision()));
    state::invariant::check(&state).unwrap();
}

/// Regression test: a history entry that another object overwrote caused an endless loop in every member.
#[test]
fn overwritten_history_entry_is_dropped() {
    let mut state = cluster();
    let mut owner = config_map("a", "0");
    model::object::meta_mut(&mut owner).finalizers = vec!["example.com/a".to_owned()];
    assert_applied(&state.apply(&user_command("ada", "apply", 1_000, put(owner))));
    // The cluster's own changes are not recorded.
    assert_applied(&state.apply(&transaction(2_000, vec![put(owned_config_map("b", "a"))])));
    assert_applied(&state.apply(&transaction(2_000, vec![delete("ConfigMap", "a")])));
    // The owner is already terminating, so only the dependent changes. The dependent's version is later recorded under the same revision.
    let orphan = Op::Delete(DeleteOp {
        key: Some(key("ConfigMap", "a")),
        propagation: "Orphan".to_owned(),
        ..Default::default()
    });
    assert_applied(&state.apply(&user_command("ada", "delete", 3_000, orphan)));
    assert_applied(&state.apply(&user_command("ada", "delete", 4_000, delete("ConfigMap", "b"))));
    let history = state.history(&key("ConfigMap", "a"));
    let own = |past: &Past| past.key == Some(key("ConfigMap", "a"));
    assert!(history.iter().all(own), "{history:?}");
    // The first put removes the finalizer and so the object; the next recreates it.
    for number in 0..state::HISTORY_VERSIONS_MAX + 5 {
        assert_applied(&state.apply(&user_command(
            "ada",
            "apply",
            5_000,
            put(config_map("a", &number.to_string())),
        )));
    }
    let history = state.history(&key("ConfigMap", "a"));
    assert_eq!(history.len(), state::HISTORY_VERSIONS_MAX);
    state::invariant::check(&state).unwrap();
}

#[test]
fn byte_limits_evict_own_then_oldest_versions() {
    let mut state = cluster();
    assert_applied(&state.apply(&user_command(
        "ada",
        "apply",
        1_000,
        put(config_map("small", "1")),
    )));
    let large = |number: usize| format!("{number}{}", "x".repeat(900_000));
    for number in 0..4 {
        assert_applied(&state.apply(&user_command(
            "ada",
            "apply",
            1_000,
            put(config_map("large", &large(number))),
        )));
    }
    assert_eq!(state.history(&key("ConfigMap", "large")).len(), 2);
    assert_eq!(state.history(&key("ConfigMap", "small")).len(), 1);
    for number in 0..40 {
        let name = format!("large-{number}");
        assert_applied(&state.apply(&user_command(
            "ada",
            "apply",
            1_000,
            put(config_map(&name, &large(number))),
        )));
    }
    assert_eq!(state.history(&key("ConfigMap", "small")), [], "it was the oldest");
    state::invariant::check(&state).unwrap();
}

#[test]
fn last_applied_config_lives_as_long_as_the_object() {
    let mut state = cluster();
    let apply = |manager: &str, object, configs| {
        let apply = Apply {
            object: Some(object),
            manager: manager.to_owned(),
            said: Some(configs),
        };
        transaction(1_000, vec![Op::Apply(Box::new(apply))])
    };
    let shown = objects(&state.apply(&apply("ctl", config_map("a", "1"), config_map("a", "said"))));
    assert_eq!(shown, 1);
    let revision = state.revision();
    let shown = objects(&state.apply(&apply("ci", config_map("a", "1"), config_map("a", "too"))));
    assert_eq!(
        (shown, state.revision()),
        (0, revision),
        "the object is as it was"
    );
    let copy = State::decode(state.encode()).unwrap();
    for state in [&state, &copy] {
        let configs = state.last_applied(&key("ConfigMap", "a"));
        let managers: Vec<&str> = configs.iter().map(|(manager, _)| manager.as_str()).collect();
        assert_eq!(managers, ["ctl", "ci"]);
        assert_eq!(configs[1].1, config_map("a", "too"));
    }
    for number in 2..state::MANAGERS_MAX {
        let name = format!("m{number}");
        assert_applied(&state.apply(&apply(&name, config_map("a", "1"), config_map("a", "1"))));
    }
    let refused = state.apply(&apply("one-more", config_map("a", "1"), config_map("a", "1")));
    assert!(!refused.is_applied());
    assert_applied(&state.apply(&transaction(1_000, vec![delete("ConfigMap", "a")])));
    assert_eq!(state.last_applied(&key("ConfigMap", "a")), []);
}

fn apply(manager: &str, value: &str) -> Op {
    Op::Apply(Box::new(Apply {
        object: Some(config_map("a", value)),
        manager: manager.to_owned(),
        said: Some(config_map("a", value)),
    }))
}

fn applied_configs(past: &Past) -> Option<Vec<(&str, Option<Object>)>> {
    let configs = past.said.as_ref()?.said.iter();
    Some(
        configs
            .map(|one| (one.manager.as_str(), one.said.clone()))
            .collect(),
    )
}

#[test]
fn versions_keep_last_applied_configs_from_level_7() {
    let mut state = cluster();
    raise_level(&mut state, 6);
    assert_applied(&state.apply(&user_command("ada", "apply", 1_000, apply("ctl", "1"))));
    assert_applied(&state.apply(&user_command("ada", "apply", 1_000, apply("ctl", "2"))));
    raise_level(&mut state, 7);
    // Another manager applies the same object: the object is unchanged, but the configuration is recorded.
    assert_applied(&state.apply(&user_command("bob", "apply", 1_000, apply("ci", "2"))));
    assert_applied(&state.apply(&user_command("ada", "apply", 1_000, apply("ctl", "3"))));
    assert_applied(&state.apply(&user_command("ada", "delete", 1_000, delete("ConfigMap", "a"))));
    let copy = State::decode(state.encode()).unwrap();
    state::invariant::check(&copy).unwrap();
    for state in [&state, &copy] {
        let past = state.history(&key("ConfigMap", "a"));
        let configs = |value: &str| Some(config_map("a", value));
        assert_eq!(
            past.iter().map(applied_configs).collect::<Vec<_>>(),
            [
                None,
                Some(vec![("ctl", configs("2")), ("ci", configs("2"))]),
                Some(vec![("ctl", configs("3")), ("ci", configs("2"))]),
                None
            ]
        );
    }
}

#[test]
fn undo_replaces_all_last_applied_configs() {
    let mut state = cluster();
    raise_level(&mut state, 7);
    for manager in ["ctl", "ci"] {
        assert_applied(&state.apply(&user_command("ada", "apply", 1_000, apply(manager, "2"))));
    }
    let undo = |managers: &[&str]| {
        let configs = managers.iter().map(|manager| LastApply {
            manager: (*manager).to_owned(),
            said: Some(config_map("a", "1")),
        });
        let undo = Undo {
            object: Some(config_map("a", "1")),
            said: configs.collect(),
        };
        user_command("ada", "undo", 2_000, Op::Undo(Box::new(undo)))
    };
    assert_eq!(state::schema_level::for_command(&undo(&[])), 7);
    for refused in [&["ctl", "ctl"][..], &[""], &["m"; state::MANAGERS_MAX + 1]] {
        assert!(!state.apply(&undo(refused)).is_applied());
    }
    assert_eq!(objects(&state.apply(&undo(&["old"]))), 1);
    let configs = state.last_applied(&key("ConfigMap", "a"));
    assert_eq!(configs, [("old".to_owned(), config_map("a", "1"))]);
    assert_applied(&state.apply(&undo(&[])));
    assert_eq!(state.last_applied(&key("ConfigMap", "a")), []);
}

/// Creates and deletes a namespace with one object. Returns the key of that object, whose history remains.
fn create_and_delete_namespace(state: &mut State) -> proto::state::v1::Key {
    let mut inside = config_map("a", "1");
    model::object::meta_mut(&mut inside).namespace = "team".to_owned();
    let inside_key = model::object::key(&inside);
    assert_applied(&state.apply(&user_command("ada", "create", 1_000, put(namespace("team")))));
    assert_applied(&state.apply(&user_command("ada", "apply", 1_000, put(inside))));
    assert_applied(&state.apply(&user_command("ada", "delete", 1_000, delete("Namespace", "team"))));
    reconcile_until_idle(state);
    assert_eq!(state.get(&key("Namespace", "team")), None);
    assert_eq!(state.history(&inside_key).len(), 1);
    inside_key
}

#[test]
fn recreated_namespace_starts_without_history() {
    let mut state = cluster();
    raise_level(&mut state, 7);
    let inside = create_and_delete_namespace(&mut state);
    let mut back = state.clone();
    let undo = Undo {
        object: Some(namespace("team")),
        said: Vec::new(),
    };
    assert_applied(&back.apply(&user_command("ada", "undo", 3_000, Op::Undo(Box::new(undo)))));
    assert_eq!(back.history(&inside).len(), 1, "an undo keeps the history");
    assert_applied(&state.apply(&user_command("bob", "create", 3_000, put(namespace("team")))));
    assert_eq!(state.history(&inside), []);
    state::invariant::check(&state).unwrap();
}

#[test]
fn upgrade_drops_the_history_of_former_namespaces() {
    let mut state = cluster();
    raise_level(&mut state, 6);
    let inside = create_and_delete_namespace(&mut state);
    assert_applied(&state.apply(&user_command("bob", "create", 3_000, put(namespace("team")))));
    assert_eq!(state.history(&inside).len(), 1, "as on members of that level");
    let mut own = config_map("b", "1");
    model::object::meta_mut(&mut own).namespace = "team".to_owned();
    let own_key = model::object::key(&own);
    assert_applied(&state.apply(&user_command("bob", "apply", 3_000, put(own))));
    raise_level(&mut state, 7);
    assert_eq!(state.history(&inside), []);
    assert_eq!(state.history(&own_key).len(), 1);
    state::invariant::check(&state).unwrap();
}

#[test]
fn object_recreated_by_the_cluster_gets_its_own_version() {
    let mut state = cluster();
    raise_level(&mut state, 7);
    assert_applied(&state.apply(&user_command(
        "ada",
        "apply",
        1_000,
        put(config_map("a", "deleted")),
    )));
    assert_applied(&state.apply(&user_command("ada", "delete", 1_000, delete("ConfigMap", "a"))));
    // The cluster itself recreates the object.
    assert_applied(&state.apply(&transaction(2_000, vec![put(config_map("a", "made again"))])));
    assert_applied(&state.apply(&user_command(
        "ada",
        "apply",
        3_000,
        put(config_map("a", "changed")),
    )));
    let past = state.history(&key("ConfigMap", "a"));
    let actors: Vec<&str> = past.iter().map(|past| past.actor.as_str()).collect();
    assert_eq!(actors, ["ada", "ada", "", "ada"]);
    let before = past[2].object.as_ref().unwrap();
    assert!(model::write::yaml(before).contains("made again"));
}

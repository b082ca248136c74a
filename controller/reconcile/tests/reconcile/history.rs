//! Object history: which changes are recorded, and its limits.

use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Apply, Command, DeleteOp, LastApply, Past, Scale, Undo};
use proto::v1::Object;
use proto::v1::object::Object as Any;
use state::{Outcome, State};

use crate::support::*;

fn by(actor: &str, verb: &str, now: i64, operation: Op) -> Command {
    let mut command = transaction(now, vec![operation]);
    command.actor = actor.to_owned();
    command.verb = verb.to_owned();
    command
}

fn told(past: &[Past]) -> Vec<(u64, &str, &str, bool)> {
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
fn each_change_of_a_person_is_noted_and_none_of_the_cluster() {
    let mut state = cluster();
    let web = model::object::from(deployment("web", 2, "web:1"));
    applied(&state.apply(&by("ada", "apply", 1_000, put(web.clone()))));
    let created = state.revision();
    applied(&state.apply(&by("bob", "scale", 2_000, scale(5))));
    let scaled = state.revision();
    // Neither the cluster's own change nor a change without effect is recorded.
    applied(&state.apply(&transaction(3_000, vec![scale(4)])));
    applied(&state.apply(&by("bob", "scale", 4_000, scale(4))));
    applied(&state.apply(&by("ada", "delete", 5_000, delete("Deployment", "web"))));
    let deleted = state.revision();
    let history = state.history(&key("Deployment", "web"));
    assert_eq!(
        told(&history),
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
    assert_eq!(copy.past(scaled).as_ref(), history.get(1));
}

#[test]
fn what_was_there_before_the_first_noted_change_is_known() {
    let mut state = cluster();
    applied(&state.apply(&transaction(1_000, vec![put(config("a", "old"))])));
    let before = state.revision();
    applied(&state.apply(&by("ada", "apply", 2_000, put(config("a", "new")))));
    let history = state.history(&key("ConfigMap", "a"));
    let after = state.revision();
    assert_eq!(
        told(&history),
        [(before, "", "", true), (after, "ada", "apply", true)]
    );
}

#[test]
fn pods_have_no_history() {
    let mut state = cluster();
    applied(&state.apply(&by("ada", "run", 1_000, put(model::object::from(pod("p"))))));
    assert_eq!(state.history(&key("Pod", "p")), []);
}

#[test]
fn of_one_object_the_oldest_forms_go() {
    let mut state = cluster();
    for number in 0..state::FORMS_MAX + 5 {
        applied(&state.apply(&by("ada", "apply", 1_000, put(config("a", &number.to_string())))));
    }
    let history = state.history(&key("ConfigMap", "a"));
    assert_eq!(history.len(), state::FORMS_MAX);
    assert_eq!(history.last().map(|past| past.revision), Some(state.revision()));
    state::invariant::check(&state).unwrap();
}

/// Regression test: this once caused an endless loop in every member.
#[test]
fn a_form_that_another_object_took_the_place_of_is_let_go() {
    let mut state = cluster();
    let mut owner = config("a", "0");
    model::object::meta_mut(&mut owner).finalizers = vec!["example.com/a".to_owned()];
    applied(&state.apply(&by("ada", "apply", 1_000, put(owner))));
    // The cluster's own changes are not recorded.
    applied(&state.apply(&transaction(2_000, vec![put(owned("b", "a"))])));
    applied(&state.apply(&transaction(2_000, vec![delete("ConfigMap", "a")])));
    // The owner is already terminating, so only the dependent changes. The dependent's version is later recorded under the same revision.
    let orphan = Op::Delete(DeleteOp {
        key: Some(key("ConfigMap", "a")),
        propagation: "Orphan".to_owned(),
        ..Default::default()
    });
    applied(&state.apply(&by("ada", "delete", 3_000, orphan)));
    applied(&state.apply(&by("ada", "delete", 4_000, delete("ConfigMap", "b"))));
    let history = state.history(&key("ConfigMap", "a"));
    let own = |past: &Past| past.key == Some(key("ConfigMap", "a"));
    assert!(history.iter().all(own), "{history:?}");
    // The first put removes the finalizer and so the object; the next recreates it.
    for number in 0..state::FORMS_MAX + 5 {
        applied(&state.apply(&by("ada", "apply", 5_000, put(config("a", &number.to_string())))));
    }
    let history = state.history(&key("ConfigMap", "a"));
    assert_eq!(history.len(), state::FORMS_MAX);
    state::invariant::check(&state).unwrap();
}

#[test]
fn large_forms_push_out_their_own_and_then_the_oldest_of_all() {
    let mut state = cluster();
    applied(&state.apply(&by("ada", "apply", 1_000, put(config("small", "1")))));
    let large = |number: usize| format!("{number}{}", "x".repeat(900_000));
    for number in 0..4 {
        applied(&state.apply(&by("ada", "apply", 1_000, put(config("large", &large(number))))));
    }
    assert_eq!(state.history(&key("ConfigMap", "large")).len(), 2);
    assert_eq!(state.history(&key("ConfigMap", "small")).len(), 1);
    for number in 0..40 {
        let name = format!("large-{number}");
        applied(&state.apply(&by("ada", "apply", 1_000, put(config(&name, &large(number))))));
    }
    assert_eq!(state.history(&key("ConfigMap", "small")), [], "it was the oldest");
    state::invariant::check(&state).unwrap();
}

#[test]
fn a_managers_word_is_kept_until_the_object_goes_and_shows_nowhere() {
    let mut state = cluster();
    let apply = |manager: &str, object, said| {
        let apply = Apply {
            object: Some(object),
            manager: manager.to_owned(),
            said: Some(said),
        };
        transaction(1_000, vec![Op::Apply(Box::new(apply))])
    };
    let shown = objects(&state.apply(&apply("ctl", config("a", "1"), config("a", "said"))));
    assert_eq!(shown, 1);
    let revision = state.revision();
    let shown = objects(&state.apply(&apply("ci", config("a", "1"), config("a", "too"))));
    assert_eq!(
        (shown, state.revision()),
        (0, revision),
        "the object is as it was"
    );
    let copy = State::decode(state.encode()).unwrap();
    for state in [&state, &copy] {
        let said = state.said(&key("ConfigMap", "a"));
        let managers: Vec<&str> = said.iter().map(|(manager, _)| manager.as_str()).collect();
        assert_eq!(managers, ["ctl", "ci"]);
        assert_eq!(said[1].1, config("a", "too"));
    }
    for number in 2..state::MANAGERS_MAX {
        let name = format!("m{number}");
        applied(&state.apply(&apply(&name, config("a", "1"), config("a", "1"))));
    }
    let refused = state.apply(&apply("one-more", config("a", "1"), config("a", "1")));
    assert!(!refused.applied());
    applied(&state.apply(&transaction(1_000, vec![delete("ConfigMap", "a")])));
    assert_eq!(state.said(&key("ConfigMap", "a")), []);
}

fn apply(manager: &str, value: &str) -> Op {
    Op::Apply(Box::new(Apply {
        object: Some(config("a", value)),
        manager: manager.to_owned(),
        said: Some(config("a", value)),
    }))
}

fn words(past: &Past) -> Option<Vec<(&str, Option<Object>)>> {
    let said = past.said.as_ref()?.said.iter();
    Some(said.map(|one| (one.manager.as_str(), one.said.clone())).collect())
}

#[test]
fn a_form_keeps_what_had_been_said_of_it_from_level_seven_on() {
    let mut state = cluster();
    raise(&mut state, 6);
    applied(&state.apply(&by("ada", "apply", 1_000, apply("ctl", "1"))));
    applied(&state.apply(&by("ada", "apply", 1_000, apply("ctl", "2"))));
    raise(&mut state, 7);
    // Another manager applies the same object: the object is unchanged, but the configuration is recorded.
    applied(&state.apply(&by("bob", "apply", 1_000, apply("ci", "2"))));
    applied(&state.apply(&by("ada", "apply", 1_000, apply("ctl", "3"))));
    applied(&state.apply(&by("ada", "delete", 1_000, delete("ConfigMap", "a"))));
    let copy = State::decode(state.encode()).unwrap();
    state::invariant::check(&copy).unwrap();
    for state in [&state, &copy] {
        let past = state.history(&key("ConfigMap", "a"));
        let said = |value: &str| Some(config("a", value));
        assert_eq!(
            past.iter().map(words).collect::<Vec<_>>(),
            [
                None,
                Some(vec![("ctl", said("2")), ("ci", said("2"))]),
                Some(vec![("ctl", said("3")), ("ci", said("2"))]),
                None
            ]
        );
    }
}

#[test]
fn an_undo_takes_the_place_of_all_that_was_said() {
    let mut state = cluster();
    raise(&mut state, 7);
    for manager in ["ctl", "ci"] {
        applied(&state.apply(&by("ada", "apply", 1_000, apply(manager, "2"))));
    }
    let undo = |managers: &[&str]| {
        let said = managers.iter().map(|manager| LastApply {
            manager: (*manager).to_owned(),
            said: Some(config("a", "1")),
        });
        let undo = Undo {
            object: Some(config("a", "1")),
            said: said.collect(),
        };
        by("ada", "undo", 2_000, Op::Undo(Box::new(undo)))
    };
    assert_eq!(state::level::of(&undo(&[])), 7);
    for refused in [&["ctl", "ctl"][..], &[""], &["m"; state::MANAGERS_MAX + 1]] {
        assert!(!state.apply(&undo(refused)).applied());
    }
    assert_eq!(objects(&state.apply(&undo(&["old"]))), 1);
    let said = state.said(&key("ConfigMap", "a"));
    assert_eq!(said, [("old".to_owned(), config("a", "1"))]);
    applied(&state.apply(&undo(&[])));
    assert_eq!(state.said(&key("ConfigMap", "a")), []);
}

/// Creates and deletes a namespace with one object. Returns the key of that object, whose history remains.
fn namespace_that_was(state: &mut State) -> proto::state::v1::Key {
    let mut inside = config("a", "1");
    model::object::meta_mut(&mut inside).namespace = "team".to_owned();
    let inside_key = model::object::key(&inside);
    applied(&state.apply(&by("ada", "create", 1_000, put(namespace("team")))));
    applied(&state.apply(&by("ada", "apply", 1_000, put(inside))));
    applied(&state.apply(&by("ada", "delete", 1_000, delete("Namespace", "team"))));
    settle(state);
    assert_eq!(state.get(&key("Namespace", "team")), None);
    assert_eq!(state.history(&inside_key).len(), 1);
    inside_key
}

#[test]
fn a_namespace_that_is_made_again_has_nothing_of_the_one_before() {
    let mut state = cluster();
    raise(&mut state, 7);
    let inside = namespace_that_was(&mut state);
    let mut back = state.clone();
    let undo = Undo {
        object: Some(namespace("team")),
        said: Vec::new(),
    };
    applied(&back.apply(&by("ada", "undo", 3_000, Op::Undo(Box::new(undo)))));
    assert_eq!(back.history(&inside).len(), 1, "an undo keeps the history");
    applied(&state.apply(&by("bob", "create", 3_000, put(namespace("team")))));
    assert_eq!(state.history(&inside), []);
    state::invariant::check(&state).unwrap();
}

#[test]
fn what_an_older_version_kept_of_former_namespaces_goes_with_the_upgrade() {
    let mut state = cluster();
    raise(&mut state, 6);
    let inside = namespace_that_was(&mut state);
    applied(&state.apply(&by("bob", "create", 3_000, put(namespace("team")))));
    assert_eq!(state.history(&inside).len(), 1, "as on members of that level");
    let mut own = config("b", "1");
    model::object::meta_mut(&mut own).namespace = "team".to_owned();
    let own_key = model::object::key(&own);
    applied(&state.apply(&by("bob", "apply", 3_000, put(own))));
    raise(&mut state, 7);
    assert_eq!(state.history(&inside), []);
    assert_eq!(state.history(&own_key).len(), 1);
    state::invariant::check(&state).unwrap();
}

#[test]
fn what_the_cluster_made_again_is_not_what_was_deleted() {
    let mut state = cluster();
    raise(&mut state, 7);
    applied(&state.apply(&by("ada", "apply", 1_000, put(config("a", "deleted")))));
    applied(&state.apply(&by("ada", "delete", 1_000, delete("ConfigMap", "a"))));
    // The cluster itself recreates the object.
    applied(&state.apply(&transaction(2_000, vec![put(config("a", "made again"))])));
    applied(&state.apply(&by("ada", "apply", 3_000, put(config("a", "changed")))));
    let past = state.history(&key("ConfigMap", "a"));
    let actors: Vec<&str> = past.iter().map(|past| past.actor.as_str()).collect();
    assert_eq!(actors, ["ada", "ada", "", "ada"]);
    let before = past[2].object.as_ref().unwrap();
    assert!(model::write::yaml(before).contains("made again"));
}

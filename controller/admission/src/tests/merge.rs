//! Merging of manifests into stored objects, and pruning.

use model::Kind;
use proto::state::v1::Scale;
use proto::v1::Object;
use proto::v1::object::Object as Any;

use super::{Cluster, config_map, deployment, expected_refusal, item, item_with_mode, outcomes};
use crate::*;

#[test]
fn apply_keeps_replicas_that_the_manifest_omits() {
    let mut cluster = Cluster::new();
    let replicas = |cluster: &Cluster| {
        let Some(Any::Deployment(deployment)) = cluster.get(Kind::Deployment, "web").object else {
            unreachable!()
        };
        deployment.spec.unwrap().replicas
    };
    let scale = |replicas| {
        let scale = Scale {
            key: Some(object::make_key(Kind::Deployment, "default", "web")),
            uid: String::new(),
            replicas,
        };
        Body::Transaction(Transaction {
            operations: vec![Operation {
                operation: Some(Op::Scale(scale)),
            }],
            ..Default::default()
        })
    };
    cluster.apply(&[item(deployment(None))], "r1");
    assert_eq!(replicas(&cluster), Some(1));
    cluster.apply_command(scale(4));
    assert_eq!(
        outcomes(&cluster.apply(&[item(deployment(None))], "r2")),
        ["unchanged"]
    );
    assert_eq!(replicas(&cluster), Some(4));
    // A manifest that sets the field takes ownership of it. Omitting it afterwards restores the default.
    cluster.apply(&[item(deployment(Some(3)))], "r3");
    assert_eq!(replicas(&cluster), Some(3));
    cluster.apply(&[item(deployment(None))], "r4");
    assert_eq!(replicas(&cluster), Some(1));
    cluster.apply_command(scale(4));
    cluster.apply(&[item_with_mode("REPLACE", deployment(None))], "r5");
    assert_eq!(replicas(&cluster), Some(1));
}

#[test]
fn unchanged_apply_still_records_ownership() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item_with_mode("CREATE", config_map("a", "", "1"))], "r1");
    let decision = cluster.admit(&[item(config_map("a", "", "1"))], "r2").unwrap();
    assert_eq!(outcomes(&decision.results), ["unchanged"]);
    cluster.apply_command(Body::Transaction(decision.transaction));
    let again = cluster.admit(&[item(config_map("a", "", "1"))], "again").unwrap();
    assert_eq!(again.transaction.operations, []);
    let mut without = config_map("a", "", "1");
    if let Some(Any::ConfigMap(map)) = &mut without.object {
        map.data.clear();
    }
    assert_eq!(outcomes(&cluster.apply(&[item(without)], "r3")), ["configured"]);
    let Some(Any::ConfigMap(map)) = cluster.get(Kind::ConfigMap, "a").object else {
        panic!("a config map")
    };
    assert!(map.data.is_empty());
}

#[test]
fn explicitly_empty_path_must_name_an_unset_field() {
    let cluster = Cluster::new();
    let with = |paths: &[&str]| {
        [ApplyItem {
            empty: paths.iter().map(|path| (*path).to_owned()).collect(),
            ..item(deployment(None))
        }]
    };
    assert!(
        cluster
            .admit(&with(&["spec.paused", "spec.replicas"]), "r")
            .is_ok()
    );
    let refusals = cluster.refusals(&with(&["spec.selector", "spec.pause"]));
    assert_eq!(
        refusals,
        [
            expected_refusal(0, "spec.pause", "Invalid"),
            expected_refusal(0, "spec.selector", "Invalid")
        ]
    );
}

fn labelled(name: &str, set: &str) -> Object {
    let mut map = config_map(name, "", "1");
    let labels = &mut object::meta_mut(&mut map).labels;
    labels.insert("set".to_owned(), set.to_owned());
    map
}

#[test]
fn prune_deletes_only_selected_objects_of_this_manager() {
    let mut cluster = Cluster::new();
    cluster.apply(
        &[
            item(labelled("keep", "web")),
            item(labelled("go", "web")),
            item(labelled("other-set", "db")),
            item_with_mode("CREATE", labelled("made", "web")),
        ],
        "r1",
    );
    let items = [item(labelled("theirs", "web"))];
    let theirs = cluster.admit_as("ci", &items, "r2", None).unwrap();
    cluster.apply_command(Body::Transaction(theirs.transaction));
    let prune = Prune {
        label_selector: "set=web".to_owned(),
        namespaces: Vec::new(),
    };
    let items = [item(labelled("keep", "web"))];
    let decision = cluster.admit_as("ctl", &items, "r3", Some(&prune)).unwrap();
    assert_eq!(outcomes(&decision.results), ["unchanged", "pruned"]);
    let applied = cluster.apply_command(Body::Transaction(decision.transaction));
    let answer = results_from_reply(&cluster.0, &items, "r3", applied);
    assert_eq!(outcomes(&answer), ["unchanged", "pruned"]);
    assert_eq!(object::meta(answer[1].object.as_ref().unwrap()).name, "go");
    let left = cluster.0.list(Kind::ConfigMap, None, None);
    let left: Vec<String> = left.map(|object| object::meta(&object).name.clone()).collect();
    assert_eq!(left, ["keep", "made", "other-set", "theirs"]);
}

#[test]
fn prune_needs_a_selector_that_matches_all_items() {
    let cluster = Cluster::new();
    let refused = |selector: &str| {
        let prune = Prune {
            label_selector: selector.to_owned(),
            namespaces: Vec::new(),
        };
        let items = [item(labelled("a", "web"))];
        let refusals = cluster.admit_as("ctl", &items, "r", Some(&prune)).unwrap_err();
        refusals[0].message.clone()
    };
    assert!(refused("").contains("needs a label selector"));
    assert!(refused("a in (").contains("is invalid"));
    assert!(refused("set=db").contains("does not have the labels"));
}

#[test]
fn apply_keeps_finalizers_of_other_managers() {
    let mut cluster = Cluster::new();
    let apply = |cluster: &mut Cluster, manager: &str, names: &[&str], request: &str| {
        let mut object = config_map("a", "", "1");
        object::meta_mut(&mut object).finalizers = names.iter().map(|name| (*name).to_owned()).collect();
        let decision = cluster.admit_as(manager, &[item(object)], request, None).unwrap();
        cluster.apply_command(Body::Transaction(decision.transaction));
        let live = cluster.get(Kind::ConfigMap, "a");
        object::meta(&live).finalizers.join(" ")
    };
    let mut told =
        |manager: &str, names: &[&str], request: &str| apply(&mut cluster, manager, names, request);
    assert_eq!(told("one", &["x/a", "x/b"], "r1"), "x/a x/b");
    assert_eq!(told("two", &["x/b", "x/c"], "r2"), "x/a x/b x/c");
    // `x/a` belongs only to the first manager, `x/b` to both, and `x/c` only to the second.
    assert_eq!(told("one", &["x/d"], "r3"), "x/b x/c x/d");
    assert_eq!(told("two", &[], "r4"), "x/d");
}

#[test]
fn equal_quantity_in_another_notation_is_unchanged() {
    let with = |cpu: &str| {
        let mut object = deployment(Some(1));
        if let Some(Any::Deployment(deployment)) = &mut object.object {
            let template = deployment.spec.as_mut().unwrap().template.as_mut().unwrap();
            let resources = template.spec.as_mut().unwrap().containers[0]
                .resources
                .get_or_insert_default();
            let amount = proto::v1::Quantity { text: cpu.to_owned() };
            resources.limits.insert("cpu".to_owned(), amount);
        }
        object
    };
    let mut cluster = Cluster::new();
    cluster.apply(&[item(with("1"))], "r1");
    let there = cluster.get(Kind::Deployment, "web");
    for (round, cpu) in ["1000m", "1.0", "1e0"].into_iter().enumerate() {
        for (mode, request) in [("", format!("a{round}")), ("REPLACE", format!("b{round}"))] {
            let results = cluster.apply(&[item_with_mode(mode, with(cpu))], &request);
            assert_eq!(outcomes(&results), ["unchanged"], "{mode} {cpu}");
        }
    }
    assert_eq!(cluster.get(Kind::Deployment, "web"), there);
    assert_eq!(
        outcomes(&cluster.apply(&[item(with("1001m"))], "r2")),
        ["configured"]
    );
}

//! The order in which a namespace's content is deleted, and the conditions that report the rest.

use model::Kind;
use model::object::{self, from};
use proto::v1::{Namespace, NamespaceSpec, NetworkPolicy, Object};

use crate::incremental::Leader;
use crate::support::*;

fn in_shop(mut object: Object, finalizers: &[String]) -> Object {
    let meta = object::meta_mut(&mut object);
    "shop".clone_into(&mut meta.namespace);
    meta.finalizers = finalizers.to_vec();
    object
}

fn terminating(content: Vec<Object>) -> Leader {
    let mut leader = Leader::with_nodes(&["n1"]);
    let objects = [namespace("shop")].into_iter().chain(content);
    assert!(leader.run(objects.map(put).collect()));
    leader.converge();
    assert!(leader.run(vec![delete("Namespace", "shop")]));
    leader.converge();
    leader
}

fn message(leader: &Leader, condition: &str) -> String {
    let namespace = get(&leader.state, "Namespace", "shop");
    let mut conditions = object::conditions(&namespace).iter();
    conditions
        .find(|one| one.r#type == condition)
        .unwrap()
        .message
        .clone()
}

#[test]
fn other_objects_stay_until_the_last_pod_is_removed() {
    let policy = from(NetworkPolicy {
        metadata: Some(meta("closed")),
        ..Default::default()
    });
    let content = [from(pod("web")), policy, config_map("settings", "1")];
    let mut leader = terminating(content.map(|object| in_shop(object, &[])).into());
    let pod = leader.state.by_uid(&uid("web")).unwrap();
    assert!(object::meta(&pod).deletion_timestamp.is_some());
    assert_eq!(
        [Kind::NetworkPolicy, Kind::ConfigMap].map(|kind| leader.state.count(kind)),
        [1, 1]
    );
    assert!(message(&leader, "NamespaceContentRemaining").contains("pods. has 1 resource instances"));

    assert!(leader.apply(&report_cleaned_up(leader.now, "web", "n1")));
    leader.converge();
    assert!(!leader.state.contains(&key("Namespace", "shop")));
}

#[test]
fn conditions_follow_the_remaining_finalizers_up_to_a_limit() {
    let many = Vec::from_iter((10..50).map(|number| format!("example.com/f{number}")));
    let mut leader = terminating(vec![in_shop(config_map("held", "1"), &many)]);
    assert!(
        message(&leader, "NamespaceFinalizersRemaining").ends_with("f41 in 1 resource instances, and 8 more")
    );
    assert!(leader.run(vec![put(in_shop(config_map("held", "1"), &many[..1]))]));
    leader.converge();
    assert_eq!(
        message(&leader, "NamespaceFinalizersRemaining"),
        "Some content in the namespace has finalizers remaining: example.com/f10 in 1 resource instances"
    );
    assert_eq!(
        message(&leader, "NamespaceContentRemaining"),
        "Some resources are remaining: configmaps. has 1 resource instances"
    );
}

#[test]
fn spec_finalizer_keeps_an_empty_namespace() {
    let mut held: Namespace = object::into(namespace("shop")).unwrap();
    held.spec = Some(NamespaceSpec {
        finalizers: vec!["kubernetes".to_owned(), "example.com/backup".to_owned()],
    });
    let mut leader = terminating(vec![from(held)]);
    assert_eq!(
        message(&leader, "NamespaceContentRemaining"),
        "All content successfully removed"
    );
    assert!(leader.run(vec![put(namespace("shop"))]));
    leader.converge();
    assert!(!leader.state.contains(&key("Namespace", "shop")));
}

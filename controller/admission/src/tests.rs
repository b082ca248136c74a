//! Admission of applies: outcomes, validation, modes and preconditions.

mod csi_claims;
mod hosts;
mod manifests;
mod merge;
mod second_apply;
mod terminating;

use model::Kind;
use proto::state::v1::{Applied, DeleteOp};
use proto::v1::object::Object as Any;
use proto::v1::{
    ConfigMap, Container, Deployment, DeploymentSpec, LabelSelector, Namespace, Node, Object, ObjectMeta,
    OwnerReference, Pod, PodSpec, PodStatus, PodTemplateSpec, TemplateContent,
};
use testkit_state::TestState;

use super::*;

const NOW: Timestamp = Timestamp {
    seconds: 1_700_000_000,
    nanos: 0,
};

pub(super) struct Cluster(pub(super) TestState);

impl Cluster {
    pub(super) fn new() -> Self {
        Self(TestState::at_level(NOW.seconds * 1000, proto::SCHEMA_LEVEL))
    }

    pub(super) fn apply_command(&mut self, kind: Body) -> Applied {
        match self.0.execute(kind).reply.reply {
            Some(Reply::Applied(applied)) => applied,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn admit(&self, items: &[ApplyItem], request: &str) -> Result<Decision, Vec<Refusal>> {
        self.admit_as("ctl", items, request, None)
    }

    pub(super) fn admit_as(
        &self,
        manager: &str,
        items: &[ApplyItem],
        id: &str,
        prune: Option<&Prune>,
    ) -> Result<Decision, Vec<Refusal>> {
        let asked = AdmissionRequest {
            items,
            id,
            manager,
            prune,
            undo: None,
            may_skip_dry_run: false,
        };
        admit(&self.0, &asked, NOW)
    }

    /// Admits and applies the items, as the API does.
    pub(super) fn apply(&mut self, items: &[ApplyItem], request: &str) -> Vec<ApplyResult> {
        let decision = self.admit(items, request).unwrap();
        let written = if decision.transaction.operations.is_empty() {
            Applied::default()
        } else {
            self.apply_command(Body::Transaction(decision.transaction))
        };
        results_from_reply(&self.0, items, request, written)
    }

    pub(super) fn refusals(&self, items: &[ApplyItem]) -> Vec<(u32, String, String)> {
        let refusals = self.admit(items, "r").expect_err("it is refused");
        let told = |refusal: Refusal| (refusal.item, refusal.path, refusal.reason);
        refusals.into_iter().map(told).collect()
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Object {
        self.0.object(kind, name)
    }
}

pub(super) fn item(object: Object) -> ApplyItem {
    ApplyItem {
        object: Some(object),
        ..Default::default()
    }
}

pub(super) fn item_with_mode(mode: &str, object: Object) -> ApplyItem {
    ApplyItem {
        mode: mode.to_owned(),
        ..item(object)
    }
}

fn meta(name: &str, namespace: &str) -> ObjectMeta {
    ObjectMeta {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        ..Default::default()
    }
}

pub(super) fn config_map(name: &str, namespace: &str, value: &str) -> Object {
    object::from(ConfigMap {
        metadata: Some(meta(name, namespace)),
        data: [("key".to_owned(), value.to_owned())].into(),
        ..Default::default()
    })
}

pub(super) fn namespace(name: &str) -> Object {
    object::from(Namespace {
        metadata: Some(meta(name, "")),
        ..Default::default()
    })
}

fn pod(name: &str, image: &str) -> Object {
    object::from(Pod {
        metadata: Some(meta(name, "")),
        spec: Some(PodSpec {
            containers: vec![Container {
                name: "main".to_owned(),
                image: image.to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    })
}

pub(super) fn deployment(replicas: Option<i32>) -> Object {
    let labels = [("app".to_owned(), "web".to_owned())];
    let Some(Any::Pod(pod)) = pod("", "hello:1").object else {
        unreachable!()
    };
    object::from(Deployment {
        metadata: Some(meta("web", "")),
        spec: Some(DeploymentSpec {
            replicas,
            selector: Some(LabelSelector {
                match_labels: labels.clone().into(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels: labels.into(),
                    ..Default::default()
                }),
                spec: pod.spec,
            })),
            ..Default::default()
        }),
        ..Default::default()
    })
}

pub(super) fn outcomes(results: &[ApplyResult]) -> Vec<&str> {
    results.iter().map(|result| result.outcome.as_str()).collect()
}

pub(super) fn expected_refusal(item: u32, path: &str, reason: &str) -> (u32, String, String) {
    (item, path.to_owned(), reason.to_owned())
}

#[test]
fn apply_reports_created_configured_and_unchanged() {
    let mut cluster = Cluster::new();
    let both = |value: &str| [item(config_map("a", "", value)), item(pod("p", "hello:1"))];
    assert_eq!(outcomes(&cluster.apply(&both("1"), "r1")), ["created", "created"]);
    let revision = cluster.0.revision();
    let again = cluster.admit(&both("1"), "r2").unwrap();
    assert!(again.transaction.operations.is_empty(), "nothing is written");
    assert_eq!(
        (outcomes(&again.results), again.revision),
        (vec!["unchanged"; 2], revision)
    );
    let results = cluster.apply(&both("2"), "r3");
    assert_eq!(outcomes(&results), ["configured", "unchanged"]);
    assert_eq!(cluster.0.revision(), revision + 1, "the pod was not touched");
    assert_eq!(object::meta(results[1].object.as_ref().unwrap()).name, "p");
}

#[test]
fn reapplying_an_exported_object_changes_nothing() {
    let mut cluster = Cluster::new();
    cluster.apply(
        &[
            item(config_map("a", "", "1")),
            item(pod("p", "hello:1")),
            item(deployment(Some(3))),
        ],
        "r1",
    );
    for (kind, name) in [
        (Kind::ConfigMap, "a"),
        (Kind::Pod, "p"),
        (Kind::Deployment, "web"),
    ] {
        let whole = cluster.get(kind, name);
        // Apply it both directly and after a round trip through YAML.
        let text = model::write::yaml(&whole);
        let read = model::read::manifests("a.yaml", text.as_bytes()).unwrap();
        for object in [whole.clone(), read[0].object.clone()] {
            let decision = cluster.admit(&[item(object)], "r2").unwrap();
            assert_eq!(outcomes(&decision.results), ["unchanged"], "{text}");
            // The manager now also owns the defaults that the export spells out.
            let result = decision.results[0].object.as_ref().unwrap();
            assert!(has_same_effect(result, &whole), "{result:?}");
        }
    }
}

#[test]
fn exported_object_can_be_created_under_a_new_name() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(deployment(Some(3)))], "r1");
    let mut copy = cluster.get(Kind::Deployment, "web");
    let meta = object::meta_mut(&mut copy);
    meta.name = "copy".to_owned();
    let uid = meta.uid.clone();
    if let Some(Any::Deployment(copy)) = &mut copy.object {
        copy.status.get_or_insert_default().replicas = 3;
    }
    let results = cluster.apply(&[item(copy.clone())], "r2");
    assert_eq!(outcomes(&results), ["created"]);
    let created = cluster.get(Kind::Deployment, "copy");
    assert_ne!(object::meta(&created).uid, uid);
    assert!(
        !object::status_equal(&created, &copy),
        "the status is the cluster's"
    );
    // The created object has a new uid, so the exported manifest no longer applies to it.
    assert_eq!(
        cluster.refusals(&[item(copy)]),
        [expected_refusal(0, "metadata.uid", "Conflict")]
    );
}

#[test]
fn all_errors_of_all_items_are_reported_together() {
    let cluster = Cluster::new();
    let items = [
        item(config_map("Bad_Name", "", "1")),
        item(config_map("a", "nowhere", "1")),
        item(pod("p", "")),
        item(config_map("good", "", "1")),
    ];
    let refusals = cluster.refusals(&items);
    assert!(
        refusals.contains(&expected_refusal(0, "metadata.name", "Invalid")),
        "{refusals:?}"
    );
    assert!(
        refusals.contains(&expected_refusal(1, "metadata.namespace", "NotFound")),
        "{refusals:?}"
    );
    assert!(
        refusals.contains(&expected_refusal(2, "spec.containers[0].image", "Invalid")),
        "{refusals:?}"
    );
    assert!(refusals.iter().all(|(item, ..)| *item != 3), "{refusals:?}");
}

#[test]
fn namespace_may_follow_its_objects_in_a_request() {
    let mut cluster = Cluster::new();
    let items = [item(config_map("a", "new", "1")), item(namespace("new"))];
    let results = cluster.apply(&items, "r1");
    assert_eq!(outcomes(&results), ["created", "created"]);
    assert_eq!(object::meta(results[0].object.as_ref().unwrap()).name, "a");
    assert_eq!(object::meta(results[1].object.as_ref().unwrap()).name, "new");
    // Nothing can be created in a terminating namespace.
    cluster.apply_command(Body::Transaction(Transaction {
        operations: vec![Operation {
            operation: Some(Op::Delete(DeleteOp {
                key: Some(object::key(&namespace("new"))),
                ..Default::default()
            })),
        }],
        ..Default::default()
    }));
    let refusals = cluster.refusals(&[item(config_map("b", "new", "1"))]);
    assert_eq!(refusals, [expected_refusal(0, "metadata.namespace", "Forbidden")]);
}

#[test]
fn create_and_replace_modes_check_existence() {
    let mut cluster = Cluster::new();
    let refused = |cluster: &Cluster, mode| {
        cluster.refusals(&[item_with_mode(mode, config_map("a", "", "1"))])[0]
            .2
            .clone()
    };
    assert_eq!(refused(&cluster, "REPLACE"), "NotFound");
    assert_eq!(refused(&cluster, "UPSERT"), "Invalid");
    cluster.apply(&[item_with_mode("CREATE", config_map("a", "", "1"))], "r1");
    assert_eq!(refused(&cluster, "CREATE"), "AlreadyExists");
    let results = cluster.apply(&[item_with_mode("REPLACE", config_map("a", "", "2"))], "r2");
    assert_eq!(outcomes(&results), ["configured"]);
}

#[test]
fn an_older_resource_version_is_a_conflict() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(config_map("a", "", "1"))], "r1");
    let seen = cluster.get(Kind::ConfigMap, "a");
    cluster.apply(&[item(config_map("a", "", "2"))], "r2");
    assert_eq!(
        cluster.refusals(&[item(seen)]),
        [expected_refusal(0, "metadata.resourceVersion", "Conflict")]
    );
    let mut newest = cluster.get(Kind::ConfigMap, "a");
    object::meta_mut(&mut newest)
        .labels
        .insert("new".to_owned(), "label".to_owned());
    assert_eq!(outcomes(&cluster.apply(&[item(newest)], "r3")), ["configured"]);
}

#[test]
fn transaction_has_a_precondition_for_each_object() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(config_map("a", "", "1"))], "r1");
    let version = object::meta(&cluster.get(Kind::ConfigMap, "a"))
        .resource_version
        .clone();
    let items = [item(config_map("a", "", "2")), item(config_map("b", "", "2"))];
    let decision = cluster.admit(&items, "r2").unwrap();
    let expected: Vec<_> = decision
        .transaction
        .preconditions
        .into_iter()
        .map(|it| it.expect.unwrap())
        .collect();
    assert_eq!(expected, [Expect::ResourceVersion(version), Expect::Absent(true)]);
}

#[test]
fn changing_server_set_fields_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(pod("p", "hello:1"))], "r1");
    let mut forged = pod("p", "hello:1");
    object::meta_mut(&mut forged).generation = 7;
    object::meta_mut(&mut forged).creation_timestamp = Some(Timestamp { seconds: 5, nanos: 0 });
    if let Some(Any::Pod(pod)) = &mut forged.object {
        pod.status = Some(PodStatus {
            phase: "Running".to_owned(),
            ..Default::default()
        });
    }
    let mut expected = [
        expected_refusal(0, "metadata.creationTimestamp", "Invalid"),
        expected_refusal(0, "metadata.generation", "Invalid"),
        expected_refusal(0, "status", "Invalid"),
    ];
    expected.sort();
    assert_eq!(cluster.refusals(&[item(forged)]), expected);
    let mut other = pod("p", "hello:1");
    object::meta_mut(&mut other).uid = "of another".to_owned();
    assert_eq!(
        cluster.refusals(&[item(other)]),
        [expected_refusal(0, "metadata.uid", "Conflict")]
    );
    // An empty status is ignored.
    let mut empty = pod("p", "hello:1");
    if let Some(Any::Pod(pod)) = &mut empty.object {
        pod.status = Some(PodStatus::default());
    }
    assert!(cluster.admit(&[item(empty)], "r2").is_ok());
}

#[test]
fn changing_immutable_fields_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(pod("p", "hello:1"))], "r1");
    let mut changed = pod("p", "hello:1");
    if let Some(Any::Pod(pod)) = &mut changed.object {
        pod.spec.get_or_insert_default().restart_policy = "Never".to_owned();
    }
    assert_eq!(
        cluster.refusals(&[item(changed)]),
        [expected_refusal(0, "spec.restartPolicy", "Invalid")]
    );
    assert_eq!(
        outcomes(&cluster.apply(&[item(pod("p", "hello:2"))], "r2")),
        ["configured"]
    );
}

#[test]
fn read_only_kinds_and_malformed_items_are_rejected() {
    let cluster = Cluster::new();
    let event = object::from(proto::v1::Event::default());
    assert_eq!(
        cluster.refusals(&[item(event)]),
        [expected_refusal(0, "kind", "Forbidden")]
    );
    assert_eq!(
        cluster.refusals(&[ApplyItem::default()]),
        [expected_refusal(0, "", "Invalid")]
    );
    assert_eq!(cluster.refusals(&[]), [expected_refusal(0, "", "Invalid")]);
    let mut liar = config_map("a", "", "1");
    if let Some(Any::ConfigMap(map)) = &mut liar.object {
        map.kind = "Pod".to_owned();
    }
    assert_eq!(
        cluster.refusals(&[item(liar)]),
        [expected_refusal(0, "kind", "Invalid")]
    );
    let node = object::from(Node {
        metadata: Some(meta("n1", "")),
        ..Default::default()
    });
    assert_eq!(
        cluster.refusals(&[item(node)]),
        [expected_refusal(0, "metadata.name", "Forbidden")]
    );
}

#[test]
fn labelling_a_node_keeps_its_pod_cidr_and_labels() {
    let mut cluster = Cluster::new();
    let node = Node {
        metadata: Some(ObjectMeta {
            uid: "uid-n1".to_owned(),
            ..meta("n1", "")
        }),
        ..Default::default()
    };
    cluster.apply_command(testkit_state::join(node));
    let mut labelled = object::from(Node {
        metadata: Some(meta("n1", "")),
        ..Default::default()
    });
    object::meta_mut(&mut labelled)
        .labels
        .insert("disk".to_owned(), "fast".to_owned());
    let results = cluster.apply(&[item(labelled)], "r1");
    assert_eq!(outcomes(&results), ["configured"]);
    let Some(Any::Node(node)) = results.into_iter().next().unwrap().object.unwrap().object else {
        panic!("a node")
    };
    assert!(!node.spec.unwrap().pod_cidr.is_empty());
    assert!(
        node.metadata.unwrap().labels.len() > 1,
        "the cluster's own labels stay"
    );
}

#[test]
fn owner_must_exist_and_is_kept_when_omitted() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(config_map("owner", "", "1"))], "r1");
    let uid = object::meta(&cluster.get(Kind::ConfigMap, "owner")).uid.clone();
    let owned = |uid: &str, name: &str| {
        let mut owned = config_map("owned", "", "1");
        object::meta_mut(&mut owned).owner_references = vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "ConfigMap".to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            ..Default::default()
        }];
        owned
    };
    let wrong = [expected_refusal(0, "metadata.ownerReferences[0].uid", "Invalid")];
    assert_eq!(cluster.refusals(&[item(owned("nobody", "owner"))]), wrong);
    assert_eq!(cluster.refusals(&[item(owned(&uid, "other"))]), wrong);
    cluster.apply(&[item(config_map("owned", "", "1"))], "r2");
    cluster.apply(&[item_with_mode("REPLACE", owned(&uid, "owner"))], "r2b");
    assert_eq!(
        outcomes(&cluster.apply(&[item(config_map("owned", "", "1"))], "r3")),
        ["unchanged"]
    );
    let owners = |cluster: &Cluster| {
        let owned = cluster.get(Kind::ConfigMap, "owned");
        object::meta(&owned).owner_references.len()
    };
    cluster.apply(&[item_with_mode("REPLACE", config_map("owned", "", "2"))], "r4");
    assert_eq!(owners(&cluster), 1);
    let mut released = cluster.get(Kind::ConfigMap, "owned");
    object::meta_mut(&mut released).owner_references.clear();
    cluster.apply(&[item_with_mode("REPLACE", released)], "r5");
    assert_eq!(owners(&cluster), 0, "it was read with its owner");
}

#[test]
fn duplicate_object_in_a_request_is_rejected() {
    let cluster = Cluster::new();
    let items = [
        item(config_map("a", "", "1")),
        item(config_map("a", "default", "2")),
    ];
    assert_eq!(
        cluster.refusals(&items),
        [expected_refusal(1, "metadata.name", "Invalid")]
    );
}

#[test]
fn generate_name_yields_distinct_names() {
    let mut cluster = Cluster::new();
    let unnamed = || {
        let mut map = config_map("", "", "1");
        object::meta_mut(&mut map).generate_name = "job-".to_owned();
        item(map)
    };
    let results = cluster.apply(&[unnamed(), unnamed()], "r1");
    let names: BTreeSet<String> = results
        .iter()
        .map(|result| object::meta(result.object.as_ref().unwrap()).name.clone())
        .collect();
    assert_eq!(names.len(), 2);
    assert!(
        names
            .iter()
            .all(|name| name.starts_with("job-") && name.len() == 9),
        "{names:?}"
    );
}

#[test]
fn retry_gets_the_same_results() {
    let mut cluster = Cluster::new();
    cluster.apply(
        &[
            item(config_map("there", "", "1")),
            item(config_map("same", "", "1")),
        ],
        "r0",
    );
    let mut unnamed = config_map("", "", "1");
    object::meta_mut(&mut unnamed).generate_name = "job-".to_owned();
    let items = [
        item(config_map("new", "", "1")),
        item(config_map("there", "", "2")),
        item(config_map("same", "", "1")),
        item(unnamed),
    ];
    let decision = cluster.admit(&items, "r1").unwrap();
    let written = cluster.apply_command(Body::Transaction(decision.transaction));
    let first = results_from_reply(&cluster.0, &items, "r1", written.clone());
    assert_eq!(
        outcomes(&first),
        ["created", "configured", "unchanged", "created"]
    );
    assert_eq!(first, decision.results, "as it was decided");
    // A retry after another write still gets the stored reply.
    cluster.apply(&[item(config_map("new", "", "3"))], "r2");
    assert_eq!(results_from_reply(&cluster.0, &items, "r1", written), first);
}

#[test]
fn ephemeral_container_write_cannot_change_other_fields() {
    let mut cluster = Cluster::new();
    cluster.apply(&[item(pod("web", "web:1"))], "r1");
    let mut labelled = pod("web", "web:1");
    object::meta_mut(&mut labelled)
        .labels
        .insert("trusted".to_owned(), "yes".to_owned());
    for (wanted, path) in [(pod("web", "other:1"), "spec"), (labelled, "metadata.labels")] {
        assert_eq!(
            cluster.refusals(&[item_with_mode("DEBUG", wanted)]),
            [expected_refusal(0, path, "Invalid")]
        );
    }
}

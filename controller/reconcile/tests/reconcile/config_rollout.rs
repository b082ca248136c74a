//! Configuration rollouts in a simulated cluster: copies, pins and their removal, for each kind of workload.

mod clients;
mod rotation;

use std::collections::{BTreeMap, BTreeSet};

use model::config_rollout::{self, ANNOTATION, Versions, Workload};
use model::rules::Progress;
use model::{Kind, object};
use proptest::prelude::*;
use proto::Feature;
use proto::state::v1::DeleteOp;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{ConfigMap, Object, Pod, PodTemplateSpec, Secret, env_from_source};
use state::SCHEMA_LEVEL;

use crate::simulation::Cluster;
use crate::support::*;

const KINDS: [&str; 3] = ["Deployment", "StatefulSet", "DaemonSet"];

/// A cluster with the ConfigMap `app`, and a workload `web` with two pods that require it and use the optional Secret `extra`.
struct Fixture {
    cluster: Cluster,
    kind: &'static str,
}

fn parse(text: &str) -> Object {
    let mut object = testkit_state::parse(text);
    "default".clone_into(&mut object::meta_mut(&mut object).namespace);
    object
}

fn workload(kind: &str, image: &str) -> Object {
    workload_with_spec(kind, image, "")
}

/// `fields` are further fields of the spec, each followed by a comma.
fn workload_with_spec(kind: &str, image: &str, fields: &str) -> Object {
    let replicas = if kind == "DaemonSet" { "" } else { "replicas: 2," };
    let text = format!(
        "{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: web, annotations: {{{ANNOTATION}: 'true'}}}},
          spec: {{{replicas} {fields} revisionHistoryLimit: 1, selector: {{matchLabels: {{app: web}}}},
          template: {{metadata: {{labels: {{app: web}}}}, spec: {{containers: [{{name: main, image: '{image}',
          envFrom: [{{configMapRef: {{name: app}}}}, {{secretRef: {{name: extra, optional: true}}}}]}}]}}}}}}}}"
    );
    parse(&text)
}

fn quota(config_maps: usize) -> Object {
    let text = format!(
        "{{apiVersion: v1, kind: ResourceQuota, metadata: {{name: q}}, spec: {{hard: {{configmaps: {config_maps}}}}}}}"
    );
    parse(&text)
}

impl Fixture {
    fn new(kind: &'static str) -> Fixture {
        let mut state = cluster();
        raise_level(&mut state, SCHEMA_LEVEL);
        let cluster = Cluster::from_state(state, &["n1", "n2"]);
        let mut fixture = Fixture { cluster, kind };
        fixture.change(vec![put(config_map("app", "1")), put(workload(kind, "web:1"))]);
        fixture.assert_values("1");
        fixture
    }

    /// Applies one transaction and waits until the cluster is idle.
    fn change(&mut self, operations: Vec<Op>) {
        assert!(self.cluster.apply(&transaction(self.cluster.now, operations)));
        self.cluster.converge(|_| {});
    }

    fn set_value(&mut self, value: &str) {
        self.change(vec![put(config_map("app", value))]);
    }

    fn workload(&self) -> Object {
        get(&self.cluster.state, self.kind, "web")
    }

    /// Returns the template that a later rollback to the current revision writes.
    fn template(&self) -> PodTemplateSpec {
        Workload::from_object(&self.workload())
            .unwrap()
            .revision_template()
    }

    fn set_template(&mut self, template: PodTemplateSpec) {
        let mut workload = self.workload();
        *object::workload_mut(&mut workload).unwrap().template = Some(template);
        self.change(vec![put(workload)]);
    }

    /// Rolls out the value 2 and rolls it back.
    fn pin(&mut self) {
        let first = self.template();
        self.set_value("2");
        self.set_template(first);
        self.assert_values("1");
    }

    /// Returns the value of `app` that a pod gets when it starts.
    fn value(&self, pod: &Pod) -> String {
        let container = &pod.spec.as_ref().unwrap().containers[0];
        let Some(env_from_source::Source::ConfigMapRef(map)) = &container.env_from[0].source else {
            panic!("{container:?}");
        };
        let map: ConfigMap = object::into(get(&self.cluster.state, "ConfigMap", &map.name)).unwrap();
        map.data["key"].clone()
    }

    #[track_caller]
    fn assert_values(&self, wanted: &str) {
        let values: Vec<String> = self.cluster.pods().iter().map(|pod| self.value(pod)).collect();
        assert_eq!(values, [wanted, wanted], "{}", self.kind);
    }

    fn pod_uids(&self) -> BTreeSet<String> {
        let pods = self.cluster.pods().into_iter();
        pods.map(|pod| pod.metadata.unwrap().uid).collect()
    }

    fn copies(&self, kind: Kind) -> Vec<Object> {
        let all = self.cluster.state.list(kind, None, None);
        all.filter(|it| object::meta(it).name.contains("-rev-")).collect()
    }

    fn revision_count(&self) -> usize {
        let state = &self.cluster.state;
        state.count(Kind::ReplicaSet) + state.count(Kind::ControllerRevision)
    }

    fn progress(&self) -> Progress {
        object::progress(&self.workload(), 0)
    }

    fn pin_count(&self) -> usize {
        config_rollout::pin_notices(&self.workload()).len()
    }
}

#[test]
fn changed_value_is_rolled_out_and_old_pods_keep_theirs() {
    for kind in KINDS {
        let mut fixture = Fixture::new(kind);
        assert_eq!(fixture.progress(), Progress::Reached);
        let old = fixture.pod_uids();
        fixture.cluster.put(config_map("app", "2"));
        for _ in 0..60 {
            let pods = fixture.cluster.pods();
            let is_old = |pod: &Pod| old.contains(&pod.metadata.as_ref().unwrap().uid);
            for pod in &pods {
                assert_eq!(fixture.value(pod), if is_old(pod) { "1" } else { "2" }, "{kind}");
            }
            let is_old_active =
                |pod: &Pod| is_old(pod) && pod.metadata.as_ref().unwrap().deletion_timestamp.is_none();
            assert!(
                fixture.progress() != Progress::Reached || !pods.iter().any(is_old_active),
                "{kind}"
            );
            fixture.cluster.step();
        }
        fixture.assert_values("2");
        assert_eq!(fixture.progress(), Progress::Reached);
    }
}

#[test]
fn rollback_pins_the_old_value_until_the_source_changes() {
    for kind in KINDS {
        let mut fixture = Fixture::new(kind);
        fixture.pin();
        let shared: ConfigMap = object::into(get(&fixture.cluster.state, "ConfigMap", "app")).unwrap();
        assert_eq!((shared.data["key"].as_str(), fixture.pin_count()), ("2", 1));
        // A GitOps tool replaces both objects with the same manifests.
        let pods = fixture.pod_uids();
        fixture.change(vec![put(config_map("app", "2")), put(workload(kind, "web:1"))]);
        assert_eq!((fixture.pod_uids(), fixture.pin_count()), (pods, 1));
        fixture.set_value("3");
        fixture.assert_values("3");
        assert_eq!(fixture.pin_count(), 0);
    }
}

#[test]
fn pin_survives_a_restart_but_not_a_new_image() {
    let mut fixture = Fixture::new("Deployment");
    fixture.pin();
    let mut template = fixture.template();
    let annotations = &mut template.metadata.get_or_insert_default().annotations;
    annotations.insert("kubectl.kubernetes.io/restartedAt".to_owned(), "now".to_owned());
    fixture.set_template(template.clone());
    fixture.assert_values("1");
    "web:2".clone_into(&mut template.spec.get_or_insert_default().containers[0].image);
    fixture.set_template(template);
    fixture.assert_values("2");
}

#[test]
fn separate_writes_in_quick_succession_make_one_revision() {
    let mut fixture = Fixture::new("Deployment");
    let first = fixture.template();
    fixture.cluster.put(config_map("app", "2"));
    fixture.cluster.step();
    fixture.cluster.step();
    fixture.cluster.put(workload("Deployment", "web:2"));
    let revisions = |cluster: &Cluster| assert!(cluster.state.count(Kind::ReplicaSet) <= 2);
    fixture.cluster.converge(revisions);
    fixture.assert_values("2");
    fixture.set_template(first);
    fixture.assert_values("1");
}

#[test]
fn earlier_values_return_to_the_earlier_revision() {
    let mut fixture = Fixture::new("Deployment");
    let first = fixture.template();
    fixture.set_value("2");
    fixture.set_value("1");
    assert_eq!((fixture.template(), fixture.pin_count()), (first, 0));
}

#[test]
fn copies_are_deleted_with_their_revisions_and_their_workload() {
    for kind in KINDS {
        let mut fixture = Fixture::new(kind);
        for value in ["2", "3", "4"] {
            fixture.set_value(value);
        }
        assert_eq!(
            (fixture.revision_count(), fixture.copies(Kind::ConfigMap).len()),
            (2, 2),
            "{kind}"
        );
        fixture.change(vec![delete(kind, "web")]);
        assert_eq!(fixture.copies(Kind::ConfigMap), []);
    }
}

#[test]
fn optional_secret_is_copied_once_it_exists() {
    let mut fixture = Fixture::new("Deployment");
    let (without, pods) = (fixture.template(), fixture.pod_uids());
    let text = "{apiVersion: v1, kind: Secret, type: example.com/token, metadata: {name: extra, labels: {a: b}}, stringData: {k: v}}";
    fixture.change(vec![put(parse(text))]);
    assert!(fixture.pod_uids().is_disjoint(&pods));
    let copy: Secret = object::into(fixture.copies(Kind::Secret).remove(0)).unwrap();
    assert_eq!(
        (copy.r#type.as_str(), copy.immutable, copy.data.len()),
        ("Opaque", Some(true), 1)
    );
    assert!(!copy.metadata.unwrap().labels.contains_key("a"));
    fixture.set_template(without.clone());
    assert_eq!((fixture.template(), fixture.pin_count()), (without, 1));
}

#[test]
fn pods_stay_if_the_values_stay() {
    let mut fixture = Fixture::new("Deployment");
    let pods = fixture.pod_uids();
    let copy = object::meta(&fixture.copies(Kind::ConfigMap)[0]).name.clone();
    fixture.change(vec![delete("ConfigMap", &copy)]);
    fixture.assert_values("1");
    let mut labelled = config_map("app", "1");
    object::meta_mut(&mut labelled)
        .labels
        .insert("a".to_owned(), "b".to_owned());
    let version = object::meta(&fixture.workload()).resource_version.clone();
    fixture.change(vec![put(labelled), put(config_map("unrelated", "1"))]);
    assert_eq!(object::meta(&fixture.workload()).resource_version, version);
    fixture.change(vec![delete("ConfigMap", "app")]);
    fixture.assert_values("1");
    fixture.set_value("1");
    assert_eq!(fixture.pod_uids(), pods);
}

#[test]
fn quota_holds_back_new_values_but_not_the_workload() {
    let mut fixture = Fixture::new("StatefulSet");
    let used = fixture
        .cluster
        .state
        .list(Kind::ConfigMap, Some("default"), None)
        .count();
    fixture.change(vec![put(quota(used))]);
    fixture.set_value("2");
    let progress = fixture.progress();
    assert!(
        matches!(&progress, Progress::Waiting(text) if text.contains("exceeded quota: q")),
        "{progress:?}"
    );
    fixture.change(vec![delete("Pod", "web-0")]);
    fixture.assert_values("1");
    fixture.change(vec![put(quota(used + 1))]);
    fixture.assert_values("2");
    assert_eq!(fixture.progress(), Progress::Reached);
}

#[test]
fn removing_the_annotation_returns_to_the_shared_objects() {
    let mut fixture = Fixture::new("DaemonSet");
    fixture.pin();
    let mut plain = fixture.workload();
    object::meta_mut(&mut plain).annotations.clear();
    fixture.change(vec![put(plain)]);
    fixture.assert_values("2");
    let mut template = fixture.template();
    assert_eq!(config_rollout::versions(&template), Versions::new());
    "web:2".clone_into(&mut template.spec.get_or_insert_default().containers[0].image);
    fixture.set_template(template);
    assert_eq!(fixture.copies(Kind::ConfigMap), []);
    assert_eq!(Workload::from_object(&fixture.workload()).unwrap().status, None);
}

#[test]
fn recreated_workload_adopts_the_copies_of_its_revisions() {
    let mut fixture = Fixture::new("Deployment");
    fixture.change(vec![Op::Delete(DeleteOp {
        key: Some(key("Deployment", "web")),
        propagation: "Orphan".to_owned(),
        ..DeleteOp::default()
    })]);
    fixture.assert_values("1");
    let mut again = workload("Deployment", "web:1");
    object::meta_mut(&mut again).uid = uid("again");
    fixture.change(vec![put(again)]);
    fixture.assert_values("1");
    fixture.change(vec![delete("Deployment", "web")]);
    assert_eq!(fixture.copies(Kind::ConfigMap), []);
}

#[test]
fn nothing_is_copied_below_the_schema_level() {
    let mut state = cluster();
    raise_level(&mut state, Feature::ConfigRollouts.level() - 1);
    let cluster = Cluster::from_state(state, &["n1"]);
    let mut fixture = Fixture {
        cluster,
        kind: "Deployment",
    };
    fixture.change(vec![
        put(config_map("app", "1")),
        put(workload("Deployment", "web:1")),
    ]);
    fixture.assert_values("1");
    assert_eq!(fixture.copies(Kind::ConfigMap), []);
}

/// One event of the property test.
#[derive(Clone, Debug)]
enum Incident {
    Value(u8),
    Image(u8),
    /// Restores one of the templates so far, whose revision may have been pruned.
    Rollback(prop::sample::Index),
    DeletePod(prop::sample::Index),
    NewLeader,
}

fn any_incident() -> impl Strategy<Value = Incident> {
    prop_oneof![
        3 => (1..4_u8).prop_map(Incident::Value),
        1 => (1..3_u8).prop_map(Incident::Image),
        2 => any::<prop::sample::Index>().prop_map(Incident::Rollback),
        1 => any::<prop::sample::Index>().prop_map(Incident::DeletePod),
        1 => Just(Incident::NewLeader),
    ]
}

impl Fixture {
    fn inject(&mut self, incident: &Incident, templates: &[PodTemplateSpec]) {
        match incident {
            Incident::Value(value) => self.cluster.put(config_map("app", &value.to_string())),
            Incident::Image(tag) => self.cluster.put(workload(self.kind, &format!("web:{tag}"))),
            Incident::Rollback(index) => {
                let mut workload = self.workload();
                *object::workload_mut(&mut workload).unwrap().template = Some(index.get(templates).clone());
                self.cluster.put(workload);
            }
            Incident::DeletePod(index) => {
                let pods = self.cluster.pods();
                if !pods.is_empty() {
                    let name = &index.get(&pods).metadata.as_ref().unwrap().name;
                    self.cluster
                        .apply(&transaction(self.cluster.now, vec![delete("Pod", name)]));
                }
            }
            // The simulation rebuilds a reconciler that has missed a change.
            Incident::NewLeader => {
                let unseen = config_map("unseen", &self.cluster.state.revision().to_string());
                run(&mut self.cluster.state, self.cluster.now, vec![put(unseen)]);
                self.cluster.step();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    #[test]
    fn value_of_a_pod_never_changes_or_disappears(
        kind in prop::sample::select(KINDS.to_vec()),
        incidents in prop::collection::vec((any_incident(), 0..10_usize), 1..10),
    ) {
        let mut fixture = Fixture::new(kind);
        let (mut templates, mut values) = (Vec::new(), BTreeMap::new());
        for (incident, steps) in incidents {
            templates.push(fixture.template());
            fixture.inject(&incident, &templates);
            for _ in 0..steps {
                fixture.cluster.step();
                for pod in fixture.cluster.pods() {
                    let value = fixture.value(&pod);
                    let first = values.entry(pod.metadata.unwrap().uid).or_insert_with(|| value.clone());
                    prop_assert_eq!(&value, &*first);
                }
            }
        }
        fixture.set_value("last");
        fixture.assert_values("last");
        prop_assert!(fixture.copies(Kind::ConfigMap).len() <= fixture.revision_count());
    }
}

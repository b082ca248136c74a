//! Field ownership: one example test for each rule, and property tests.

mod properties;

use model::managed_fields::{self, ApplyError, Manifest, ObjectType, OnConflict, Subresource, Write};
use model::{Kind, client_view, object, read};
use proto::Timestamp;
use proto::v1::{ManagedFieldsEntry, Object};
use serde_json::{Value, json};

const CONTAINER: &str = "/spec/template/spec/containers/0";

/// One object and its writes. Each write takes a second.
#[derive(Clone)]
struct Store {
    kind: Kind,
    live: Option<Object>,
    last_applied: Vec<(String, Object)>,
    seconds: i64,
}

impl Store {
    fn new(kind: Kind) -> Self {
        Self {
            kind,
            live: None,
            last_applied: Vec::new(),
            seconds: 0,
        }
    }

    fn write<'a>(&'a self, manager: &'a str) -> Write<'a> {
        Write {
            manager,
            object_type: ObjectType::BuiltIn(self.kind),
            subresource: Subresource::None,
            time: Timestamp {
                seconds: self.seconds + 1,
                nanos: 0,
            },
            live: self.live.as_ref(),
            last_applied: &self.last_applied,
        }
    }

    fn complete(&self, json: &Value) -> Value {
        let mut json = json.clone();
        json["apiVersion"] = self.kind.api_version().into();
        json["kind"] = self.kind.as_str().into();
        json["metadata"]["name"] = "web".into();
        json
    }

    fn parse(&self, json: &Value) -> Object {
        client_view::from_json(self.kind, &self.complete(json)).unwrap()
    }

    fn store(&mut self, mut object: Object) {
        client_view::apply_defaults(&mut object);
        client_view::Spellings::take(&mut object, self.live.as_ref()).restore(&mut object);
        if let Some(live) = &self.live {
            client_view::Spellings::take(&mut object, Some(live)).restore(&mut object);
            managed_fields::keep_times_if_unchanged(&mut object, live);
        }
        (self.live, self.seconds) = (Some(object), self.seconds + 1);
    }

    /// Returns the conflicts as `MANAGER: PATH`.
    fn try_apply(&mut self, manager: &str, json: &Value, on_conflict: OnConflict) -> Vec<String> {
        let json = self.complete(json);
        match self
            .write(manager)
            .apply(self.parse(&json), Manifest::Json(&json), on_conflict)
        {
            Ok(object) => self.store(object),
            Err(ApplyError::Conflicts(all)) => {
                return all
                    .iter()
                    .map(|it| format!("{}: {}", it.manager, it.path))
                    .collect();
            }
            Err(error) => panic!("{error:?}"),
        }
        Vec::new()
    }

    #[track_caller]
    fn apply(&mut self, manager: &str, json: &Value) {
        assert_eq!(self.try_apply(manager, json, OnConflict::Fail), [""; 0]);
    }

    fn ctl_apply(&mut self, json: &Value) {
        let text = self.complete(json).to_string();
        let mut manifest = read::partial_manifests("test", text.as_bytes())
            .unwrap()
            .remove(0);
        client_view::accept(&mut manifest.object, None);
        client_view::add_empty_fields(&mut manifest.object, &manifest.empty);
        let applied = self.write("ctl").apply(
            manifest.object,
            Manifest::Typed(&manifest.empty),
            OnConflict::Force,
        );
        self.store(applied.unwrap());
    }

    fn update(&mut self, manager: &str, json: &Value) {
        let mut object = self.parse(json);
        client_view::apply_defaults(&mut object);
        self.write(manager).update(&mut object).unwrap();
        self.store(object);
    }

    fn edit(&mut self, manager: &str, change: impl FnOnce(&mut Value)) {
        let mut json = self.json();
        change(&mut json);
        self.update(manager, &json);
    }

    fn json(&self) -> Value {
        client_view::to_json(self.live.as_ref().unwrap())
    }

    fn at(&self, pointer: &str) -> Value {
        self.json().pointer(pointer).cloned().unwrap_or_default()
    }

    fn entries(&self) -> &[ManagedFieldsEntry] {
        &object::meta(self.live.as_ref().unwrap()).managed_fields
    }

    fn managers(&self) -> Vec<&str> {
        self.entries()
            .iter()
            .map(|entry| entry.manager.as_str())
            .collect()
    }

    fn fields(&self, manager: &str) -> Value {
        let entry = self.entries().iter().find(|entry| entry.manager == manager);
        entry.map_or(Value::Null, |entry| {
            model::crd::parse_json(entry.fields_v1.as_ref().unwrap())
        })
    }
}

/// Builds a Deployment with additional fields in its container.
fn deployment(mut container: Value) -> Value {
    container["name"] = "main".into();
    if container["image"].is_null() {
        container["image"] = "web:1".into();
    }
    json!({ "spec": {
        "selector": { "matchLabels": { "app": "web" } },
        "template": { "metadata": { "labels": { "app": "web" } }, "spec": { "containers": [container] } },
    } })
}

fn privileged() -> Value {
    deployment(json!({ "securityContext": { "privileged": true } }))
}

/// Adds the annotation of a client-side `kubectl apply`.
fn with_annotation(store: &Store, manifest: &Value) -> Value {
    let mut annotated = manifest.clone();
    annotated["metadata"]["annotations"] =
        json!({ "kubectl.kubernetes.io/last-applied-configuration": store.complete(manifest).to_string() });
    annotated
}

fn is_privileged(store: &Store) -> bool {
    store.at(&format!("{CONTAINER}/securityContext/privileged")) == true
}

#[test]
fn update_owns_changed_fields_and_apply_owns_its_manifest() {
    let mut map = Store::new(Kind::ConfigMap);
    map.update("ann", &json!({ "data": { "a": "1", "b": "2" } }));
    assert_eq!(
        map.fields("ann"),
        json!({ "f:data": { ".": {}, "f:a": {}, "f:b": {} } })
    );
    map.edit("bob", |json| json["data"]["b"] = "3".into());
    map.apply("cyd", &json!({ "data": { "a": "1" } }));
    assert_eq!(map.managers(), ["cyd", "ann", "bob"]);
    assert_eq!(map.fields("ann"), json!({ "f:data": { ".": {}, "f:a": {} } }));
    assert_eq!(map.fields("bob"), json!({ "f:data": { "f:b": {} } }));
    assert_eq!(map.fields("cyd"), json!({ "f:data": { "f:a": {} } }));
}

#[test]
fn changing_a_shared_field_conflicts_with_every_owner_unless_forced() {
    let mut map = Store::new(Kind::ConfigMap);
    map.update("ann", &json!({ "data": { "a": "1" } }));
    map.apply("bob", &json!({ "data": { "a": "1" } }));
    let changed = json!({ "data": { "a": "2" } });
    assert_eq!(
        map.try_apply("cyd", &changed, OnConflict::Fail),
        [r#""ann" using v1: .data.a"#, r#""bob": .data.a"#]
    );
    map.try_apply("cyd", &changed, OnConflict::Force);
    assert_eq!(
        (map.at("/data/a"), map.managers()),
        (json!("2"), vec!["cyd", "ann"])
    );
}

#[test]
fn omitted_field_is_removed_with_its_last_owner() {
    let mut map = Store::new(Kind::ConfigMap);
    map.apply("ann", &json!({ "data": { "a": "1", "b": "2" } }));
    map.apply("bob", &json!({ "data": { "b": "2", "c": "3" } }));
    map.apply("ann", &json!({}));
    assert_eq!(map.at("/data"), json!({ "b": "2", "c": "3" }));
    map.apply("bob", &json!({ "data": { "c": "3" } }));
    assert_eq!(map.at("/data"), json!({ "c": "3" }));
}

#[test]
fn list_items_merge_by_key_with_its_default() {
    let mut web = Store::new(Kind::Deployment);
    web.apply(
        "ann",
        &deployment(json!({ "ports": [{ "containerPort": 53, "name": "dns" }] })),
    );
    let udp = json!({ "containerPort": 53, "protocol": "UDP" });
    web.apply("bob", &deployment(json!({ "ports": [udp] })));
    assert_eq!(web.at(&format!("{CONTAINER}/ports/1")), udp);
    let renamed = deployment(json!({ "ports": [{ "containerPort": 53, "protocol": "TCP", "name": "x" }] }));
    assert_eq!(
        web.try_apply("bob", &renamed, OnConflict::Fail),
        [r#""ann": .spec.template.spec.containers[name="main"].ports[containerPort=53,protocol="TCP"].name"#]
    );
}

#[test]
fn manifest_orders_its_items_and_others_keep_their_place() {
    let finalizers = |names: &str| json!({ "metadata": { "finalizers": Vec::from_iter(names.chars().map(|c| format!("x/{c}"))) } });
    let mut map = Store::new(Kind::ConfigMap);
    map.apply("ann", &finalizers("abc"));
    map.apply("bob", &finalizers("bz"));
    assert_eq!(
        map.at("/metadata/finalizers"),
        json!(["x/a", "x/b", "x/c", "x/z"])
    );
    map.apply("ann", &finalizers("ca"));
    assert_eq!(
        map.at("/metadata/finalizers"),
        json!(["x/b", "x/c", "x/z", "x/a"])
    );
}

#[test]
fn atomic_list_conflicts_as_a_whole() {
    let mut web = Store::new(Kind::Deployment);
    web.apply("ann", &deployment(json!({ "args": ["a"] })));
    let conflicts = web.try_apply(
        "bob",
        &deployment(json!({ "args": ["a", "b"] })),
        OnConflict::Fail,
    );
    assert_eq!(
        conflicts,
        [r#""ann": .spec.template.spec.containers[name="main"].args"#]
    );
}

#[test]
fn omitted_struct_is_removed_together_with_its_defaults() {
    let mut web = Store::new(Kind::Deployment);
    web.apply(
        "ann",
        &deployment(json!({ "livenessProbe": { "tcpSocket": { "port": 80 } } })),
    );
    assert_eq!(web.at(&format!("{CONTAINER}/livenessProbe/periodSeconds")), 10);
    web.apply("ann", &deployment(json!({})));
    assert_eq!(web.at(&format!("{CONTAINER}/livenessProbe")), Value::Null);
}

#[test]
fn scaling_takes_the_replicas_from_the_applier() {
    let mut manifest = deployment(json!({}));
    manifest["spec"]["replicas"] = 1.into();
    let mut web = Store::new(Kind::Deployment);
    web.apply("ann", &manifest);
    let live = web.live.as_mut().unwrap();
    *object::workload_mut(live).unwrap().replicas.unwrap() = Some(3);
    managed_fields::record_scale(object::meta_mut(live), Kind::Deployment, "kubectl");
    assert_eq!(
        web.try_apply("ann", &manifest, OnConflict::Fail),
        [r#""kubectl" with subresource "scale" using apps/v1: .spec.replicas"#]
    );
    web.apply("ann", &deployment(json!({})));
    assert_eq!(web.at("/spec/replicas"), 3);
}

#[test]
fn oldest_updates_are_combined_beyond_ten_managers() {
    let mut map = Store::new(Kind::ConfigMap);
    map.update("m0", &json!({ "data": { "k0": "" } }));
    for index in 1..12 {
        map.edit(&format!("m{index}"), |json| {
            json["data"][format!("k{index}")] = "v".into()
        });
    }
    assert_eq!((map.managers().len(), map.managers()[0]), (10, "ancient-changes"));
    assert_eq!(
        map.fields("ancient-changes"),
        json!({ "f:data": { ".": {}, "f:k0": {}, "f:k1": {}, "f:k2": {} } })
    );
}

#[test]
fn client_can_replace_and_reset_the_entries() {
    let mut map = Store::new(Kind::ConfigMap);
    map.update("ann", &json!({ "data": { "a": "1" } }));
    map.edit("x", |json| {
        json["metadata"]["managedFields"][0]["manager"] = "bob".into()
    });
    map.edit("x", |json| {
        json["metadata"]["managedFields"][0]["operation"] = "Malformed".into()
    });
    assert_eq!(map.managers(), ["bob"]);
    map.edit("x", |json| json["metadata"]["managedFields"] = json!([{}]));
    map.edit("x", |json| json["data"]["b"] = "2".into());
    assert_eq!(map.entries(), []);
    let conflicts = map.try_apply("cyd", &json!({ "data": { "b": "3" } }), OnConflict::Fail);
    assert_eq!(conflicts, [r#""before-first-apply" using v1: .data.b"#]);
}

#[test]
fn apply_is_refused_when_the_entries_exceed_their_limit() {
    let keys = (0..2200).map(|index| (format!("{index:0240}"), json!("")));
    let manifest = json!({ "data": serde_json::Map::from_iter(keys) });
    let mut map = Store::new(Kind::ConfigMap);
    map.apply("ann", &manifest);
    let applied = map
        .write("bob")
        .apply(map.parse(&manifest), Manifest::Json(&manifest), OnConflict::Fail);
    assert!(
        matches!(applied, Err(ApplyError::Invalid(errors)) if errors[0].path == "metadata.managedFields")
    );
}

#[test]
fn server_side_kubectl_takes_over_the_fields_in_its_annotation() {
    let mut web = Store::new(Kind::Deployment);
    web.update(
        "kubectl-client-side-apply",
        &with_annotation(&web, &deployment(json!({}))),
    );
    let newer = deployment(json!({ "image": "web:2" }));
    assert_eq!(web.try_apply("other", &newer, OnConflict::Fail).len(), 1);
    web.apply("kubectl", &newer);
    assert!(web.at("/metadata/annotations").to_string().contains("web:2"));
}

#[test]
fn switching_to_or_from_ctl_removes_privileged() {
    type Tool = fn(&mut Store, &Value);
    let others: [(&str, Tool); 3] = [
        ("kubectl", |web, manifest| web.apply("kubectl", manifest)),
        ("helm 4", |web, manifest| web.apply("helm", manifest)),
        // Without an earlier annotation, kubectl's patch removes nothing.
        ("client-side", |web, manifest| {
            let base = web.live.as_ref().map_or(manifest.clone(), |_| web.json());
            let mut json = base;
            json["metadata"]["annotations"] =
                with_annotation(web, manifest)["metadata"]["annotations"].take();
            web.update("kubectl-client-side-apply", &json);
        }),
    ];
    for (name, other) in others {
        for (first, second) in [(other, Store::ctl_apply as Tool), (Store::ctl_apply, other)] {
            let mut web = Store::new(Kind::Deployment);
            first(&mut web, &privileged());
            assert!(is_privileged(&web));
            second(&mut web, &deployment(json!({})));
            assert!(!is_privileged(&web), "{name}: {:#}", web.json());
        }
    }
}

#[test]
fn partial_manifest_takes_nothing_over_from_ctl() {
    let mut web = Store::new(Kind::Deployment);
    web.ctl_apply(&privileged());
    let container = json!({ "name": "main", "workingDir": "/a" });
    web.apply(
        "kubectl",
        &json!({ "spec": { "template": { "spec": { "containers": [container] } } } }),
    );
    assert!(is_privileged(&web));
}

#[test]
fn ctl_removes_a_field_that_it_once_shared_with_the_creator() {
    let manifest = deployment(
        json!({ "securityContext": { "privileged": true }, "livenessProbe": { "exec": { "command": ["x"] } } }),
    );
    let mut web = Store::new(Kind::Deployment);
    web.update("kubectl-create", &manifest);
    web.ctl_apply(&manifest);
    web.ctl_apply(&deployment(json!({})));
    assert!(!is_privileged(&web));
    assert_eq!(web.at(&format!("{CONTAINER}/livenessProbe")), Value::Null);
}

#[test]
fn ctl_recomputes_derived_defaults_and_replaces_unions() {
    let mut web = Store::new(Kind::Deployment);
    web.ctl_apply(&deployment(json!({})));
    let mut manifest = deployment(json!({ "image": "web:latest" }));
    manifest["spec"]["strategy"] = json!({ "type": "Recreate" });
    web.ctl_apply(&manifest);
    assert_eq!(web.at(&format!("{CONTAINER}/imagePullPolicy")), "Always");
    assert_eq!(web.at("/spec/strategy"), json!({ "type": "Recreate" }));
}

#[test]
fn ctl_applies_explicit_zero_values() {
    let mut web = Store::new(Kind::Deployment);
    web.ctl_apply(&deployment(json!({})));
    web.edit("x", |json| {
        json["spec"]["paused"] = true.into();
        json.pointer_mut(CONTAINER).unwrap()["env"] = json!([{ "name": "A" }]);
    });
    let mut manifest = deployment(json!({ "env": [] }));
    manifest["spec"]["paused"] = false.into();
    web.ctl_apply(&manifest);
    assert_eq!(
        [web.at("/spec/paused"), web.at(&format!("{CONTAINER}/env"))],
        [Value::Null, Value::Null]
    );
}

#[test]
fn last_applied_configuration_becomes_an_entry_without_fields_changed_since() {
    let mut manifest = privileged();
    manifest["spec"]["replicas"] = 2.into();
    let mut web = Store::new(Kind::Deployment);
    let config = model::apply::merge::to_last_applied(&web.parse(&manifest));
    web.last_applied.push(("ci".to_owned(), config));
    manifest["spec"]["replicas"] = 5.into();
    web.store(web.parse(&manifest));
    web.apply("ci", &deployment(json!({})));
    assert_eq!((is_privileged(&web), web.at("/spec/replicas")), (false, json!(5)));
    assert_eq!(web.managers(), ["ci"]);
}

#[test]
fn helm_4_removes_privileged_from_an_object_without_entries() {
    let mut old = privileged();
    old["metadata"]["annotations"] = json!({ "meta.helm.sh/release-name": "web" });
    old["spec"]["replicas"] = 5.into();
    let mut web = Store::new(Kind::Deployment);
    web.store(web.parse(&old));
    web.apply("helm", &deployment(json!({ "image": "web:2" })));
    assert_eq!((is_privileged(&web), web.at("/spec/replicas")), (false, json!(5)));
}

//! Tests of apply: example tests with one claim each, then property tests with arbitrary manifests and other writers.

use std::collections::BTreeSet;

use model::apply::merge::{self, LastApplied};
use model::apply::{equality, inference};
use model::{default, read};
use proptest::prelude::*;
use proto::v1::Object;

fn object(yaml: &str) -> Object {
    let mut read = read::manifests("test.yaml", yaml.as_bytes()).expect("the manifest is valid");
    read.remove(0).object
}

/// A simulated cluster with one object.
#[derive(Default)]
struct Cluster {
    live: Option<Object>,
    last_applied: Vec<(&'static str, Object)>,
}

impl Cluster {
    fn apply(&mut self, manager: &'static str, yaml: &str) -> Object {
        let manifest = read::manifests("test.yaml", yaml.as_bytes())
            .expect("the manifest is valid")
            .remove(0);
        self.apply_object(manager, manifest.object, manifest.empty.into_iter().collect())
    }

    fn apply_object(&mut self, manager: &'static str, new: Object, empty: BTreeSet<String>) -> Object {
        let record = merge::to_last_applied(&new);
        let mut merged = match &self.live {
            None => new,
            Some(live) => {
                let mine = self.last_applied.iter().find(|(name, _)| *name == manager);
                let others = self.last_applied.iter().filter(|(name, _)| *name != manager);
                let others: Vec<Object> = others.map(|(_, record)| record.clone()).collect();
                let known = LastApplied {
                    own: mine.map(|(_, record)| record),
                    others: &others,
                };
                merge::apply(live, &new, &empty, known)
            }
        };
        default::apply_defaults(&mut merged);
        if let Some(live) = &self.live {
            equality::keep_live_spelling(&mut merged, live);
        }
        self.last_applied.retain(|(name, _)| *name != manager);
        self.last_applied.push((manager, record));
        self.live = Some(merged.clone());
        merged
    }

    /// Replaces the whole object, as a client that does not use apply would.
    fn write(&mut self, yaml: &str) {
        let mut written = object(yaml);
        default::apply_defaults(&mut written);
        self.live = Some(written);
    }
}

/// Builds a Deployment with extra lines in its spec, pod spec and container.
fn deployment(spec: &str, pod: &str, container: &str) -> String {
    format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n{spec}  \
         template:\n    metadata: {{labels: {{app: web}}}}\n    spec:\n{pod}      containers:\n      - name: main\n        image: web:1\n{container}"
    )
}

fn value_at(object: &Object, path: &str) -> serde_json::Value {
    let json = model::write::json(object);
    json.pointer(path).cloned().unwrap_or_default()
}

#[test]
fn apply_removes_its_own_omitted_fields_and_keeps_others() {
    let mut one = Cluster::default();
    one.apply(
        "ctl",
        &deployment("  minReadySeconds: 5\n", "", "        workingDir: /a\n"),
    );
    // Another writer scales the Deployment and adds an environment variable.
    one.write(&deployment(
        "  minReadySeconds: 5\n  replicas: 7\n",
        "",
        "        workingDir: /a\n        env: [{name: A, value: b}]\n",
    ));
    let merged = one.apply("ctl", &deployment("", "", ""));
    assert_eq!(value_at(&merged, "/spec/replicas"), 7);
    assert_eq!(
        value_at(&merged, "/spec/minReadySeconds"),
        serde_json::Value::Null
    );
    assert_eq!(
        value_at(&merged, "/spec/template/spec/containers/0/workingDir"),
        serde_json::Value::Null
    );
    assert_eq!(
        value_at(&merged, "/spec/template/spec/containers/0/env/0/value"),
        "b"
    );
}

#[test]
fn scaled_replicas_are_kept_until_applied_again() {
    let mut one = Cluster::default();
    one.apply("ctl", &deployment("  replicas: 3\n", "", ""));
    one.write(&deployment("  replicas: 5\n", "", ""));
    assert_eq!(
        value_at(&one.apply("ctl", &deployment("", "", "")), "/spec/replicas"),
        5
    );
    assert_eq!(
        value_at(
            &one.apply("ctl", &deployment("  replicas: 2\n", "", "")),
            "/spec/replicas"
        ),
        2
    );
    // No other writer has set it since, so omitting it restores Kubernetes' default.
    assert_eq!(
        value_at(&one.apply("ctl", &deployment("", "", "")), "/spec/replicas"),
        1
    );
}

#[test]
fn explicit_zero_values_are_applied() {
    let mut one = Cluster::default();
    one.apply("ctl", &deployment("", "", ""));
    one.write(&deployment("  paused: true\n", "", ""));
    assert_eq!(
        value_at(&one.apply("ctl", &deployment("", "", "")), "/spec/paused"),
        true
    );
    assert_eq!(
        value_at(
            &one.apply("ctl", &deployment("  paused: false\n", "", "")),
            "/spec/paused"
        ),
        serde_json::Value::Null
    );
    one.write(&deployment("", "", "        args: [a]\n"));
    let merged = one.apply("ctl", &deployment("", "", "        args: []\n"));
    assert_eq!(
        value_at(&merged, "/spec/template/spec/containers/0/args"),
        serde_json::Value::Null
    );
    one.write(&deployment("", "      nodeSelector: {disk: fast}\n", ""));
    let merged = one.apply("ctl", &deployment("", "      nodeSelector: null\n", ""));
    assert_eq!(
        value_at(&merged, "/spec/template/spec/nodeSelector"),
        serde_json::Value::Null
    );
}

#[test]
fn only_unset_fields_can_be_declared_empty() {
    let web = object(&deployment("", "", ""));
    let paths = [
        "spec.paused",
        "spec.template.spec.containers[0].args",
        "spec.nothing",
        "spec.selector",
        "spec.template.spec.containers[1].args",
        "",
        "x[",
        "spec.template.spec.containers[0]",
    ];
    let paths = paths.map(str::to_owned);
    assert_eq!(
        merge::invalid_empty_paths(&web, &paths),
        paths.iter().skip(2).collect::<Vec<_>>()
    );
}

#[test]
fn derived_default_follows_its_source_field() {
    let limit = |cpu: &str| format!("        resources: {{limits: {{cpu: {cpu}}}}}\n");
    let mut one = Cluster::default();
    let first = one.apply("ctl", &deployment("", "", &limit("1")));
    assert_eq!(
        value_at(&first, "/spec/template/spec/containers/0/resources/requests/cpu"),
        "1"
    );
    let second = one.apply("ctl", &deployment("", "      hostNetwork: true\n", &limit("2")));
    assert_eq!(
        value_at(&second, "/spec/template/spec/containers/0/resources/requests/cpu"),
        "2"
    );
    assert_eq!(value_at(&second, "/spec/template/spec/hostUsers"), true);
}

#[test]
fn changing_strategy_type_drops_the_old_settings() {
    let mut one = Cluster::default();
    one.apply("ctl", &deployment("", "", ""));
    one.write(&deployment(
        "  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 5}}\n",
        "",
        "",
    ));
    let same = one.apply("ctl", &deployment("  strategy: {type: RollingUpdate}\n", "", ""));
    assert_eq!(value_at(&same, "/spec/strategy/rollingUpdate/maxSurge"), 5);
    let other = one.apply("ctl", &deployment("  strategy: {type: Recreate}\n", "", ""));
    assert_eq!(
        value_at(&other, "/spec/strategy"),
        serde_json::json!({"type": "Recreate"})
    );
}

#[test]
fn apply_can_switch_the_source_of_an_env_var_or_volume() {
    let with = |variable: &str, volume: &str| {
        deployment(
            "",
            &format!("      volumes:\n      - {{name: v, {volume}}}\n"),
            &format!("        env:\n        - {{name: A, {variable}}}\n"),
        )
    };
    let mut one = Cluster::default();
    // The object is written without apply, so it has no applied configuration.
    one.write(&with("value: b", "emptyDir: {}"));
    let merged = one.apply(
        "ctl",
        &with(
            "valueFrom: {fieldRef: {fieldPath: metadata.name}}",
            "configMap: {name: c}",
        ),
    );
    let pod = value_at(&merged, "/spec/template/spec");
    assert_eq!(pod.pointer("/containers/0/env/0/value"), None);
    assert_eq!(pod.pointer("/volumes/0/emptyDir"), None);
    assert_eq!(pod.pointer("/volumes/0/configMap/name"), Some(&"c".into()));
}

#[test]
fn ports_merge_by_number_and_protocol() {
    let mut one = Cluster::default();
    one.apply(
        "ctl",
        &deployment(
            "",
            "",
            "        ports: [{containerPort: 53}, {containerPort: 53, protocol: UDP}]\n",
        ),
    );
    one.write(&deployment("", "", "        ports: [{containerPort: 53, name: dns}, {containerPort: 53, protocol: UDP}, {containerPort: 80}]\n"));
    let merged = one.apply(
        "ctl",
        &deployment("", "", "        ports: [{containerPort: 53}]\n"),
    );
    let ports = serde_json::json!([
        {"name": "dns", "containerPort": 53, "protocol": "TCP"},
        {"containerPort": 80, "protocol": "TCP"}
    ]);
    assert_eq!(value_at(&merged, "/spec/template/spec/containers/0/ports"), ports);
}

#[test]
fn injected_container_keeps_its_position() {
    let mut one = Cluster::default();
    one.apply("ctl", &deployment("", "", "      - {name: log, image: log:1}\n"));
    let front = deployment("", "", "      - {name: log, image: log:1}\n").replace(
        "      - name: main",
        "      - {name: mesh, image: mesh:1}\n      - name: main",
    );
    one.write(&front);
    let merged = one.apply("ctl", &deployment("", "", "      - {name: new, image: new:1}\n"));
    let containers = value_at(&merged, "/spec/template/spec/containers");
    let names: Vec<&str> = containers
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["name"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["mesh", "main", "new"], "log was ours and is left out");
}

#[test]
fn managers_do_not_remove_each_others_fields() {
    let with = |labels: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a, labels: {{{labels}}}}}\ndata: {{k: v}}\n"
        )
    };
    let mut one = Cluster::default();
    one.apply("ctl", &with("both: x, a: x"));
    one.apply("ci", &with("both: x, b: x"));
    let merged = one.apply("ctl", &with(""));
    assert_eq!(
        value_at(&merged, "/metadata/labels"),
        serde_json::json!({"both": "x", "b": "x"})
    );
    assert_eq!(value_at(&merged, "/data/k"), "v");
    assert_eq!(
        value_at(&one.apply("ci", &with("")), "/metadata/labels"),
        serde_json::Value::Null
    );
}

#[test]
fn secret_data_is_recorded_and_merged_by_digest() {
    let secret =
        |data: &str| format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: s}}\ndata: {{{data}}}\n");
    let record = merge::to_last_applied(&object(&secret("a: aHVudGVyMg==")));
    let encoded = format!("{:?}", model::write::json(&record));
    assert!(!encoded.contains("aHVudGVyMg"), "{encoded}");
    let mut one = Cluster::default();
    one.apply("ctl", &secret("a: aHVudGVyMg==, b: Yg=="));
    one.write(&secret("a: aHVudGVyMg==, b: b3RoZXI=, c: Yw=="));
    let merged = one.apply("ctl", &secret(""));
    assert_eq!(
        value_at(&merged, "/data"),
        serde_json::json!({"b": "b3RoZXI=", "c": "Yw=="})
    );
}

/// Pairs of equivalent spellings of container fields and pod fields.
const EQUIVALENT: [(&str, &str, &str, &str); 9] = [
    (
        "",
        "resources: {limits: {cpu: 1, memory: 1Gi}}",
        "",
        "resources: {limits: {cpu: 1000m, memory: 1024Mi}}",
    ),
    (
        "",
        "resources: {limits: {cpu: 0.5}}",
        "",
        "resources: {limits: {cpu: 500m}, requests: {cpu: 5e-1}}",
    ),
    ("", "resources: {}", "", ""),
    ("", "securityContext: {privileged: false}", "", ""),
    (
        "",
        "securityContext: {capabilities: {drop: [ALL], add: [CHOWN, KILL]}}",
        "",
        "securityContext: {capabilities: {add: [kill, CAP_CHOWN], drop: [all]}}",
    ),
    (
        "",
        "env: [{name: A, valueFrom: {configMapKeyRef: {name: a, key: b, optional: false}}}]",
        "",
        "env: [{name: A, valueFrom: {configMapKeyRef: {name: a, key: b}}}]",
    ),
    ("serviceAccountName: default", "", "", ""),
    ("shareProcessNamespace: false", "", "", ""),
    (
        "volumes: [{name: v, emptyDir: {sizeLimit: 1Gi}}]",
        "",
        "volumes: [{name: v, emptyDir: {sizeLimit: 1048576Ki}}]",
        "",
    ),
];

fn deployment_with(pod: &str, container: &str) -> String {
    let line = |indent: &str, text: &str| match text {
        "" => String::new(),
        text => format!("{indent}{text}\n"),
    };
    deployment("", &line("      ", pod), &line("        ", container))
}

#[test]
fn equivalent_spelling_is_not_a_change() {
    for (pod, container, other_pod, other_container) in EQUIVALENT {
        let (one, other) = (
            deployment_with(pod, container),
            deployment_with(other_pod, other_container),
        );
        for (first, second) in [(&one, &other), (&other, &one)] {
            let mut cluster = Cluster::default();
            let there = cluster.apply("ctl", first);
            assert_eq!(cluster.apply("ctl", second), there, "{first}{second}");
            // The same applies alongside a real change, when the whole object is replaced.
            let mut changed = object(&second.replace("web:1", "web:2"));
            default::apply_defaults(&mut changed);
            equality::keep_live_spelling(&mut changed, &there);
            let there = model::write::yaml(&there).replace("web:1", "web:2");
            assert_eq!(model::write::yaml(&changed), there, "{first}{second}");
        }
    }
}

#[test]
fn different_value_is_a_change() {
    for (container, other) in [
        (
            "resources: {limits: {cpu: 1}}",
            "resources: {limits: {cpu: 1001m}}",
        ),
        (
            "resources: {limits: {cpu: 1}}",
            "resources: {limits: {memory: 1Gi}}",
        ),
        ("securityContext: {runAsNonRoot: false}", ""),
        ("securityContext: {privileged: true}", ""),
        ("args: [a, b]", "args: [b, a]"),
    ] {
        let mut cluster = Cluster::default();
        let there = cluster.apply("ctl", &deployment_with("", container));
        assert_ne!(
            cluster.apply("ctl", &deployment_with("", other)),
            there,
            "{container} {other}"
        );
    }
}

#[test]
fn respelled_quantity_keeps_its_manager() {
    let limit = |cpu: &str| deployment_with("", &format!("resources: {{limits: {{cpu: {cpu}}}}}"));
    let mut one = Cluster::default();
    one.apply("ctl", &limit("1"));
    one.apply("ctl", &limit("1000m"));
    let merged = one.apply("ctl", &deployment("", "", ""));
    assert_eq!(
        value_at(&merged, "/spec/template/spec/containers/0/resources/limits"),
        serde_json::Value::Null
    );
}

fn fields(choices: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop::sample::subsequence(choices, 0..=choices.len()).prop_map(|lines| lines.concat())
}

fn manifest() -> impl Strategy<Value = String> {
    let spec = fields(&[
        "  replicas: 3\n",
        "  minReadySeconds: 4\n",
        "  paused: false\n",
        "  revisionHistoryLimit: 0\n",
        "  strategy: {type: Recreate}\n",
    ]);
    let pod = fields(&[
        "      hostNetwork: true\n",
        "      nodeSelector: {a: b}\n",
        "      volumes: [{name: v}, {name: w, emptyDir: {medium: Memory}}]\n",
        "      restartPolicy: Always\n",
    ]);
    let container = fields(&[
        "        args: [a, b]\n",
        "        env: [{name: A, value: a}, {name: B, value: b}]\n",
        "        ports: [{containerPort: 80, name: http}]\n",
        "        resources: {limits: {cpu: 1}}\n",
        "        livenessProbe: {exec: {command: [x]}, periodSeconds: 3}\n",
        "        securityContext: {runAsUser: 5}\n",
        "      - {name: side, image: side:1}\n",
    ]);
    (spec, pod, container).prop_map(|(spec, pod, container)| deployment(&spec, &pod, &container))
}

/// Simulates another writer, which sets metadata and replicas to values that none of the manifests above use.
fn write_as_another_client(one: &mut Cluster) {
    let live = one.live.as_mut().expect("it was applied");
    model::object::meta_mut(live)
        .labels
        .insert("team".to_owned(), "red".to_owned());
    if let Some(proto::v1::object::Object::Deployment(deployment)) = &mut live.object {
        let spec = deployment.spec.as_mut().expect("it has a spec");
        spec.replicas = Some(9);
        let pod = spec
            .template
            .as_mut()
            .and_then(|it| it.spec.as_mut())
            .expect("it has a pod");
        pod.containers[0].env.push(proto::v1::EnvVar {
            name: "MESH".to_owned(),
            value: "on".to_owned(),
            ..Default::default()
        });
    }
}

#[test]
fn namespace_default_is_removed_with_its_subject() {
    let binding = |subjects: &str| {
        format!(
            "{{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {{name: b, namespace: shop}}, \
             roleRef: {{kind: Role, name: r}}{subjects}}}\n"
        )
    };
    let mut one = Cluster::default();
    let subjects = ", subjects: [{kind: ServiceAccount, name: s}]";
    let first = one.apply("ctl", &binding(subjects));
    assert_eq!(model::write::json(&first)["subjects"][0]["namespace"], "shop");
    assert_eq!(one.apply("ctl", &binding(subjects)), first);
    assert!(model::write::json(&one.apply("ctl", &binding("")))["subjects"].is_null());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Without other writers, the result equals a first apply of the last manifest.
    #[test]
    fn single_manager_converges_to_its_last_manifest(manifests in prop::collection::vec(manifest(), 1..5)) {
        let mut one = Cluster::default();
        let mut last = Object::default();
        for manifest in &manifests {
            last = one.apply("ctl", manifest);
        }
        let fresh = Cluster::default().apply("ctl", &manifests[manifests.len() - 1]);
        prop_assert_eq!(model::write::yaml(&last), model::write::yaml(&fresh));
    }

    #[test]
    fn apply_is_idempotent(first in manifest(), second in manifest(), others in any::<bool>()) {
        let mut one = Cluster::default();
        one.apply("ctl", &first);
        if others {
            write_as_another_client(&mut one);
        }
        let once = one.apply("ctl", &second);
        let twice = one.apply("ctl", &second);
        prop_assert_eq!(model::write::yaml(&once), model::write::yaml(&twice));
    }

    #[test]
    fn unmentioned_fields_of_other_writers_are_kept(first in manifest(), then in prop::collection::vec(manifest(), 1..4)) {
        let mut one = Cluster::default();
        one.apply("ctl", &first);
        write_as_another_client(&mut one);
        for manifest in &then {
            let merged = one.apply("ctl", manifest);
            prop_assert_eq!(value_at(&merged, "/metadata/labels/team"), "red");
            let env = value_at(&merged, "/spec/template/spec/containers/0/env");
            prop_assert!(env.as_array().is_some_and(|env| env.iter().any(|it| it["name"] == "MESH")), "{}", env);
        }
        if then.iter().all(|manifest| !manifest.contains("replicas")) {
            prop_assert_eq!(value_at(one.live.as_ref().unwrap(), "/spec/replicas"), 9);
        }
    }

    /// Every field in a manifest is set in the object, regardless of earlier writers.
    #[test]
    fn every_manifest_field_is_set(first in manifest(), second in manifest()) {
        let mut one = Cluster::default();
        one.apply("ci", &first);
        write_as_another_client(&mut one);
        one.apply("ctl", &second);
        let mut merged = one.live.clone().unwrap();
        // Applying the manifest again, without any recorded configuration, must change nothing.
        let manifest = read::manifests("m.yaml", second.as_bytes()).unwrap().remove(0);
        let empty = manifest.empty.into_iter().collect();
        let mut again = merge::apply(&merged, &manifest.object, &empty, LastApplied::default());
        default::apply_defaults(&mut again);
        default::apply_defaults(&mut merged);
        prop_assert_eq!(model::write::yaml(&again), model::write::yaml(&merged));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 50, failure_persistence: None, ..ProptestConfig::default() })]

    /// A manager's earlier configuration can be inferred from the fields that its next apply removed. The inferred configuration
    /// behaves like a recorded one.
    #[test]
    fn inferred_last_applied_behaves_like_the_recorded_one(
        first in manifest(),
        second in manifest(),
        third in manifest(),
        others in any::<bool>(),
    ) {
        let mut one = Cluster::default();
        one.apply("ctl", &deployment("", "", ""));
        if others {
            write_as_another_client(&mut one);
        }
        let before = one.apply("ctl", &first);
        let after = one.apply("ctl", &second);
        let (_, record) = &mut one.last_applied[0];
        *record = inference::infer_last_applied(record, &before, &after);
        one.live = Some(before);
        let again = one.apply("ctl", &second);
        prop_assert_eq!(model::write::yaml(&again), model::write::yaml(&after));
        if !others {
            let last = one.apply("ctl", &third);
            let fresh = Cluster::default().apply("ctl", &third);
            prop_assert_eq!(model::write::yaml(&last), model::write::yaml(&fresh));
        }
    }
}

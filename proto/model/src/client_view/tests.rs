use proto::v1::{PodSpec, PodTemplateSpec, Spelling};
use serde_json::json;

use super::*;
use crate::apply::equality::templates_equal;
use crate::patch::{PatchType, apply_to_json, apply_to_object};
use crate::pod_spec::template_hash;
use crate::{default, validate, write};

const SPEC: &str = "/spec/template/spec";

/// A Deployment whose pod spec and only container have these fields.
fn deployment(pod: Value, container: Value) -> Value {
    let mut spec = json!({ "containers": [{ "name": "main", "image": "web:1" }] });
    json_patch::merge(&mut spec["containers"][0], &container);
    json_patch::merge(&mut spec, &pod);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web", "uid": "u1" },
        "spec": {
            "selector": { "matchLabels": { "app": "web" } },
            "template": { "metadata": { "labels": { "app": "web" } }, "spec": spec },
        },
    })
}

fn with_container(container: Value) -> Value {
    deployment(json!({}), container)
}

fn workload(kind: &str, spec: Value) -> Value {
    let mut manifest = with_container(json!({}));
    manifest["kind"] = kind.into();
    json_patch::merge(&mut manifest["spec"], &spec);
    manifest
}

fn job() -> Value {
    let spec =
        json!({ "selector": null, "template": { "metadata": null, "spec": { "restartPolicy": "Never" } } });
    workload("Job", spec)
}

fn written(manifest: &Value) -> Object {
    let kind = Kind::parse(manifest["kind"].as_str().unwrap()).unwrap();
    from_json(kind, manifest).unwrap()
}

/// Runs the steps of admission.
#[track_caller]
fn admit(mut object: Object, live: Option<&Object>) -> Object {
    accept(&mut object, live);
    apply_defaults(&mut object);
    let spellings = Spellings::take(&mut object, live);
    assert_eq!(validate::object(&object), []);
    if let Some(live) = live {
        assert_eq!(validate::update(live, &object), []);
    }
    spellings.restore(&mut object);
    object::clear_status(&mut object);
    object
}

#[track_caller]
fn create(manifest: &Value) -> Object {
    admit(written(manifest), None)
}

/// Returns an object as an earlier release stored it.
fn legacy(manifest: &Value) -> Object {
    let mut object = written(manifest);
    clear(&mut object);
    default::apply_defaults(&mut object);
    object
}

fn container_patch(mut container: Value) -> Value {
    container["name"] = "main".into();
    json!({ "spec": { "template": { "spec": { "containers": [container] } } } })
}

#[track_caller]
fn kubectl_patch(live: &Object, patch: &Value) -> Object {
    let kind = object::try_kind(live);
    let patched = apply_to_json(to_json(live), kind, patch, PatchType::Strategic);
    admit(written(&patched.unwrap()), Some(live))
}

#[track_caller]
fn ctl_patch(live: &Object, patch: &Value) -> Object {
    let text = apply_to_object(live, patch, PatchType::Strategic).unwrap();
    let edited = read::edited_manifests("patched", text.to_string().as_bytes(), live);
    let mut edited = edited.unwrap().remove(0).object;
    default::apply_defaults(&mut edited);
    admit(edited, Some(live))
}

fn effective(object: &Object) -> &PodSpec {
    pod_spec(object).unwrap()
}

fn template(object: &Object) -> PodTemplateSpec {
    let mut object = object.clone();
    object::workload_mut(&mut object)
        .unwrap()
        .template
        .clone()
        .unwrap()
}

fn shown(object: &Object, pointer: &str) -> Value {
    to_json(object).pointer(pointer).cloned().unwrap_or_default()
}

/// Asserts that `actual` has every value of `expected`.
#[track_caller]
fn assert_contains(actual: &Value, expected: &Value, path: &str) {
    match expected {
        Value::Object(fields) if actual.is_object() => {
            for (name, value) in fields {
                assert_contains(&actual[name], value, &format!("{path}.{name}"));
            }
        }
        Value::Array(items) if actual.as_array().is_some_and(|own| own.len() == items.len()) => {
            for (index, item) in items.iter().enumerate() {
                assert_contains(&actual[index], item, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

fn privileged(is: Value) -> Value {
    json!({ "securityContext": { "privileged": is } })
}

fn limit(amount: &str) -> Value {
    json!({ "resources": { "limits": { "memory": amount } } })
}

/// A Deployment that spells out values that are implied or have no effect.
fn explicit() -> Value {
    let pod = json!({
        "hostUsers": false, "enableServiceLinks": true, "setHostnameAsFQDN": false, "os": { "name": "linux" },
        "affinity": { "nodeAffinity": {} }, "dnsConfig": { "options": [{ "name": "edns0", "value": "" }] },
        "securityContext": { "seccompProfile": { "type": "RuntimeDefault" }, "windowsOptions": { "hostProcess": false } },
        "volumes": [{ "name": "data", "emptyDir": {} }],
    });
    let container = json!({
        "securityContext": { "allowPrivilegeEscalation": false, "procMount": "Default", "capabilities": { "drop": ["all"] } },
        "resources": { "limits": { "cpu": "1", "memory": "1Gi" }, "requests": { "cpu": "100m", "memory": "1Gi" } },
        "volumeMounts": [{ "name": "data", "mountPath": "/data", "mountPropagation": "None" }],
        "resizePolicy": [{ "resourceName": "cpu", "restartPolicy": "NotRequired" }], "lifecycle": {},
    });
    deployment(pod, container)
}

#[test]
fn template_has_only_the_defaults_of_kubernetes() {
    let stored = create(&with_container(limit("1024Mi")));
    let expected = json!({
        "containers": [{
            "name": "main", "image": "web:1", "imagePullPolicy": "IfNotPresent", "resources": { "limits": { "memory": "1Gi" } },
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
        }],
        "dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler",
        "securityContext": {}, "terminationGracePeriodSeconds": 30,
    });
    assert_eq!(shown(&stored, SPEC), expected);
    assert_eq!(effective(&stored).host_users, Some(false));
    assert_eq!(
        stored,
        legacy(&with_container(limit("1024Mi"))),
        "it needs no spelling"
    );
}

#[test]
fn pod_has_the_defaults_that_a_template_lacks() {
    let spec = with_container(limit("1Gi")).pointer(SPEC).cloned();
    let pod = create(&json!({ "kind": "Pod", "metadata": { "name": "web" }, "spec": spec }));
    let expected = json!({
        "enableServiceLinks": true, "priority": 0, "preemptionPolicy": "PreemptLowerPriority",
        "serviceAccount": "default", "serviceAccountName": "default", "hostUsers": null,
        "containers": [{ "resources": { "requests": { "memory": "1Gi" } }, "securityContext": null }],
    });
    assert_contains(&shown(&pod, "/spec"), &expected, "spec");
    assert_eq!(kubectl_patch(&pod, &json!({})), pod);
}

#[test]
fn update_cannot_remove_host_users_false_from_a_pod() {
    let spec = json!({ "hostUsers": false, "containers": [{ "name": "main", "image": "web:1" }] });
    let pod = create(&json!({ "kind": "Pod", "metadata": { "name": "web" }, "spec": spec }));
    for write in [kubectl_patch, ctl_patch] {
        let after = write(&pod, &json!({ "spec": { "hostUsers": null } }));
        assert_eq!(shown(&after, "/spec/hostUsers"), false);
    }
}

#[test]
fn implied_and_no_op_values_read_back_if_they_were_written() {
    let stored = create(&explicit());
    assert_contains(&to_json(&stored), &explicit(), "");
    let mut text = Vec::new();
    append_json(stored.clone(), &mut text);
    assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), to_json(&stored));
    assert!(!write::json(&stored).to_string().contains("spellings"));
}

#[test]
fn spellings_are_not_part_of_the_identity_of_a_template() {
    let (old, new) = (legacy(&explicit()), create(&explicit()));
    assert_eq!(
        template_hash::compute(&template(&old)),
        template_hash::compute(&template(&new))
    );
    let applied_again = admit(written(&explicit()), Some(&old));
    assert!(templates_equal(&template(&old), &template(&applied_again)));
    assert_contains(&to_json(&applied_again), &explicit(), "");
}

#[test]
fn revision_inherits_the_spellings_of_an_equal_template_only() {
    let owner = template(&admit(written(&explicit()), Some(&legacy(&explicit()))));
    let mut revision = template(&legacy(&explicit()));
    inherit_spellings(&mut revision, Some(&owner));
    assert_eq!(revision, owner);
    let older = template(&legacy(&with_container(json!({}))));
    let mut revision = older.clone();
    inherit_spellings(&mut revision, Some(&owner));
    assert_eq!(revision, older);
}

#[test]
fn writing_back_the_view_changes_nothing() {
    let claim = json!({ "metadata": { "name": "data" }, "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } } });
    let mut labelled_job = job();
    labelled_job["metadata"]["labels"] = json!({ "app": "web" });
    labelled_job["spec"]["template"]["metadata"] = json!({ "labels": { "job-name": "web" } });
    let variable = json!({ "name": "A", "valueFrom": { "resourceFieldRef": { "resource": "limits.cpu" } } });
    for manifest in [
        explicit(),
        with_container(json!({ "env": [variable], "resources": { "limits": { "cpu": "0.5" } } })),
        job(),
        labelled_job,
        workload("StatefulSet", json!({ "volumeClaimTemplates": [claim] })),
        json!({ "kind": "CronJob", "metadata": { "name": "a" }, "spec": { "schedule": "@daily", "jobTemplate": { "spec": job()["spec"] } } }),
        json!({ "kind": "PodTemplate", "metadata": { "name": "a" }, "template": explicit()["spec"]["template"] }),
        json!({ "kind": "HorizontalPodAutoscaler", "metadata": { "name": "a" }, "spec": {
            "maxReplicas": 2, "behavior": {}, "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "web" },
        } }),
    ] {
        for stored in [create(&manifest), legacy(&manifest)] {
            assert_eq!(kubectl_patch(&stored, &json!({})), stored, "{manifest}");
            assert_eq!(ctl_patch(&stored, &json!({})), stored, "{manifest}");
        }
    }
}

#[test]
fn implied_values_follow_their_cause_on_every_write() {
    let admin = json!({ "securityContext": { "capabilities": { "add": ["sys_admin"] } } });
    for (old, change, new) in [
        (limit("1Gi"), limit("512Mi"), limit("512Mi")),
        (limit("1Gi"), limit("2Gi"), limit("2Gi")),
        (json!({}), privileged(true.into()), privileged(true.into())),
        (
            privileged(true.into()),
            privileged(false.into()),
            privileged(false.into()),
        ),
        (
            admin,
            json!({ "securityContext": { "capabilities": null } }),
            json!({}),
        ),
    ] {
        let fresh = create(&with_container(new));
        for live in [
            create(&with_container(old.clone())),
            legacy(&with_container(old.clone())),
        ] {
            for write in [kubectl_patch, ctl_patch] {
                let after = write(&live, &container_patch(change.clone()));
                assert!(
                    templates_equal(&template(&after), &template(&fresh)),
                    "{old} to {change}"
                );
            }
        }
    }
}

#[test]
fn written_value_outlives_the_cause_that_would_imply_it() {
    let mut container = privileged(true.into());
    container["resources"] = json!({ "limits": { "memory": "1Gi" }, "requests": { "memory": "1Gi" } });
    let live = create(&deployment(json!({ "hostUsers": true }), container));
    let mut change = privileged(false.into());
    json_patch::merge(&mut change, &limit("2Gi"));
    for write in [kubectl_patch, ctl_patch] {
        let after = write(&live, &container_patch(change.clone()));
        let resources = effective(&after).containers[0].resources.as_ref().unwrap();
        assert_eq!(resources.requests["memory"].text, "1Gi");
        assert_eq!(effective(&after).host_users, Some(true));
    }
}

#[test]
fn edit_with_ctl_keeps_the_spellings_and_adds_none() {
    let added = json!({ "name": "first", "image": "side:1", "resources": { "limits": { "cpu": "1" } } });
    let change = json!({ "spec": { "template": { "spec": { "containers": [added] } } } });
    let after = shown(&ctl_patch(&create(&explicit()), &change), SPEC);
    let mut expected = explicit().pointer(SPEC).cloned().unwrap();
    let new = json!({ "name": "first", "securityContext": null, "resources": { "requests": null } });
    expected["containers"].as_array_mut().unwrap().insert(0, new);
    assert_contains(&after, &expected, "spec");
}

#[test]
fn equivalent_value_reads_back_without_a_rollout() {
    let live = create(&with_container(json!({})));
    let change = json!({ "securityContext": { "privileged": false, "allowPrivilegeEscalation": false } });
    let after = kubectl_patch(&live, &container_patch(change.clone()));
    assert_eq!(effective(&after).containers, effective(&live).containers);
    assert_contains(&shown(&after, SPEC)["containers"][0], &change, "container");
    let back = admit(written(&with_container(json!({}))), Some(&after));
    assert_eq!(back, live);
}

#[test]
fn removed_security_context_stays_removed_without_a_rollout() {
    let live = create(&with_container(privileged(false.into())));
    let after = admit(written(&with_container(json!({}))), Some(&live));
    assert_eq!(effective(&after).containers, effective(&live).containers);
    assert!(shown(&after, SPEC)["containers"][0]["securityContext"].is_null());
}

#[test]
fn job_defaults_are_absent_from_a_cron_job() {
    let stored = create(&job());
    let expected = json!({
        "backoffLimit": 6, "completions": 1, "parallelism": 1, "completionMode": "NonIndexed", "suspend": false,
        "manualSelector": false, "podReplacementPolicy": "TerminatingOrFailed",
        "template": { "metadata": { "labels": { "job-name": "web", "controller-uid": "u1" } } },
    });
    assert_contains(&shown(&stored, "/spec"), &expected, "spec");

    let mut spec = job()["spec"].take();
    spec["completions"] = 1.into();
    let cron_job = json!({ "kind": "CronJob", "metadata": { "name": "a" }, "spec": { "schedule": "@daily", "jobTemplate": { "spec": spec } } });
    let template = shown(&create(&cron_job), "/spec/jobTemplate/spec");
    let names = Vec::from_iter(template.as_object().unwrap().keys().map(String::as_str));
    assert_eq!(names, ["completions", "template"]);
}

#[test]
fn stateful_set_has_a_partition_as_in_kubernetes() {
    let zero = json!({ "partition": 0 });
    for (strategy, expected) in [
        (Value::Null, zero.clone()),
        (json!({ "type": "RollingUpdate" }), Value::Null),
        (
            json!({ "type": "RollingUpdate", "rollingUpdate": zero }),
            zero.clone(),
        ),
    ] {
        let stored = create(&workload("StatefulSet", json!({ "updateStrategy": strategy })));
        assert_eq!(shown(&stored, "/spec/updateStrategy/rollingUpdate"), expected);
    }
    let change = json!({ "spec": { "updateStrategy": { "type": "OnDelete" } } });
    for write in [kubectl_patch, ctl_patch] {
        let after = write(&create(&workload("StatefulSet", json!({}))), &change);
        assert_eq!(
            shown(&after, "/spec/updateStrategy"),
            json!({ "type": "OnDelete" })
        );
    }
}

#[test]
fn daemon_set_keeps_a_rolling_update_without_effect() {
    let live = create(&workload("DaemonSet", json!({})));
    let mut expected = shown(&live, "/spec/updateStrategy");
    expected["type"] = "OnDelete".into();
    let after = kubectl_patch(
        &live,
        &json!({ "spec": { "updateStrategy": { "type": "OnDelete" } } }),
    );
    assert_eq!(shown(&after, "/spec/updateStrategy"), expected);
}

#[test]
fn omitted_labels_and_specs_are_defaulted_as_in_kubernetes() {
    let mut manifest = job();
    manifest["spec"]["template"]["metadata"] = json!({ "labels": { "app": "web" } });
    let old = legacy(&manifest);
    assert_eq!(admit(written(&manifest), Some(&old)), old);
    manifest["metadata"]["uid"] = Value::Null;
    assert_eq!(
        shown(&create(&manifest), "/metadata/labels"),
        json!({ "app": "web" })
    );
    let quota = create(&json!({ "kind": "ResourceQuota", "metadata": { "name": "a", "generation": 1 } }));
    assert_eq!(shown(&quota, "/spec"), json!({}));
    assert_eq!(shown(&quota, "/metadata/generation"), Value::Null);
}

#[test]
fn external_name_has_no_internal_traffic_policy() {
    let spec =
        json!({ "type": "ExternalName", "externalName": "example.com", "internalTrafficPolicy": "Cluster" });
    let service = create(&json!({ "kind": "Service", "metadata": { "name": "a" }, "spec": spec }));
    assert_eq!(shown(&service, "/spec/internalTrafficPolicy"), Value::Null);
}

#[test]
fn forged_spellings_cannot_change_the_view() {
    let honest = with_container(privileged(true.into()));
    let mut object = written(&honest);
    let forged = [
        (
            "spec.template.spec.containers[0].securityContext.privileged",
            "",
            true,
        ),
        ("spec.template.spec.hostNetwork", "true", false),
        ("spec.template.spec.os", "7", false),
        ("spec.template.spec.resources", r#"{"limits":{"cpu":"1"}}"#, false),
    ];
    let forged = forged.map(|(path, json, replaces)| Spelling {
        path: path.to_owned(),
        json: json.to_owned(),
        replaces,
    });
    mark_written(&mut object, forged.to_vec());
    let hidden = Spelling {
        path: "containers".to_owned(),
        ..forged[0].clone()
    };
    spellings::set_pod_spellings(&mut object, &[hidden]);
    assert_eq!(admit(object, None), create(&honest));
}

#[test]
fn written_json_has_exactly_the_written_fields() {
    let mut manifest = explicit();
    manifest["spec"]["paused"] = false.into();
    manifest["spec"]["template"]["spec"]["dnsPolicy"] = "ClusterFirst".into();
    let mut object = written(&manifest);
    accept(&mut object, None);
    assert_eq!(written_json(&object), manifest);
}

#[test]
fn only_unknown_fields_are_dropped_on_request() {
    let options = Parse {
        validation: Validation::Full,
        unknown_fields: UnknownFields::Drop,
    };
    let typo = with_container(json!({ "imge": "x" }));
    let parsed = parse(Kind::Deployment, &typo, options).unwrap();
    assert_eq!(parsed.dropped, ["spec.template.spec.containers[0].imge"]);
    assert!(from_json(Kind::Deployment, &typo).is_err());
    let hook = with_container(json!({ "lifecycle": { "preStop": { "tcpSocket": { "port": 1 } } } }));
    let refused = parse(Kind::Deployment, &hook, options).unwrap_err();
    assert!(refused.to_string().contains("not supported"), "{refused}");
}

#[test]
fn container_policy_that_repeats_the_pods_is_shown_but_not_stored() {
    let stored = create(&with_container(json!({ "restartPolicy": "Always" })));
    assert_eq!(
        shown(&stored, &format!("{SPEC}/containers/0/restartPolicy")),
        "Always"
    );
    assert_eq!(
        effective(&stored).containers,
        effective(&legacy(&with_container(json!({})))).containers
    );

    let pods = &with_container(json!({ "restartPolicy": "Always" }))["spec"]["template"];
    let live = create(
        &json!({ "apiVersion": "v1", "kind": "PodTemplate", "metadata": { "name": "t" }, "template": pods }),
    );
    let patched = kubectl_patch(
        &live,
        &json!({ "template": { "spec": { "restartPolicy": "Never" } } }),
    );
    assert_eq!(effective(&patched).containers[0].restart_policy, "Always");
}

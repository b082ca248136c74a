//! Tests of how a patch affects template defaults that derive from the patched fields.

use model::patch::{PatchType, apply_to_json, renew_defaults};
use model::{default, object, read, write};
use proto::v1::Object;
use serde_json::{Value, json};

const SPEC: &str = "/spec/template/spec";

/// A Deployment whose second container has these fields.
fn manifest(fields: &Value) -> Value {
    let mut container = json!({ "name": "main", "image": "web:1" });
    let fields = fields.as_object().unwrap().clone();
    container.as_object_mut().unwrap().extend(fields);
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
        "spec": {
            "selector": { "matchLabels": { "app": "web" } },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "first", "image": "web:1" }, container] },
            },
        },
    })
}

fn stored(manifest: &Value) -> Object {
    let read = read::manifests("f.json", manifest.to_string().as_bytes());
    let mut object = read.unwrap().remove(0).object;
    default::apply_defaults(&mut object);
    object
}

fn container_patch(mut container: Value) -> Value {
    container["name"] = "main".into();
    json!({ "spec": { "template": { "spec": { "containers": [container] } } } })
}

/// Returns the patched object and the reported paths, or the error.
fn patch(live: &Object, patch: &Value) -> Result<(Value, Vec<String>), String> {
    let how = match patch.is_array() {
        true => PatchType::Json,
        false => PatchType::Strategic,
    };
    let before = write::client_json(live);
    let mut after = apply_to_json(before.clone(), object::try_kind(live), patch, how).unwrap();
    let adjusted = renew_defaults(&before, patch, &mut after);
    let read = read::edited_manifests("body", after.to_string().as_bytes(), live);
    let mut object = read.map_err(|refusals| refusals.to_string())?.remove(0).object;
    default::apply_defaults(&mut object);
    let adjusted = adjusted.into_iter().map(|adjustment| adjustment.path);
    Ok((write::client_json(&object), adjusted.collect()))
}

fn limit(name: &str, amount: &str) -> Value {
    json!({ "resources": { "limits": { name: amount } } })
}

fn privileged(is: Value) -> Value {
    json!({ "securityContext": { "privileged": is } })
}

#[test]
fn invalidated_default_is_recomputed_and_reported() {
    for (old, new, paths) in [
        (
            limit("memory", "1Gi"),
            limit("memory", "512Mi"),
            &["containers[1].resources.requests[memory]"][..],
        ),
        (
            limit("example.com/gpu", "1"),
            limit("example.com/gpu", "2"),
            &["containers[1].resources.requests[example.com/gpu]"],
        ),
        (
            json!({}),
            privileged(true.into()),
            &[
                "hostUsers",
                "containers[1].securityContext.allowPrivilegeEscalation",
            ],
        ),
    ] {
        let (after, adjusted) = patch(&stored(&manifest(&old)), &container_patch(new.clone())).unwrap();
        let fresh = write::client_json(&stored(&manifest(&new)));
        assert_eq!(after.pointer(SPEC), fresh.pointer(SPEC));
        let paths = paths.iter().map(|path| format!("spec.template.spec.{path}"));
        assert_eq!(adjusted, paths.collect::<Vec<_>>());
    }
}

#[test]
fn still_valid_default_is_kept() {
    let live = stored(&manifest(&limit("memory", "1Gi")));
    let (after, adjusted) = patch(&live, &container_patch(limit("memory", "2Gi"))).unwrap();
    let resources = &after.pointer(SPEC).unwrap()["containers"][1]["resources"];
    assert_eq!(resources["requests"]["memory"], "1Gi");
    assert!(adjusted.is_empty(), "{adjusted:?}");
}

#[test]
fn explicit_value_is_rejected_instead_of_adjusted() {
    let both = |request, limit| json!({ "requests": { "cpu": request }, "limits": { "cpu": limit } });
    let pointer = format!("{SPEC}/containers/1/resources");
    for (old, change) in [
        (both("2", "3"), container_patch(limit("cpu", "1"))),
        (
            both("2", "2"),
            container_patch(json!({ "resources": both("2", "1") })),
        ),
        (
            both("2", "2"),
            json!([{ "op": "replace", "path": pointer, "value": both("2", "1") }]),
        ),
        (
            both("2", "2"),
            with_last_applied(
                container_patch(limit("cpu", "1")),
                &json!({ "resources": both("2", "1") }),
            ),
        ),
    ] {
        let refused = patch(&stored(&manifest(&json!({ "resources": old }))), &change).unwrap_err();
        assert!(refused.contains("more than the limit"), "{change}: {refused}");
    }
    let live = stored(&manifest(&limit("cpu", "2")));
    let alone = json!([{ "op": "replace", "path": format!("{pointer}/limits/cpu"), "value": "1" }]);
    assert_eq!(patch(&live, &alone).unwrap().1.len(), 1);
}

/// Adds the last-applied annotation to a patch, as `kubectl apply` does.
fn with_last_applied(mut change: Value, fields: &Value) -> Value {
    let whole = manifest(fields).to_string();
    change["metadata"]["annotations"] = json!({ "kubectl.kubernetes.io/last-applied-configuration": whole });
    change
}

/// The most important case: a pod that is no longer privileged regains its user namespace and seccomp filter.
#[test]
fn patch_with_last_applied_equals_a_fresh_create() {
    for (old, change, new) in [
        (limit("cpu", "1"), limit("cpu", "2"), limit("cpu", "2")),
        (limit("cpu", "2"), limit("cpu", "1"), limit("cpu", "1")),
        (privileged(true.into()), privileged(Value::Null), json!({})),
        (json!({}), privileged(true.into()), privileged(true.into())),
    ] {
        let (after, adjusted) = patch(
            &stored(&manifest(&old)),
            &with_last_applied(container_patch(change), &new),
        )
        .unwrap();
        let fresh = write::client_json(&stored(&manifest(&new)));
        assert_eq!(after.pointer(SPEC), fresh.pointer(SPEC), "from {old}");
        assert!(adjusted.is_empty(), "{adjusted:?}");
    }
}

#[test]
fn cron_job_template_defaults_are_recomputed() {
    let cron_job = |amount| {
        let mut template = manifest(&limit("cpu", amount))["spec"]["template"].take();
        template["spec"]["restartPolicy"] = "Never".into();
        json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": { "name": "report" },
            "spec": { "schedule": "@daily", "jobTemplate": { "spec": { "template": template } } },
        })
    };
    let change = json!({ "spec": { "jobTemplate": container_patch(limit("cpu", "1")) } });
    let (after, _) = patch(&stored(&cron_job("2")), &change).unwrap();
    assert_eq!(after, write::client_json(&stored(&cron_job("1"))));
}

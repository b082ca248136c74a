//! The three patch types of Kubernetes.
//!
//! | type | content |
//! |---|---|
//! | strategic | a partial object. Lists with a merge key are merged by it, null removes a field, and keys that begin with `$` are directives |
//! | merge | RFC 7396: a partial object. Lists are replaced, and null removes a field |
//! | json | RFC 6902: a list of operations |

mod json;
mod strategic;

pub use json::OPERATIONS_MAX;
pub(crate) use strategic::is_replaced;

use proto::v1::Object;
use serde_json::Value;

use crate::encoding::json_size::JsonSize;
use crate::{Kind, object, schema, write};

/// The type of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// Kubernetes' strategic merge patch.
    Strategic,
    /// RFC 7396.
    Merge,
    /// RFC 6902.
    Json,
}

/// The reason why a patch cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}{message}", if .path.is_empty() { String::new() } else { format!("{}: ", .path) })]
pub struct PatchError {
    /// The field, or empty for the whole patch.
    pub path: String,
    /// The problem.
    pub message: String,
}

fn patch_error<T>(path: &str, message: impl Into<String>) -> Result<T, PatchError> {
    Err(PatchError {
        path: path.to_owned(),
        message: message.into(),
    })
}

/// Returns the patched object as JSON. The caller must parse and validate the result.
pub fn apply_to_object(live: &Object, patch: &Value, patch_type: PatchType) -> Result<Value, PatchError> {
    apply_to_json(write::json(live), object::try_kind(live), patch, patch_type)
}

/// Like [`apply_to_object`], for an object in the JSON form that the client saw.
pub fn apply_to_json(
    mut document: Value,
    kind: Option<Kind>,
    patch: &Value,
    patch_type: PatchType,
) -> Result<Value, PatchError> {
    match patch_type {
        PatchType::Json => json::apply(&mut document, patch)?,
        PatchType::Merge | PatchType::Strategic if !patch.is_object() => {
            return patch_error("", "must be a part of the object: {\"spec\": ...}");
        }
        PatchType::Merge => json_patch::merge(&mut document, patch),
        PatchType::Strategic => {
            let message = kind.and_then(|kind| schema::message_descriptor(&kind.message_name()));
            strategic::apply(&mut document, patch, message.as_ref())?;
        }
    }
    match JsonSize::from_value(&document).check() {
        Ok(()) => Ok(document),
        Err(cause) => patch_error("", format!("the result {cause}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::read;

    const WEB: &str = "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web, labels: {a: b}, finalizers: [x/a]}\n\
        spec:\n  replicas: 2\n  selector: {matchLabels: {app: web}}\n  template:\n    metadata: {labels: {app: web}}\n    spec:\n      \
        volumes: [{name: v, emptyDir: {}}]\n      containers:\n      - {name: main, image: 'web:1', args: [a, b], env: [{name: A, value: '1'}]}\n      \
        - {name: side, image: 'side:1'}\n";

    fn patch_deployment(patch_type: PatchType, patch: Value) -> Result<Value, PatchError> {
        let manifest = read::manifests("web", WEB.as_bytes()).unwrap().remove(0);
        apply_to_object(&manifest.object, &patch, patch_type)
    }

    fn pod(value: &Value) -> &Value {
        &value["spec"]["template"]["spec"]
    }

    #[test]
    fn a_strategic_patch_merges_lists_by_their_keys() {
        let patch = json!({
            "metadata": { "labels": { "a": null, "c": "d" }, "finalizers": ["x/b", "x/a"] },
            "spec": { "replicas": 3, "template": { "spec": { "containers": [
                { "name": "main", "args": ["c"], "env": [{ "name": "B", "value": "2" }, { "name": "A", "$patch": "delete" }] },
                { "name": "new", "image": "new:1" },
                { "name": "side", "$patch": "delete" },
            ] } } }
        });
        let patched = patch_deployment(PatchType::Strategic, patch).unwrap();
        assert_eq!(patched["metadata"]["labels"], json!({ "c": "d" }));
        assert_eq!(patched["metadata"]["finalizers"], json!(["x/b", "x/a"]));
        assert_eq!(patched["spec"]["replicas"], 3);
        let containers = &pod(&patched)["containers"];
        let names: Vec<&str> = containers
            .as_array()
            .unwrap()
            .iter()
            .map(|one| one["name"].as_str().unwrap())
            .collect();
        assert_eq!(names, ["main", "new"]);
        assert_eq!(containers[0]["image"], "web:1");
        assert_eq!(containers[0]["args"], json!(["c"]));
        assert_eq!(containers[0]["env"], json!([{ "name": "B", "value": "2" }]));
        assert_eq!(pod(&patched)["volumes"][0]["name"], "v");
    }

    #[test]
    fn strategic_patch_replaces_the_fields_that_kubernetes_replaces() {
        let selector = |name: &str| json!({ "selector": { "matchLabels": { name: "1" } } });
        let actions = |name: &str| json!({ "validationActions": [name] });
        for (kind, old, new) in [
            (Kind::PodDisruptionBudget, selector("a"), selector("b")),
            (
                Kind::ValidatingAdmissionPolicyBinding,
                actions("Deny"),
                actions("Warn"),
            ),
        ] {
            let patch = json!({ "spec": new });
            let patched = apply_to_json(json!({ "spec": old }), Some(kind), &patch, PatchType::Strategic);
            assert_eq!(patched.unwrap(), patch);
        }
    }

    #[test]
    fn directives_replace_delete_and_retain() {
        let at = |patch: Value| json!({ "spec": { "template": { "spec": patch } } });
        let replaced =
            at(json!({ "containers": [{ "$patch": "replace" }, { "name": "only", "image": "o:1" }] }));
        let patched = patch_deployment(PatchType::Strategic, replaced).unwrap();
        assert_eq!(
            pod(&patched)["containers"],
            json!([{ "name": "only", "image": "o:1" }])
        );
        let emptied = json!({ "metadata": { "labels": { "$patch": "replace", "x": "y" } } });
        let patched = patch_deployment(PatchType::Strategic, emptied).unwrap();
        assert_eq!(patched["metadata"]["labels"], json!({ "x": "y" }));
        let words = json!({ "metadata": { "$deleteFromPrimitiveList/finalizers": ["x/a"] } });
        assert_eq!(
            patch_deployment(PatchType::Strategic, words).unwrap()["metadata"]["finalizers"],
            json!([])
        );
        let union = at(
            json!({ "volumes": [{ "name": "v", "$retainKeys": ["name", "configMap"], "configMap": { "name": "m" } }] }),
        );
        let patched = patch_deployment(PatchType::Strategic, union).unwrap();
        assert_eq!(
            pod(&patched)["volumes"][0],
            json!({ "name": "v", "configMap": { "name": "m" } })
        );
    }

    /// The patch that `kubectl apply` sends when an image changes and a container is added.
    #[test]
    fn set_element_order_directive_orders_items() {
        let patch = json!({
            "metadata": { "$setElementOrder/finalizers": ["x/b", "x/a"], "finalizers": ["x/b"] },
            "spec": { "template": { "spec": {
                "$setElementOrder/containers": [{ "name": "side" }, { "name": "new" }, { "name": "main" }],
                "containers": [{ "name": "main", "image": "web:2" }, { "name": "new", "image": "new:1" }],
            } } }
        });
        let patched = patch_deployment(PatchType::Strategic, patch.clone()).unwrap();
        let names = |patched: &Value| {
            let containers = pod(patched)["containers"].as_array().unwrap().clone();
            Vec::from_iter(
                containers
                    .iter()
                    .map(|one| one["name"].as_str().unwrap().to_owned()),
            )
        };
        assert_eq!(names(&patched), ["side", "new", "main"]);
        assert_eq!(pod(&patched)["containers"][2]["image"], "web:2");
        assert_eq!(patched["metadata"]["finalizers"], json!(["x/b", "x/a"]));
        // An item that another client added keeps its position.
        let some = json!({ "spec": { "template": { "spec": {
            "$setElementOrder/containers": [{ "name": "main" }],
            "containers": [{ "name": "main", "image": "web:3" }],
        } } } });
        assert_eq!(
            names(&patch_deployment(PatchType::Strategic, some).unwrap()),
            ["main", "side"]
        );
    }

    /// Each order follows from `mergeSortedSlice` in Kubernetes' strategicpatch/patch.go. A scenario compares with kubectl's own merge.
    #[test]
    fn patched_lists_have_the_order_that_kubernetes_gives_them() {
        let items = |names: &str| Value::from_iter(names.chars().map(|name| json!({ "name": name })));
        for (patched, order, expected) in [
            ("x", None, "xabc"),
            ("bx", None, "abxc"),
            ("xb", None, "xabc"),
            ("ca", None, "bca"),
            ("x", Some("axc"), "axbc"),
            ("", Some("ca"), "bca"),
        ] {
            let live = json!({ "spec": { "initContainers": items("abc") } });
            let mut patch = json!({ "spec": { "initContainers": items(patched) } });
            if let Some(order) = order {
                patch["spec"]["$setElementOrder/initContainers"] = items(order);
            }
            let result = apply_to_json(live, Some(Kind::Pod), &patch, PatchType::Strategic).unwrap();
            assert_eq!(result["spec"]["initContainers"], items(expected), "{patch}");
        }
    }

    #[test]
    fn strategic_patch_that_revisits_a_list_is_stopped() {
        let variable = |index: usize| json!({ "name": format!("{index:01000}") });
        let variables = Value::from_iter((0..100).map(variable));
        let live = json!({ "spec": { "containers": [{ "name": "a", "env": variables }] } });
        let patch = json!({ "spec": { "containers": vec![json!({ "name": "a", "env": [] }); 400] } });
        let error = apply_to_json(live, Some(Kind::Pod), &patch, PatchType::Strategic).unwrap_err();
        assert!(error.message.contains("visits more than"), "{error}");
    }

    #[test]
    fn merge_and_json_patches_follow_their_rfcs() {
        let merge = json!({ "spec": { "replicas": null, "template": { "spec": { "containers": [{ "name": "x", "image": "y" }] } } } });
        let patched = patch_deployment(PatchType::Merge, merge).unwrap();
        assert_eq!(patched["spec"].get("replicas"), None);
        assert_eq!(pod(&patched)["containers"].as_array().unwrap().len(), 1);
        let steps = json!([
            { "op": "test", "path": "/spec/replicas", "value": 2 },
            { "op": "replace", "path": "/spec/template/spec/containers/1/image", "value": "side:2" },
            { "op": "remove", "path": "/metadata/labels/a" },
        ]);
        let patched = patch_deployment(PatchType::Json, steps).unwrap();
        assert_eq!(pod(&patched)["containers"][1]["image"], "side:2");
    }

    #[test]
    fn invalid_patch_error_names_its_path() {
        let at = |patch: Value| json!({ "spec": { "template": { "spec": patch } } });
        for (patch_type, patch, words) in [
            (PatchType::Strategic, json!([]), "part of the object"),
            (PatchType::Merge, json!(1), "part of the object"),
            (PatchType::Json, json!({}), "RFC 6902"),
            (
                PatchType::Json,
                json!([{ "op": "test", "path": "/spec/replicas", "value": 9 }]),
                "did not match",
            ),
            (
                PatchType::Json,
                json!([{ "op": "remove", "path": "/spec/nothing" }]),
                "/0",
            ),
            (
                PatchType::Strategic,
                at(json!({ "containers": [{ "image": "x" }] })),
                "spec.template.spec.containers[0].name: is missing",
            ),
            (
                PatchType::Strategic,
                json!({ "spec": { "$patch": "nope" } }),
                "spec.$patch: must be",
            ),
            (PatchType::Strategic, json!({ "$nothing": [] }), "not supported"),
            (
                PatchType::Strategic,
                json!({ "spec": { "$setElementOrder/x": 1 } }),
                "must be a list",
            ),
            (
                PatchType::Strategic,
                json!({ "spec": { "$retainKeys": 1 } }),
                "must be a list",
            ),
        ] {
            let error = patch_deployment(patch_type, patch.clone())
                .unwrap_err()
                .to_string();
            assert!(error.contains(words), "{patch}: {error}");
        }
    }
}

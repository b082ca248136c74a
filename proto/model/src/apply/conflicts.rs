//! Finds the conflicts of a server-side apply: fields that it would take over from other managers.

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage, Value};
use proto::v1::Object;

use crate::apply::merge::{field_if_set, positions, to_last_applied, with_keys};
use crate::schema::{self, field_options, is_atomic};

/// Returns the paths where `new` differs from `other`, another manager's last apply, and `live` still has that manager's value. `new` and
/// `live` are complete objects.
pub fn conflicting_paths(live: &Object, new: &Object, other: &Object) -> Vec<String> {
    // For ConfigMap and Secret data, only digests are recorded.
    let (live, new) = (
        schema::object_to_dynamic(&to_last_applied(live)),
        schema::object_to_dynamic(&to_last_applied(new)),
    );
    let mut paths = Vec::new();
    if let (Some(live), Some(new), Some(other)) = (live, new, schema::object_to_dynamic(other))
        && live.descriptor() == new.descriptor()
        && other.descriptor() == new.descriptor()
    {
        compare_messages(&live, &new, &other, "", &mut paths);
    }
    paths
}

fn compare_messages(
    live: &DynamicMessage,
    new: &DynamicMessage,
    other: &DynamicMessage,
    path: &str,
    paths: &mut Vec<String>,
) {
    for field in new.descriptor().fields() {
        let values = (
            field_if_set(live, &field),
            field_if_set(new, &field),
            field_if_set(other, &field),
        );
        let (Some(live), Some(new), Some(other)) = values else {
            continue; // unset in one of the three
        };
        let path = match path {
            "" => field.name().to_owned(),
            path => format!("{path}.{}", field.name()),
        };
        if new != other && !matches!(field.name(), "apiVersion" | "kind") {
            compare_values(&field, live, new, other, &path, paths);
        }
    }
}

fn compare_values(
    field: &FieldDescriptor,
    live: &Value,
    new: &Value,
    other: &Value,
    path: &str,
    paths: &mut Vec<String>,
) {
    match (live, new, other) {
        _ if field_options(field).set => {} // a set keeps the values of all managers
        (Value::Map(live), Value::Map(new), Value::Map(other)) => {
            let mut keys: Vec<_> = new
                .iter()
                .filter(|(key, value)| {
                    let theirs = other.get(key);
                    theirs.is_some_and(|theirs| theirs != *value && live.get(key) == Some(theirs))
                })
                .map(|(key, _)| format!("{path}[{}]", key.as_str().unwrap_or_default()))
                .collect();
            keys.sort();
            paths.extend(keys);
        }
        (Value::Message(live), Value::Message(new), Value::Message(other)) if !is_atomic(field) => {
            compare_messages(live, new, other, path, paths);
        }
        (Value::List(live), Value::List(new), Value::List(other)) => {
            let (Some(live), Some(new), Some(other)) = (
                with_keys(field, live),
                with_keys(field, new),
                with_keys(field, other),
            ) else {
                if live == other {
                    paths.push(path.to_owned());
                }
                return;
            };
            let (in_live, in_other) = (positions(&live), positions(&other));
            for (index, (key, item)) in new.iter().enumerate() {
                if let (Some(first), Some(second)) = (in_live.get(key.as_str()), in_other.get(key.as_str())) {
                    compare_messages(
                        live[*first].1,
                        item,
                        other[*second].1,
                        &format!("{path}[{index}]"),
                        paths,
                    );
                }
            }
        }
        (live, _, other) if live == other => paths.push(path.to_owned()),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read;

    fn web(replicas: u32, image: &str, label: &str) -> Object {
        let text = format!(
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web, labels: {{a: {label}}}}}\nspec:\n  replicas: {replicas}\n  \
             selector: {{matchLabels: {{app: web}}}}\n  template:\n    metadata: {{labels: {{app: web}}}}\n    spec:\n      \
             containers: [{{name: main, image: '{image}'}}]\n"
        );
        read::manifests("web", text.as_bytes()).unwrap().remove(0).object
    }

    #[test]
    fn only_live_values_of_another_manager_conflict() {
        let (live, theirs) = (web(2, "web:1", "x"), web(2, "web:1", "x"));
        assert!(conflicting_paths(&live, &web(2, "web:1", "x"), &theirs).is_empty());
        assert_eq!(
            conflicting_paths(&live, &web(3, "web:2", "z"), &theirs),
            [
                "metadata.labels[a]",
                "spec.replicas",
                "spec.template.spec.containers[0].image"
            ]
        );
        // The object was scaled since, so the field no longer has that manager's value.
        assert_eq!(
            conflicting_paths(&web(5, "web:1", "x"), &web(3, "web:1", "x"), &theirs),
            Vec::<String>::new()
        );
    }
}

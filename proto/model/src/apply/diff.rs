//! Lists the fields in which two objects differ.

use std::collections::BTreeSet;

use prost_reflect::{DynamicMessage, FieldDescriptor, MapKey, ReflectMessage, Value};
use proto::v1::Object;

use crate::apply::merge::{field_if_set, merge_keys, with_keys};
use crate::schema::{self, is_atomic};

/// Returns the paths of the differing fields in the format of validation errors: `spec.template.spec.containers[0].image`,
/// `metadata.labels[app]`. List items with merge keys are matched by key. Their path uses the index in `new`, or in `old` if the
/// item was removed. The result is empty if the kinds differ.
pub fn changed_paths(old: &Object, new: &Object) -> Vec<String> {
    let mut paths = Vec::new();
    if let (Some(old), Some(new)) = (schema::object_to_dynamic(old), schema::object_to_dynamic(new))
        && old.descriptor() == new.descriptor()
    {
        diff_message(&old, &new, "", &mut paths);
    }
    paths
}

fn diff_message(old: &DynamicMessage, new: &DynamicMessage, path: &str, paths: &mut Vec<String>) {
    let is_shown = |field: &FieldDescriptor| !matches!(field.name(), "managedFields" | "spellings");
    for field in old.descriptor().fields().filter(is_shown) {
        let path = match path {
            "" => field.name().to_owned(),
            path => format!("{path}.{}", field.name()),
        };
        diff_field(
            &field,
            field_if_set(old, &field),
            field_if_set(new, &field),
            &path,
            paths,
        );
    }
}

fn diff_field(
    field: &FieldDescriptor,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &str,
    paths: &mut Vec<String>,
) {
    let no_map = std::collections::HashMap::new();
    match (old, new) {
        (old, new) if old == new => {}
        (old, new) if field.is_map() => {
            let old = old.and_then(Value::as_map).unwrap_or(&no_map);
            let new = new.and_then(Value::as_map).unwrap_or(&no_map);
            let keys: BTreeSet<&MapKey> = old.keys().chain(new.keys()).collect();
            let differ = keys.into_iter().filter(|key| old.get(key) != new.get(key));
            paths.extend(differ.map(|key| format!("{path}[{}]", key.as_str().unwrap_or_default())));
        }
        (old, new) if merge_keys(field).is_some() => {
            let old = old.and_then(Value::as_list).unwrap_or_default();
            let new = new.and_then(Value::as_list).unwrap_or_default();
            diff_list(field, old, new, path, paths);
        }
        (Some(Value::Message(old)), Some(Value::Message(new))) if !is_atomic(field) => {
            diff_message(old, new, path, paths);
        }
        _ => paths.push(path.to_owned()),
    }
}

fn diff_list(field: &FieldDescriptor, old: &[Value], new: &[Value], path: &str, paths: &mut Vec<String>) {
    let (Some(old), Some(new)) = (with_keys(field, old), with_keys(field, new)) else {
        return paths.push(path.to_owned());
    };
    let before = paths.len();
    for (index, (key, item)) in new.iter().enumerate() {
        let path = format!("{path}[{index}]");
        match old.iter().find(|(other, _)| other == key) {
            Some((_, old)) => diff_message(old, item, &path, paths),
            None => paths.push(path),
        }
    }
    for (index, (key, _)) in old.iter().enumerate() {
        if new.iter().all(|(other, _)| other != key) {
            paths.push(format!("{path}[{index}]"));
        }
    }
    if paths.len() == before {
        // Only the order of the items differs.
        paths.push(path.to_owned());
    }
}

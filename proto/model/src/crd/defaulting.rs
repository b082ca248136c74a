//! Pruning and defaulting (apiextensions-apiserver, pkg/apiserver/schema/{pruning,defaulting}/algorithm.go and defaulting/prunenulls.go).
//!
//! Deviation: Kubernetes also prunes the content of objects below `additionalProperties: true` and unknown fields in the metadata of an
//! embedded resource. Both are kept here.

use serde_json::{Map, Value};

use super::HEADER_FIELDS;
use super::schema::{Schema, Type};
use crate::read::ERRORS_MAX;
use crate::validate::limits::OBJECT_BYTES_MAX;

/// Every integer up to this magnitude has an exact `f64`.
const EXACT_INTEGER_MAX: f64 = (1_u64 << 53) as f64;

/// Removes the fields that the schema does not specify. Returns their paths, at most [`ERRORS_MAX`].
pub(super) fn prune(schema: &Schema, object: &mut Value) -> Vec<String> {
    let mut pruner = Pruner::default();
    pruner.prune_value(schema, object, UnknownFields::Prune);
    pruner.removed
}

/// Applies defaults to a whole object. `apiVersion`, `kind` and `metadata` are not part of the stored body and get no defaults.
pub(super) fn default_object(schema: &Schema, object: &mut Value) {
    if let Value::Object(fields) = object {
        default_fields(schema, fields, &HEADER_FIELDS, &mut AddedBytes(0));
    }
}

/// Returns a copy of a value with its defaults applied.
pub(super) fn defaulted(schema: &Schema, value: &Value) -> Value {
    let mut value = value.clone();
    apply_defaults(schema, &mut value, &mut AddedBytes(0));
    value
}

/// The treatment of fields that a schema does not specify.
#[derive(Clone, Copy, PartialEq)]
enum UnknownFields {
    Prune,
    Preserve,
}

#[derive(Default)]
struct Pruner {
    path: String,
    removed: Vec<String>,
}

impl Pruner {
    /// `x-kubernetes-preserve-unknown-fields` on a list applies to its items, through any number of nested lists. Pruning resumes at each
    /// field that has a schema of its own (`skipPrune`).
    fn prune_value(&mut self, schema: &Schema, value: &mut Value, inherited: UnknownFields) {
        let unknown = if schema.preserve_unknown_fields {
            UnknownFields::Preserve
        } else {
            inherited
        };
        let length = self.path.len();
        match value {
            Value::Object(fields) => {
                let is_resource = length == 0 || schema.embedded;
                fields.retain(|name, value| {
                    if is_resource && HEADER_FIELDS.contains(&name.as_str()) {
                        return true;
                    }
                    if length > 0 {
                        self.path.push('.');
                    }
                    self.path.push_str(name);
                    let specified = schema.field(name);
                    if let Some(schema) = specified {
                        self.prune_value(schema, value, UnknownFields::Prune);
                    }
                    let is_kept = specified.is_some() || unknown == UnknownFields::Preserve;
                    if !is_kept && self.removed.len() < ERRORS_MAX {
                        self.removed.push(self.path.clone());
                    }
                    self.path.truncate(length);
                    is_kept
                });
            }
            Value::Array(items) => {
                let Some(schema) = &schema.items else { return };
                for (index, item) in items.iter_mut().enumerate() {
                    self.path.push_str(&format!("[{index}]"));
                    self.prune_value(schema, item, unknown);
                    self.path.truncate(length);
                }
            }
            _ => {}
        }
    }
}

/// The bytes of JSON that defaults have added to one object. Each empty list item of two bytes can receive kilobytes of defaults.
struct AddedBytes(usize);

impl AddedBytes {
    /// Counts one more default. Returns false once the defaults alone exceed the size limit, for which the object will be rejected.
    fn try_add(&mut self, name: &str, default: &Value) -> bool {
        if self.0 > OBJECT_BYTES_MAX {
            return false;
        }
        self.0 += name.len() + default.to_string().len();
        true
    }
}

/// A null that is not `nullable` is replaced by the default, also as a list item or a map value.
fn apply_defaults(schema: &Schema, value: &mut Value, growth: &mut AddedBytes) {
    if let Some(default) = schema
        .default
        .as_deref()
        .filter(|default| value.is_null() && !schema.nullable && growth.try_add("", default))
    {
        value.clone_from(default);
    }
    match value {
        Value::Object(fields) => default_fields(schema, fields, &[], growth),
        Value::Array(items) => {
            if let Some(schema) = &schema.items {
                items
                    .iter_mut()
                    .for_each(|item| apply_defaults(schema, item, growth));
            }
        }
        // Kubernetes stores `1.0` as `1`. Typed clients cannot decode `1.0` into an integer.
        Value::Number(number)
            if number.is_f64() && (schema.value_type == Some(Type::Integer) || schema.int_or_string) =>
        {
            let float = number.as_f64().unwrap_or_default();
            if float.fract() == 0.0 && float.abs() <= EXACT_INTEGER_MAX {
                *number = (float as i64).into();
            }
        }
        _ => {}
    }
}

fn default_fields(
    schema: &Schema,
    fields: &mut Map<String, Value>,
    skipped: &[&str],
    growth: &mut AddedBytes,
) {
    for (name, property) in &schema.properties {
        if let Some(default) = property.default.as_deref()
            && !fields.contains_key(name)
            && !skipped.contains(&name.as_str())
            && growth.try_add(name, default)
        {
            fields.insert(name.clone(), default.clone());
        }
    }
    fields.retain(|name, value| {
        let Some(schema) = schema.field(name) else {
            return true;
        };
        apply_defaults(schema, value, growth);
        !value.is_null() || schema.nullable
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaulting_stops_once_the_object_exceeds_its_size_limit() {
        let note = json!({ "type": "string", "default": "x".repeat(10_000) });
        let item = json!({ "type": "object", "properties": { "note": note } });
        let root = json!({ "type": "object", "properties": { "list": { "type": "array", "items": item } } });
        let (schema, _) = Schema::parse(&root, "");
        let mut object = json!({ "list": vec![json!({}); 1_000] });
        default_object(&schema, &mut object);
        let bytes = object.to_string().len();
        assert!(
            (OBJECT_BYTES_MAX..2 * OBJECT_BYTES_MAX).contains(&bytes),
            "{bytes}"
        );
    }
}

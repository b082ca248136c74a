//! The `status` in a manifest that updates an object. Only the cluster writes a status, so a different one is refused.

use model::{Kind, object, write};
use proto::v1::Object;
use serde_json::Value;

/// Whether a manifest tries to change the status of the live object.
///
/// Generators emit placeholders, such as `acceptedNames: {kind: "", plural: ""}` (controller-gen) and `loadBalancer: {}` (`kubectl create
/// --dry-run`). Some published CRDs also list `storedVersions`. Kubernetes ignores all of them.
pub(super) fn changes_status(given: &Object, live: &Object) -> bool {
    object::status_bytes(given) != 0
        && !object::status_equal(given, live)
        && object::kind(given) != Kind::CustomResourceDefinition
        && !is_placeholder(&write::json(given)["status"])
}

fn is_placeholder(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_placeholder),
    }
}

//! Built-in objects as Kubernetes clients see them.

use proto::v1::Object;
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::validate::FieldError;
use crate::{Kind, default, read, write};

/// Returns the JSON that kube-apiserver would return for the object.
pub fn to_json(object: &Object) -> Value {
    let mut object = object.clone();
    default::apply_defaults(&mut object);
    write::client_json(&object)
}

/// Serializes the content of [`to_json`].
pub fn serialize<S: Serializer>(object: Object, serializer: S) -> Result<S::Ok, S::Error> {
    to_json(&object).serialize(serializer)
}

/// Parses an object strictly, without defaults and without validation.
pub fn from_json(kind: Kind, json: &Value) -> Result<Object, Vec<FieldError>> {
    let read = read::partial_manifests(kind.as_str(), write::value_json(json).as_bytes());
    let mut manifests = read.map_err(|refusals| {
        let errors = refusals.errors.into_iter();
        Vec::from_iter(errors.map(|error| FieldError::new(error.path, error.message)))
    })?;
    let manifest = manifests.pop();
    let manifest = manifest.ok_or_else(|| vec![FieldError::new("", "the document has no object")])?;
    Ok(manifest.object)
}

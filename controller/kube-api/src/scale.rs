//! The `Scale` object of autoscaling/v1, which built-in kinds and custom resources share.

use model::validate::FieldError;
use serde_json::{Value, json};

use crate::failure::{self, Failure};

pub(crate) const INVALID_REPLICAS: &str = "must be a whole number, at least 0";

/// Builds the `Scale` of the object with this metadata. As in Kubernetes, it omits zero desired replicas and an empty selector.
pub(crate) fn document(metadata: &Value, desired: i64, current: i64, selector: &str) -> Value {
    let mut scale = json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {
            "name": metadata["name"], "namespace": metadata["namespace"], "uid": metadata["uid"],
            "resourceVersion": metadata["resourceVersion"], "creationTimestamp": metadata["creationTimestamp"],
        },
        "spec": {},
        "status": { "replicas": current },
    });
    if desired != 0 {
        scale["spec"]["replicas"] = desired.into();
    }
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

/// Returns the desired replicas of a `Scale`, or `None` if they are invalid. Typed clients omit a zero.
pub(crate) fn parse_replicas(scale: &Value) -> Option<i32> {
    match &scale["spec"]["replicas"] {
        Value::Null => Some(0),
        value => value.as_u64().and_then(|count| i32::try_from(count).ok()),
    }
}

/// Like [`parse_replicas`], with the error for the `Scale` of a built-in kind.
pub(crate) fn desired_replicas(scale: &Value) -> Result<i32, Failure> {
    parse_replicas(scale).ok_or_else(|| {
        let name = scale["metadata"]["name"].as_str().unwrap_or_default();
        let error = FieldError::new("spec.replicas", INVALID_REPLICAS);
        failure::invalid_object("autoscaling", "Scale", &model::text::excerpt(name), &[error])
    })
}

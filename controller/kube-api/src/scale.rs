//! The `Scale` object of autoscaling/v1, which built-in kinds and custom resources share.

use model::validate::FieldError;
use serde_json::{Value, json};

use crate::failure::{self, Failure};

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

/// Returns the desired replicas of a `Scale`. Typed clients omit a zero.
pub(crate) fn desired_replicas(scale: &Value) -> Result<i32, Failure> {
    let replicas = match &scale["spec"]["replicas"] {
        Value::Null => Some(0),
        value => value.as_u64().and_then(|count| i32::try_from(count).ok()),
    };
    replicas.ok_or_else(|| {
        let name = scale["metadata"]["name"].as_str().unwrap_or_default();
        let error = FieldError::new("spec.replicas", "must be a number of pods, at least 0");
        failure::invalid_object("autoscaling", "Scale", &model::text::excerpt(name), &[error])
    })
}

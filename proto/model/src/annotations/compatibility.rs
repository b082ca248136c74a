//! The annotation that makes the whole cluster use Kubernetes' defaults where Bulkhead's are stricter.

use proto::v1::ObjectMeta;

use crate::schema;

/// The annotation. Its value is [`KUBERNETES`] or [`STRICT`].
pub const ANNOTATION: &str = "compatibility.bulkhead.io/mode";
/// The namespace that carries the annotation. Every cluster has it, and it cannot be deleted.
pub const NAMESPACE: &str = "kube-system";
/// Every new pod gets a ServiceAccount token, and the Kubernetes API drops unknown fields with a warning.
pub const KUBERNETES: &str = "kubernetes";
/// Bulkhead's defaults, which also apply without the annotation.
pub const STRICT: &str = "strict";

/// Whether the metadata of [`NAMESPACE`] enables the compatibility mode.
pub fn is_enabled(namespace: &ObjectMeta) -> bool {
    let value = namespace.annotations.get(ANNOTATION);
    value.is_some_and(|value| value == KUBERNETES)
}

pub(super) fn validate(value: &str) -> Result<(), String> {
    schema::one_of(value, &[KUBERNETES, STRICT])
}

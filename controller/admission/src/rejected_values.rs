//! Adds the rejected values to validation errors, because Kubernetes' messages repeat them.

use model::validate::{FieldError, rejected_value};
use rpc::v1::Refusal;
use serde_json::Value;

use super::refusal::invalid;

/// Converts the validation errors of one item. `document` returns the object's JSON, and is called only if there is an error.
pub(super) fn invalid_with_values(
    item: usize,
    errors: Vec<FieldError>,
    document: impl FnOnce() -> Value,
) -> Vec<Refusal> {
    if errors.is_empty() {
        return Vec::new();
    }
    let document = document();
    let refusals = errors.into_iter().map(|error| Refusal {
        value: rejected_value(&document, &error.path).unwrap_or_default(),
        ..invalid(item, error)
    });
    refusals.collect()
}

//! The annotation that requests at-most-once execution of a pod.

use std::collections::BTreeMap;

/// Marks a pod or pod template that must never run on two nodes at once, or alongside the pod that it replaces, even if its node
/// fails. The node terminates the pod itself if no controller confirms the node in time.
pub const ANNOTATION: &str = "bulkhead.io/at-most-once";
/// The value that enables the guarantee. `false` is the same as no annotation, and any other value is rejected.
pub const ENABLED: &str = "true";

/// Whether these annotations request at-most-once execution.
pub fn is_requested(annotations: &BTreeMap<String, String>) -> bool {
    annotations.get(ANNOTATION).is_some_and(|value| value == ENABLED)
}

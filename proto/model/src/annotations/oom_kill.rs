//! The annotation that selects whether an OOM kill terminates the whole container or only one process.

use std::collections::BTreeMap;

use crate::schema;

/// The annotation key on a pod or pod template.
pub const ANNOTATION: &str = "bulkhead.io/oom-kill";
/// The default: kill the whole container, which then restarts according to its restart policy.
pub const CONTAINER: &str = "container";
/// Kill only the chosen process. This suits containers whose first process supervises the others.
pub const PROCESS: &str = "process";

/// Whether these annotations let a container keep running after one of its processes is OOM-killed.
pub fn kills_only_process(annotations: &BTreeMap<String, String>) -> bool {
    annotations.get(ANNOTATION).is_some_and(|value| value == PROCESS)
}

/// Validates the annotation's value.
pub(crate) fn validate(value: &str) -> Result<(), String> {
    schema::one_of(value, &[CONTAINER, PROCESS])
}

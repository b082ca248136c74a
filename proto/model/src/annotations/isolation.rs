//! The pod annotations that adjust the default isolation.

use std::collections::BTreeMap;

use crate::schema;
use crate::text::excerpt;

/// The maximum number of processes and threads in each container of a pod. The node's operator sets an upper bound.
pub const PIDS_LIMIT: &str = "bulkhead.io/pids-limit";
/// The kernel's `PID_MAX_LIMIT`, the largest value that `pids.max` accepts.
pub const PIDS_LIMIT_MAX: u32 = 4_194_304;

/// Selects the owner of the seccomp listener. The kernel allows a process only one.
pub const SECCOMP_LISTENER: &str = "bulkhead.io/seccomp-listener";
/// The default: the pod's monitor has the listener and counts the denied system calls.
pub const LISTENER_MONITOR: &str = "monitor";
/// Programs in the containers may install a listener. Denied system calls are not counted.
pub const LISTENER_CONTAINER: &str = "container";

/// Returns the pids limit that these annotations set.
pub fn pids_limit(annotations: &BTreeMap<String, String>) -> Option<u32> {
    parse_pids_limit(annotations.get(PIDS_LIMIT)?).ok()
}

/// Whether these annotations leave the seccomp listener to the containers' programs.
pub fn containers_own_listener(annotations: &BTreeMap<String, String>) -> bool {
    annotations
        .get(SECCOMP_LISTENER)
        .is_some_and(|value| value == LISTENER_CONTAINER)
}

pub(crate) fn validate_pids_limit(value: &str) -> Result<(), String> {
    parse_pids_limit(value).map(drop)
}

pub(crate) fn validate_seccomp_listener(value: &str) -> Result<(), String> {
    schema::one_of(value, &[LISTENER_MONITOR, LISTENER_CONTAINER])
}

fn parse_pids_limit(value: &str) -> Result<u32, String> {
    let limit = value.parse().ok();
    limit
        .filter(|limit| (1..=PIDS_LIMIT_MAX).contains(limit))
        .ok_or_else(|| {
            format!(
                "must be a whole number from 1 to {PIDS_LIMIT_MAX}, is `{}`",
                excerpt(value)
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pids_limit_must_be_a_value_that_the_kernel_accepts() {
        assert_eq!(parse_pids_limit("1"), Ok(1));
        assert_eq!(parse_pids_limit("4194304"), Ok(PIDS_LIMIT_MAX));
        for invalid in ["0", "-1", "4194305", "max", "1k", ""] {
            assert!(parse_pids_limit(invalid).is_err(), "{invalid}");
        }
    }
}

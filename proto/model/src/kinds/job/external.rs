//! Jobs whose `managedBy` names another controller, which creates their pods and writes their status (Kubernetes, KEP-4368).

use proto::v1::{JobSpec, JobStatus};

use super::indexes::Indexes;
use super::{INDEXED, find_true_condition};
use crate::name;
use crate::validate::{Cause, Errors};

/// Maximum length of `managedBy`, as in Kubernetes.
const MANAGED_BY_BYTES_MAX: usize = 63;
/// The value of `managedBy` that is equivalent to an unset field.
const BUILT_IN_CONTROLLER: &str = "kubernetes.io/job-controller";

/// Whether a controller other than the built-in one runs the Job.
pub fn is_managed_externally(spec: &JobSpec) -> bool {
    !["", BUILT_IN_CONTROLLER].contains(&spec.managed_by.as_str())
}

pub(super) fn validate_managed_by(errors: &mut Errors, path: &str, spec: &JobSpec) {
    if !is_managed_externally(spec) {
        return;
    }
    let path = format!("{path}.managedBy");
    if spec.managed_by.len() > MANAGED_BY_BYTES_MAX {
        let message = format!("may not be more than {MANAGED_BY_BYTES_MAX} bytes");
        return errors.add_as(Cause::TooLong, path, message);
    }
    let is_path_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte);
    match spec.managed_by.split_once('/') {
        Some((domain, rest)) if !rest.is_empty() && rest.bytes().all(is_path_byte) => {
            errors.check(path, name::validate_dns1123_subdomain(domain));
        }
        _ => errors.add(
            path,
            "must be a domain-prefixed path, such as example.com/controller",
        ),
    }
}

/// Validates the status that another controller writes, because CronJobs, the TTL and waiting clients act on it (Kubernetes,
/// pkg/apis/batch/validation, `ValidateJobStatusUpdate`).
pub(crate) fn validate_external_status(
    errors: &mut Errors,
    spec: &JobSpec,
    new: &JobStatus,
    old: &JobStatus,
) {
    let has = |name: &str| find_true_condition(&new.conditions, name).is_some();
    let is_finished = has("Complete") || has("Failed");
    let is_indexed = spec.completion_mode == INDEXED;
    let is_elastic = is_indexed && spec.completions == spec.parallelism;
    let is_retimed = old.completion_time.is_some() && new.completion_time != old.completion_time;
    #[rustfmt::skip]
    let rules = [
        ("failed", new.failed < old.failed, "cannot decrease"),
        ("succeeded", new.succeeded < old.succeeded && !is_elastic, "cannot decrease"),
        ("ready", new.ready > new.active, "cannot be greater than status.active"),
        ("active", is_finished && new.active > 0, "must be 0 for a finished Job"),
        ("terminating", is_finished && new.terminating > 0, "must be 0 for a finished Job"),
        ("conditions", has("Failed") && !has("FailureTarget"), "Failed requires FailureTarget"),
        ("conditions", has("Complete") && !has("SuccessCriteriaMet"), "Complete requires SuccessCriteriaMet"),
        ("conditions", has("FailureTarget") && has("SuccessCriteriaMet"), "cannot have both FailureTarget and SuccessCriteriaMet"),
        ("completionTime", has("Complete") != new.completion_time.is_some(), "must be set together with the condition Complete"),
        ("completionTime", is_retimed, "cannot change"),
        ("completedIndexes", !is_indexed && !new.completed_indexes.is_empty(), "requires completionMode: Indexed"),
        ("failedIndexes", spec.backoff_limit_per_index.is_none() && !new.failed_indexes.is_empty(), "requires backoffLimitPerIndex"),
    ];
    for (field, is_violated, message) in rules {
        if is_violated {
            errors.add(format!("status.{field}"), message);
        }
    }
    for (path, new, old) in [
        (
            "status.completedIndexes",
            &new.completed_indexes,
            &old.completed_indexes,
        ),
        ("status.failedIndexes", &new.failed_indexes, &old.failed_indexes),
    ] {
        // An unchanged list may exceed the completions of a Job that was scaled down.
        if new != old
            && !new.is_empty()
            && let Err(message) = Indexes::parse(new, spec.completions.unwrap_or(0))
        {
            errors.add(path, message);
        }
    }
}

//! Updates a Job's counts for one finished pod.

use model::kinds::job::indexes::Indexes;
use proto::Timestamp;
use proto::v1::{
    Condition, JobIndexFailures, JobSpec, JobStatus, PodFailurePolicyOnExitCodesRequirement,
    PodFailurePolicyOnPodConditionsPattern, PodStatus,
};

use super::is_indexed;
use crate::fields::conditions;

/// The reason of a Job that a pod failure policy has failed (Kubernetes, JobReasonPodFailurePolicy).
pub(crate) const POD_FAILURE_POLICY: &str = "PodFailurePolicy";
/// The DisruptionTarget reason of a surplus pod that its Job deletes. Such a pod is not counted.
pub(crate) const DISCARDED: &str = "DiscardedByJob";

/// A finished pod.
pub(crate) struct FinishedPod<'a> {
    /// Its index in an Indexed Job.
    pub(crate) index: Option<i32>,
    pub(crate) succeeded: bool,
    /// Its namespaced name and status, if a pod failure policy needs them.
    pub(crate) name_and_status: Option<(String, &'a PodStatus)>,
    pub(crate) time: Timestamp,
}

/// The consequence of a failed pod.
enum FailureAction {
    Count,
    Ignore,
    FailIndex,
    /// The whole Job fails, with this message in its condition.
    FailJob(String),
}

/// Adds one pod to the counts.
pub(crate) fn count_finished_pod(spec: &JobSpec, status: &mut JobStatus, end: &FinishedPod) {
    let index = end.index.filter(|_| is_indexed(spec));
    if end.succeeded {
        record_success(status, index);
        return;
    }
    let action = match (&spec.pod_failure_policy, &end.name_and_status) {
        (Some(_), Some((name, pod_status))) => evaluate_failure_policy(spec, name, pod_status),
        _ => FailureAction::Count,
    };
    if let FailureAction::Ignore = action {
        return;
    }
    status.failed = status.failed.saturating_add(1);
    status.failed_in_a_row = status.failed_in_a_row.saturating_add(1);
    status.last_failure_time = Some(end.time);
    if let (Some(index), Some(limit)) = (index, spec.backoff_limit_per_index) {
        record_index_failure(
            status,
            index,
            limit,
            matches!(action, FailureAction::FailIndex),
            end.time,
        );
    }
    if let FailureAction::FailJob(message) = action
        && conditions::get(&status.conditions, "FailureTarget").is_none()
    {
        let target = Condition {
            r#type: "FailureTarget".to_owned(),
            status: "True".to_owned(),
            reason: POD_FAILURE_POLICY.to_owned(),
            message,
            ..Condition::default()
        };
        status.conditions = conditions::merge(&status.conditions, &[target], &end.time);
    }
}

fn record_success(status: &mut JobStatus, index: Option<i32>) {
    match index {
        None => status.succeeded = status.succeeded.saturating_add(1),
        Some(index) => {
            let mut done = Indexes::parse_or_empty(&status.completed_indexes);
            if Indexes::parse_or_empty(&status.failed_indexes).contains(index) || !done.insert(index) {
                return; // another pod has already completed or failed this index
            }
            status.completed_indexes = done.to_string();
            status.succeeded = done.count();
            status.index_failures.retain(|it| it.index != index);
        }
    }
    status.failed_in_a_row = 0;
    status.last_failure_time = None;
}

/// Counts a failure of an index, and fails the index after its last attempt.
fn record_index_failure(status: &mut JobStatus, index: i32, limit: i32, is_last: bool, time: Timestamp) {
    let mut failures = match status.index_failures.iter().position(|it| it.index == index) {
        Some(place) => status.index_failures.remove(place),
        None => JobIndexFailures {
            index,
            ..JobIndexFailures::default()
        },
    };
    failures.count = failures.count.saturating_add(1);
    failures.last_failure_time = Some(time);
    if !is_last && failures.count <= limit {
        status.index_failures.push(failures);
        return;
    }
    if !Indexes::parse_or_empty(&status.completed_indexes).contains(index) {
        let mut given_up = Indexes::parse_or_empty(&status.failed_indexes);
        given_up.insert(index);
        status.failed_indexes = given_up.to_string();
    }
}

/// Evaluates the `podFailurePolicy` for a failed pod. The first matching rule applies (Kubernetes,
/// pkg/controller/job/pod_failure_policy.go).
fn evaluate_failure_policy(spec: &JobSpec, pod: &str, pod_status: &PodStatus) -> FailureAction {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    for (number, rule) in rules.enumerate() {
        let fits = match &rule.on_exit_codes {
            Some(codes) => matching_exit_code(codes, pod_status).map(|(container, code)| {
                format!("Container {container} for pod {pod} failed with exit code {code}")
            }),
            None => matching_condition(&rule.on_pod_conditions, pod_status)
                .map(|condition| format!("Pod {pod} has condition {condition}")),
        };
        let Some(fits) = fits else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob(format!("{fits} matching FailJob rule at index {number}")),
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

fn matching_exit_code<'a>(
    codes: &PodFailurePolicyOnExitCodesRequirement,
    pod_status: &'a PodStatus,
) -> Option<(&'a str, i32)> {
    let containers = pod_status
        .container_statuses
        .iter()
        .chain(&pod_status.init_container_statuses);
    let meant = containers.filter(|one| codes.container_name.is_empty() || codes.container_name == one.name);
    let mut ended = meant.filter_map(|one| {
        let ended = one.state.as_ref()?.terminated.as_ref()?;
        // Map a signal to an exit code, as shells and Kubernetes' runtimes do.
        let code = match ended.signal {
            0 => ended.exit_code,
            signal => 128 + signal,
        };
        Some((one.name.as_str(), code))
    });
    ended.find(|(_, code)| *code != 0 && codes.values.contains(code) == (codes.operator == "In"))
}

fn matching_condition(
    patterns: &[PodFailurePolicyOnPodConditionsPattern],
    pod_status: &PodStatus,
) -> Option<String> {
    let fits = |pattern: &PodFailurePolicyOnPodConditionsPattern| {
        let status = match pattern.status.as_str() {
            "" => "True",
            status => status,
        };
        conditions::get(&pod_status.conditions, &pattern.r#type).is_some_and(|it| it.status == status)
    };
    patterns
        .iter()
        .find(|pattern| fits(pattern))
        .map(|pattern| pattern.r#type.clone())
}

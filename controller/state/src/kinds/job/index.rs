//! Indexed Jobs: each pod has an index, and one pod must succeed for each index.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::job::indexes::Indexes;
use model::kinds::job::{COMPLETION_INDEX, INDEXED};
use proto::v1::env_var_source::Source;
use proto::v1::{
    EnvVar, EnvVarSource, Job, JobSpec, JobStatus, ObjectFieldSelector, ObjectMeta, PodTemplateSpec,
};

use super::{backoff_after, backoff_until};
use crate::record::millis;

/// The environment variable with a container's index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The pod annotation with the earlier failures of its index.
const FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";

/// Whether the Job's `completionMode` is `Indexed`.
pub fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode == INDEXED
}

/// Adds the index variable to each container. It is a field reference, so that all pods share one template.
pub(super) fn add_index_variable(template: &mut PodTemplateSpec) {
    let spec = template.spec.get_or_insert_default();
    for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
        if container
            .env
            .iter()
            .any(|variable| variable.name == INDEX_VARIABLE)
        {
            continue; // as in Kubernetes, the user's value wins
        }
        container.env.push(EnvVar {
            name: INDEX_VARIABLE.to_owned(),
            value_from: Some(EnvVarSource {
                source: Some(Source::FieldRef(ObjectFieldSelector {
                    api_version: String::new(),
                    field_path: format!("metadata.annotations['{COMPLETION_INDEX}']"),
                })),
            }),
            ..EnvVar::default()
        });
    }
}

/// Adds the failures of an index to the template of its next pod, if the Job has `backoffLimitPerIndex`.
pub(crate) fn add_failure_count(template: &mut PodTemplateSpec, job: &Job, index: i32) {
    if job
        .spec
        .as_ref()
        .is_some_and(|it| it.backoff_limit_per_index.is_some())
    {
        let mut failures = job.status.iter().flat_map(|it| &it.index_failures);
        let count = failures.find(|it| it.index == index).map_or(0, |it| it.count);
        let annotations = &mut template.metadata.get_or_insert_default().annotations;
        annotations.insert(FAILURE_COUNT.to_owned(), count.to_string());
    }
}

/// Adds a pod's index label and annotation.
pub(crate) fn add_index_metadata(meta: &mut ObjectMeta, index: i32) {
    for map in [&mut meta.labels, &mut meta.annotations] {
        map.insert(COMPLETION_INDEX.to_owned(), index.to_string());
    }
}

/// Removes a pod's index label and annotation.
pub(crate) fn strip_index_metadata(meta: &mut ObjectMeta) {
    meta.labels.remove(COMPLETION_INDEX);
    meta.annotations.remove(COMPLETION_INDEX);
}

/// Returns the hostname JOB-INDEX of a pod named JOB-INDEX-xxxxx.
pub(crate) fn hostname(pod: &str) -> &str {
    pod.rsplit_once('-').map_or(pod, |(name, _)| name)
}

/// Drops the indexes that a scaled-down Job no longer has.
pub fn trim_indexes(spec: &JobSpec, status: &mut JobStatus) {
    let end = spec.completions.unwrap_or(0);
    let done = Indexes::parse_or_empty(&status.completed_indexes).retain_below(end);
    status.succeeded = done.count();
    status.completed_indexes = done.to_string();
    status.failed_indexes = Indexes::parse_or_empty(&status.failed_indexes)
        .retain_below(end)
        .to_string();
    status.index_failures.retain(|it| it.index < end);
}

/// Returns a predicate for the indexes that still need a pod.
pub(crate) fn pending_index_filter(spec: &JobSpec, status: &JobStatus) -> impl Fn(i32) -> bool + use<> {
    let end = spec.completions.unwrap_or(0);
    let ended = [&status.completed_indexes, &status.failed_indexes].map(|text| Indexes::parse_or_empty(text));
    move |index| (0..end).contains(&index) && ended.iter().all(|ended| !ended.contains(index))
}

/// Returns up to `most` of the lowest indexes that may get a pod now, and when the next backoff expires. `taken`: indexes with a pod.
pub fn next_indexes(
    spec: &JobSpec,
    status: &JobStatus,
    taken: &BTreeSet<i32>,
    most: usize,
    now: i64,
) -> (Vec<i32>, Option<i64>) {
    if spec.backoff_limit_per_index.is_none()
        && let Some(time) = backoff_until(status, now)
    {
        return (Vec::new(), Some(time));
    }
    let mut again = None;
    let failed: BTreeMap<i32, _> = status.index_failures.iter().map(|it| (it.index, it)).collect();
    let given_up = Indexes::parse_or_empty(&status.failed_indexes);
    let mut due = Vec::new();
    for index in Indexes::parse_or_empty(&status.completed_indexes).missing(spec.completions.unwrap_or(0)) {
        if due.len() == most {
            break;
        }
        if taken.contains(&index) || given_up.contains(index) {
            continue;
        }
        let failures = failed.get(&index);
        let next =
            failures.and_then(|it| backoff_after(it.count, millis(it.last_failure_time.as_ref()), now));
        match next {
            Some(time) => again = again.into_iter().chain([time]).min(),
            None => due.push(index),
        }
    }
    (due, again)
}

/// Returns the message for the first success policy rule that is met, as in Kubernetes (pkg/controller/job/success_policy.go).
pub fn succeeded_by_policy(spec: &JobSpec, status: &JobStatus) -> Option<String> {
    let policy = spec.success_policy.as_ref()?;
    let end = spec.completions.unwrap_or(0);
    let done = Indexes::parse_or_empty(&status.completed_indexes).retain_below(end);
    let holds = policy.rules.iter().position(|rule| {
        let wanted = Indexes::parse_or_empty(&rule.succeeded_indexes);
        let (count, all) = match rule.succeeded_indexes.is_empty() {
            true => (done.count(), end),
            false => {
                let missing = done.missing(end).filter(|index| wanted.contains(*index)).count();
                let missing = i32::try_from(missing).unwrap_or(i32::MAX);
                (wanted.count() - missing, wanted.count())
            }
        };
        count >= rule.succeeded_count.unwrap_or(all)
    });
    // No rule is met without at least one success, whatever its count.
    let holds = holds.filter(|_| done.count() > 0)?;
    Some(format!("Matched rules at index {holds}"))
}

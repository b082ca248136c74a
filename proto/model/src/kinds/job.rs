//! Job: pods that run to completion (Kubernetes, pkg/apis/batch/validation).

mod external;
pub mod indexes;
mod policy;

use proto::v1::object::Object as Any;
use proto::v1::{Affinity, Condition, Job, JobSpec, JobStatus, Object, PodTemplateSpec, TemplateContent};

use crate::display::age;
use crate::kinds::workload;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::{Errors, pod};
use crate::{InvalidValue, name};

pub use external::is_managed_externally;
pub(crate) use external::validate_external_status;

/// The default `backoffLimit`.
pub const BACKOFF_LIMIT: i32 = 6;
/// The completion mode in which each pod has a completion index.
pub const INDEXED: &str = "Indexed";
/// The pod label and annotation that hold the completion index.
pub const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The pod label that holds the Job's UID, unless the Job has a manual selector.
pub const CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";

/// The condition of a pod that its Job has abandoned. The pod is terminated, but its logs are kept.
pub const GIVEN_UP: &str = "bulkhead.io/GivenUp";

impl KindRules for Job {
    const INFO: KindInfo = KindInfo {
        api_version: "batch/v1",
        plural: "jobs",
        short_names: &[],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name: validate_job_name,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            default_spec(spec);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        validate_spec(errors, "spec", spec);
        // Pod names are NAME-INDEX plus a five-character suffix.
        let last = spec.completions.unwrap_or(1).saturating_sub(1).max(0);
        let most = name::GENERATED_PREFIX_MAX - format!("-{last}-").len();
        let length = self.metadata.as_ref().map_or(0, |meta| meta.name.len());
        if spec.completion_mode == INDEXED && length > most {
            let message = format!(
                "has {length} characters; with {} indexes at most {most} fit",
                last + 1
            );
            errors.add("metadata.name", message);
        }
        if spec.completion_mode == INDEXED
            && let Some(meta) = self.metadata.as_ref().filter(|meta| !meta.name.is_empty())
        {
            errors.check("metadata.name", name::validate_dns1123_label(&meta.name)); // it becomes part of host names
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        // Kubernetes, pkg/registry/batch/job/strategy.go, `shouldAllowMutablePodTemplate`.
        let is_idle = before.status.as_ref().is_none_or(|status| {
            status.active == 0
                && (status.start_time.is_none()
                    || find_true_condition(&status.conditions, "Suspended").is_some())
        });
        let (Some(before), Some(after)) = (&before.spec, &self.spec) else {
            return;
        };
        let waits = before.suspend && is_idle;
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        let message = format!("cannot change: `ctl delete job/{name}` first, then apply it again");
        let namespace = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
        let message = crate::suggestion::in_namespace(&message, namespace);
        // An elastic Indexed Job may change `completions` together with `parallelism`, for programs that redistribute their work.
        let is_elastic = after.completion_mode == INDEXED && after.completions == after.parallelism;
        for (field, is_same) in [
            (
                "completions",
                before.completions == after.completions || is_elastic,
            ),
            (
                "template",
                before.template == after.template || (waits && differs_only_in_scheduling(before, after)),
            ),
            ("completionMode", before.completion_mode == after.completion_mode),
            ("managedBy", before.managed_by == after.managed_by),
            ("selector", before.selector == after.selector),
            ("manualSelector", before.manual_selector == after.manual_selector),
            (
                "podFailurePolicy",
                before.pod_failure_policy == after.pod_failure_policy,
            ),
            ("successPolicy", before.success_policy == after.success_policy),
            (
                "backoffLimitPerIndex",
                before.backoff_limit_per_index == after.backoff_limit_per_index,
            ),
        ] {
            if !is_same {
                errors.add(format!("spec.{field}"), message.as_str());
            }
        }
    }

    /// The goal is reached when the Job is complete or suspended.
    fn progress(&self, _: i64) -> Progress {
        let conditions = self.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let is_suspended = self.spec.as_ref().is_some_and(|spec| spec.suspend);
        if let Some(failed) = find_true_condition(conditions, "Failed") {
            return Progress::Failed(format!("{}: {}", failed.reason, failed.message));
        }
        if is_suspended || find_true_condition(conditions, "Complete").is_some() {
            return Progress::Reached;
        }
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        Progress::Waiting(format!("job/{name}: {} pods have succeeded", self.completions()))
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        let spec = self.spec.get_or_insert_default();
        Some(WorkloadFields {
            replicas: None,
            template: &mut spec.template,
            rolls_out: false,
        })
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let template = self.spec.as_ref().and_then(|spec| spec.template.as_ref());
        let [containers, images, _] = workload::cells(template, None);
        vec![
            rules::name_cell(self),
            cell("STATUS", self.status_text()),
            cell("COMPLETIONS", self.completions()),
            cell("DURATION", self.duration(now)),
            rules::age_cell(self, now),
            containers,
            images,
        ]
    }
}

rules::status_with_conditions!(JobStatus);

/// Applies the defaults to a Job spec.
pub(super) fn default_spec(spec: &mut JobSpec) {
    if spec.parallelism.is_none() {
        spec.completions.get_or_insert(1);
    }
    spec.parallelism.get_or_insert(1);
    spec.backoff_limit
        .get_or_insert(match spec.backoff_limit_per_index {
            Some(_) => i32::MAX, // the per-index limit applies instead
            None => BACKOFF_LIMIT,
        });
    workload::default_template(&mut spec.template);
}

/// Validates the spec of a Job or of a Job template.
pub(super) fn validate_spec(errors: &mut Errors, path: &str, spec: &JobSpec) {
    for (field, value) in [
        ("parallelism", spec.parallelism),
        ("completions", spec.completions),
        ("backoffLimit", spec.backoff_limit),
        ("activeDeadlineSeconds", spec.active_deadline_seconds),
        ("ttlSecondsAfterFinished", spec.ttl_seconds_after_finished),
        ("backoffLimitPerIndex", spec.backoff_limit_per_index),
    ] {
        if let Some(value) = value {
            errors.range(format!("{path}.{field}"), value, 0, i32::MAX);
        }
    }
    external::validate_managed_by(errors, path, spec);
    policy::validate_indexed(errors, path, spec);
    policy::validate_failure_policy(errors, path, spec);
    match (&spec.selector, spec.manual_selector) {
        (Some(_), false) => {
            let message = "is generated: omit it, or set manualSelector: true to adopt existing pods";
            errors.add(format!("{path}.selector"), message);
        }
        (None, false) => {}
        (_, true) if path != "spec" => {
            let message = "is not for CronJobs: their Jobs would adopt each other's pods";
            errors.add(format!("{path}.manualSelector"), message);
        }
        (selector, true) => workload::validate_selector(errors, selector.as_ref(), spec.template.as_ref()),
    }
    validate_template(errors, &format!("{path}.template"), spec.template.as_ref());
}

/// Removes the generated selector, which is not stored. Kubernetes API clients receive it to find the Job's pods, and send it
/// back.
pub(crate) fn remove_generated_selector(object: &mut Object) {
    let Some(Any::Job(job)) = &mut object.object else {
        return;
    };
    if let (Some(meta), Some(spec)) = (&job.metadata, &mut job.spec)
        && !spec.manual_selector
    {
        let generated = [(CONTROLLER_UID.to_owned(), meta.uid.clone())].into();
        spec.selector
            .take_if(|selector| selector.match_labels == generated && selector.match_expressions.is_empty());
    }
}

/// Whether a terminating pod is replaced only after it has fully terminated.
pub fn replaces_only_terminated_pods(spec: &JobSpec) -> bool {
    match spec.pod_replacement_policy.as_str() {
        "" => spec.pod_failure_policy.is_some(),
        policy => policy == "Failed",
    }
}

/// Whether only the scheduling directives and container resources differ. A queue controller sets them when it resumes a suspended Job.
fn differs_only_in_scheduling(before: &JobSpec, after: &JobSpec) -> bool {
    let parts = |spec: &JobSpec| {
        let template = TemplateContent::from(spec.template.clone().unwrap_or_default());
        let (mut meta, mut pods) = (
            template.metadata.unwrap_or_default(),
            template.spec.unwrap_or_default(),
        );
        meta.labels.clear();
        meta.annotations.clear();
        pods.node_selector.clear();
        pods.tolerations.clear();
        pods.scheduling_gates.clear();
        for container in pods.containers.iter_mut().chain(&mut pods.init_containers) {
            container.resources = None;
        }
        // As in Kubernetes, node affinity may change, but inter-pod affinity may not.
        if let Some(affinity) = &mut pods.affinity {
            affinity.node_affinity = None;
        }
        pods.affinity = pods.affinity.filter(|rest| *rest != Affinity::default());
        (meta, pods)
    };
    parts(before) == parts(after)
}

/// The table cells of a Job, as in kubectl (pkg/printers/internalversion, `printJob`).
trait JobColumns {
    fn status_text(&self) -> &'static str;
    fn completions(&self) -> String;
    fn duration(&self, now: i64) -> String;
}

impl JobColumns for Job {
    fn status_text(&self) -> &'static str {
        let conditions = self.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let is_terminating = self
            .metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some());
        let first = |words: &[&'static str]| {
            let mut words = words.iter().copied();
            words.find(|word| find_true_condition(conditions, word).is_some())
        };
        first(&["Complete", "Failed"])
            .or(is_terminating.then_some("Terminating"))
            .or_else(|| first(&["Suspended", "FailureTarget", "SuccessCriteriaMet"]))
            .unwrap_or("Running")
    }

    fn completions(&self) -> String {
        let succeeded = self.status.as_ref().map_or(0, |status| status.succeeded);
        let none = JobSpec::default();
        let spec = self.spec.as_ref().unwrap_or(&none);
        match (spec.completions, spec.parallelism.unwrap_or(1)) {
            (Some(completions), _) => format!("{succeeded}/{completions}"),
            (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
            (None, _) => format!("{succeeded}/1"),
        }
    }

    fn duration(&self, now: i64) -> String {
        let Some(status) = &self.status else {
            return String::new();
        };
        let Some(start) = &status.start_time else {
            return String::new();
        };
        let failed =
            find_true_condition(&status.conditions, "Failed").and_then(|it| it.last_transition_time.as_ref());
        let end = status.completion_time.as_ref().or(failed);
        age::format_duration(end.map_or(now, |end| end.seconds) - start.seconds)
    }
}

fn find_true_condition<'a>(conditions: &'a [Condition], name: &str) -> Option<&'a Condition> {
    conditions
        .iter()
        .find(|condition| condition.r#type == name && condition.status == "True")
}

/// A Job's name must also be a valid label value, because its pods carry it in a label.
fn validate_job_name(text: &str) -> Result<(), InvalidValue> {
    name::validate_dns1123_subdomain(text)?;
    name::validate_label_value(text)
}

fn validate_template(errors: &mut Errors, path: &str, template: Option<&PodTemplateSpec>) {
    let Some(template) = template else {
        return errors.missing(path);
    };
    pod::validate_template(errors, path, template);
    if let Some(spec) = &template.spec
        && !matches!(spec.restart_policy.as_str(), "OnFailure" | "Never")
    {
        let message = "must be set for a Job: Never (a failed pod is replaced) or OnFailure \
                       (its containers are restarted)";
        errors.add_required(format!("{path}.spec.restartPolicy"), message);
    }
}

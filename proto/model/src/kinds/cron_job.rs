//! CronJob: creates Jobs on a schedule (Kubernetes, pkg/apis/batch/validation).

use proto::v1::{CronJob, CronJobSpec, CronJobStatus};

use super::job;
use crate::cron::{Schedule, time_zone};
use crate::display::age;
use crate::kinds::workload;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::{self, Errors};
use crate::{InvalidValue, Kind};
use crate::{default, name};

/// Job names append a dash and the scheduled minute, and must still be valid label values.
const NAME_BYTES_MAX: usize = 52;
/// The default `successfulJobsHistoryLimit`.
pub const DEFAULT_SUCCESSFUL_HISTORY: i32 = 3;
/// The default `failedJobsHistoryLimit`.
pub const DEFAULT_FAILED_HISTORY: i32 = 1;
/// The concurrency policy that starts no Job while the previous one is running.
pub const FORBID: &str = "Forbid";
/// The concurrency policy that replaces a running Job.
pub const REPLACE: &str = "Replace";

/// kubectl's placeholder for an empty table cell.
const NONE: &str = "<none>";

impl KindRules for CronJob {
    const INFO: KindInfo = KindInfo {
        api_version: "batch/v1",
        plural: "cronjobs",
        short_names: &["cj"],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name: validate_cron_job_name,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        default::set_if_empty(&mut spec.concurrency_policy, "Allow");
        spec.successful_jobs_history_limit
            .get_or_insert(DEFAULT_SUCCESSFUL_HISTORY);
        spec.failed_jobs_history_limit
            .get_or_insert(DEFAULT_FAILED_HISTORY);
        let template = spec.job_template.as_mut();
        if let Some(spec) = template.and_then(|template| template.spec.as_mut()) {
            job::default_spec(spec);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        if errors.required("spec.schedule".to_owned(), &spec.schedule) {
            errors.check("spec.schedule", Schedule::parse(&spec.schedule).map(|_| ()));
        }
        errors.check("spec.timeZone", time_zone(&spec.time_zone).map(|_| ()));
        for (field, value) in [
            ("startingDeadlineSeconds", spec.starting_deadline_seconds),
            ("successfulJobsHistoryLimit", spec.successful_jobs_history_limit),
            ("failedJobsHistoryLimit", spec.failed_jobs_history_limit),
        ] {
            if let Some(value) = value {
                errors.range(format!("spec.{field}"), value, 0, i32::MAX);
            }
        }
        let Some(template) = &spec.job_template else {
            return errors.missing("spec.jobTemplate");
        };
        if let Some(meta) = &template.metadata {
            validate::validate_template_metadata(errors, "spec.jobTemplate.metadata", Kind::Job, meta);
        }
        match &template.spec {
            Some(spec) => job::validate_spec(errors, "spec.jobTemplate.spec", spec),
            None => errors.missing("spec.jobTemplate.spec"),
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    /// A CronJob has no rollout to wait for.
    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        let spec = self.spec.get_or_insert_default();
        let template = spec.job_template.get_or_insert_default();
        Some(WorkloadFields {
            replicas: None,
            template: &mut template.spec.get_or_insert_default().template,
            rolls_out: false,
        })
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let none = (CronJobSpec::default(), CronJobStatus::default());
        let spec = self.spec.as_ref().unwrap_or(&none.0);
        let status = self.status.as_ref().unwrap_or(&none.1);
        let job = spec
            .job_template
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        let [containers, images, _] = workload::cells(job.and_then(|job| job.template.as_ref()), None);
        let last = status.last_schedule_time.as_ref();
        vec![
            rules::name_cell(self),
            cell("SCHEDULE", &spec.schedule),
            cell(
                "TIMEZONE",
                if spec.time_zone.is_empty() {
                    NONE
                } else {
                    &spec.time_zone
                },
            ),
            cell("SUSPEND", if spec.suspend { "True" } else { "False" }),
            cell("ACTIVE", status.active.len()),
            cell(
                "LAST SCHEDULE",
                last.map_or_else(|| NONE.to_owned(), |last| age::since(Some(last), now)),
            ),
            rules::age_cell(self, now),
            containers,
            images,
        ]
    }
}

rules::status_without_conditions!(CronJobStatus);

fn validate_cron_job_name(text: &str) -> Result<(), InvalidValue> {
    name::validate_dns1123_subdomain(text)?;
    match text.len() {
        ..=NAME_BYTES_MAX => Ok(()),
        length => Err(InvalidValue(format!(
            "has {length} characters; at most {NAME_BYTES_MAX} are allowed, because its Job names append a timestamp"
        ))),
    }
}

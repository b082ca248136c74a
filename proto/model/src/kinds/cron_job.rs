//! CronJob: creates Jobs on a schedule (Kubernetes, pkg/apis/batch/validation).

use proto::v1::{Condition, CronJob, CronJobSpec, CronJobStatus};

use super::job;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell};
use crate::schedule::{Schedule, zone};
use crate::validate::{self, Errors};
use crate::{age, default, name, workload};

/// Job names append a dash and the scheduled minute, and must still be valid label values.
const NAME_BYTES_MAX: usize = 52;
/// The default `successfulJobsHistoryLimit`.
pub const SUCCESSFUL: i32 = 3;
/// The default `failedJobsHistoryLimit`.
pub const FAILED: i32 = 1;
/// The concurrency policy that starts no Job while the previous one is running.
pub const FORBID: &str = "Forbid";
/// The concurrency policy that replaces a running Job.
pub const REPLACE: &str = "Replace";

/// kubectl's placeholder for an empty table cell.
const NONE: &str = "<none>";

impl Rules for CronJob {
    const ABOUT: About = About {
        api_version: "batch/v1",
        plural: "cronjobs",
        short: &["cj"],
        categories: &["all"],
        scope: Scope::Namespaced,
        name: cron_job_name,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Workload,
        idle: None,
    };

    fn complete(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        default::text(&mut spec.concurrency_policy, "Allow");
        spec.successful_jobs_history_limit.get_or_insert(SUCCESSFUL);
        spec.failed_jobs_history_limit.get_or_insert(FAILED);
        let template = spec.job_template.as_mut();
        if let Some(spec) = template.and_then(|template| template.spec.as_mut()) {
            job::complete(spec);
        }
    }

    fn check(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.add("spec", "is required");
        };
        if errors.required("spec.schedule".to_owned(), &spec.schedule) {
            errors.check("spec.schedule", Schedule::parse(&spec.schedule).map(|_| ()));
        }
        errors.check("spec.timeZone", zone(&spec.time_zone).map(|_| ()));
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
            return errors.add("spec.jobTemplate", "is required");
        };
        if let Some(meta) = &template.metadata {
            validate::written_metadata(errors, "spec.jobTemplate.metadata", meta);
        }
        match &template.spec {
            Some(spec) => job::check(errors, "spec.jobTemplate.spec", spec),
            None => errors.add("spec.jobTemplate.spec", "is required"),
        }
    }

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    /// A CronJob has no rollout to wait for.
    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        let spec = self.spec.get_or_insert_default();
        let template = spec.job_template.get_or_insert_default();
        Some(Pods {
            replicas: None,
            template: &mut template.spec.get_or_insert_default().template,
            rolls: false,
        })
    }

    fn row(&self, now: i64) -> Vec<Cell> {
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
            rules::name(self),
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
            rules::age(self, now),
            containers,
            images,
        ]
    }
}

impl Status for CronJobStatus {
    fn first() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        None
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        None
    }
}

fn cron_job_name(text: &str) -> Result<(), String> {
    name::dns1123_subdomain(text)?;
    match text.len() {
        ..=NAME_BYTES_MAX => Ok(()),
        length => Err(format!(
            "has {length} characters; at most {NAME_BYTES_MAX} are allowed, because its Job names append a timestamp"
        )),
    }
}

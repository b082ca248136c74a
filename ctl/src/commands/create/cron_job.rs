//! `ctl create cronjob`, and `ctl create job --from`, which runs a CronJob immediately.

use model::{Kind, object};
use proto::v1::{CronJob, CronJobSpec, Job, JobTemplateSpec, Object, ObjectMeta, OwnerReference};

use super::{job, metadata_with_name};
use crate::cluster::Cluster;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::target;

/// The annotation with which kubectl marks a manually created Job.
const MANUAL_ANNOTATION: (&str, &str) = ("cronjob.kubernetes.io/instantiate", "manual");

#[derive(clap::Args)]
pub(super) struct CronJobArgs {
    /// Name of the CronJob
    name: String,
    /// Container image to run
    #[arg(long, value_name = "IMAGE")]
    image: String,
    /// Cron schedule: minute, hour, day of month, month, day of week
    #[arg(long, value_name = "SCHEDULE")]
    schedule: String,
    /// Restart policy: `OnFailure` restarts a failed container, `Never` replaces its pod
    #[arg(long, value_name = "POLICY", value_parser = ["OnFailure", "Never"], default_value = "OnFailure")]
    restart: String,
    #[command(flatten)]
    pub(super) made: CreateOptions,
    /// Command and arguments that replace the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl CronJobArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Object {
        object::from(CronJob {
            metadata: Some(metadata_with_name(&self.name)),
            spec: Some(CronJobSpec {
                schedule: self.schedule.clone(),
                job_template: Some(JobTemplateSpec {
                    metadata: None,
                    spec: Some(job::job_spec(&self.image, &self.command, &self.restart)),
                }),
                ..CronJobSpec::default()
            }),
            ..CronJob::default()
        })
    }
}

/// Fetches a CronJob and builds a Job from its template. The CronJob owns this Job like its scheduled ones.
pub(super) async fn instantiate(cluster: &Cluster, from: &str, name: &str) -> Result<Object, CtlError> {
    let word = from.split_once('/').ok_or_else(|| not_a_cron_job(from))?;
    if Kind::parse(word.0).ok() != Some(Kind::CronJob) {
        return Err(not_a_cron_job(from));
    }
    let key = target::key(Kind::CronJob, &cluster.namespace, word.1.to_owned());
    let cron: Option<CronJob> = object::into(cluster.get(key).await?);
    let cron = cron.ok_or_else(|| not_a_cron_job(from))?;
    Ok(job_from_template(&cron, name))
}

fn not_a_cron_job(from: &str) -> CtlError {
    CtlError::Usage(format!("--from {from}: expected a CronJob, as cronjob/NAME"))
}

fn job_from_template(cron: &CronJob, name: &str) -> Object {
    let template = cron
        .spec
        .clone()
        .unwrap_or_default()
        .job_template
        .unwrap_or_default();
    let meta = template.metadata.unwrap_or_default();
    let mut annotations = meta.annotations;
    annotations.insert(MANUAL_ANNOTATION.0.to_owned(), MANUAL_ANNOTATION.1.to_owned());
    let owner = cron.metadata.clone().unwrap_or_default();
    object::from(Job {
        metadata: Some(ObjectMeta {
            labels: meta.labels,
            annotations,
            owner_references: vec![OwnerReference {
                api_version: Kind::CronJob.api_version().to_owned(),
                kind: Kind::CronJob.as_str().to_owned(),
                name: owner.name,
                uid: owner.uid,
                controller: Some(true),
                block_owner_deletion: None,
            }],
            ..metadata_with_name(name)
        }),
        spec: template.spec,
        ..Job::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_job_uses_the_template_and_is_owned_by_the_cron_job() {
        let text = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: report, uid: u1}, spec: {schedule: '@daily', jobTemplate: \
                    {metadata: {labels: {app: report}}, spec: {backoffLimit: 2, template: {spec: {restartPolicy: Never, containers: \
                    [{name: a, image: 'a:1'}]}}}}}}";
        let read = model::read::manifests("c.yaml", text.as_bytes())
            .unwrap()
            .remove(0);
        let job: Job = object::into(job_from_template(&object::into(read.object).unwrap(), "now")).unwrap();
        let meta = job.metadata.unwrap();
        assert_eq!(
            (meta.name.as_str(), meta.labels["app"].as_str()),
            ("now", "report")
        );
        assert_eq!(meta.annotations["cronjob.kubernetes.io/instantiate"], "manual");
        assert_eq!(
            (&*meta.owner_references[0].uid, job.spec.unwrap().backoff_limit),
            ("u1", Some(2))
        );
    }
}

//! `ctl create job`: a Job from an image or from a CronJob's template.

use model::object;
use proto::v1::{Container, Job, JobSpec, Object, PodSpec, PodTemplateSpec, TemplateContent};

use super::metadata_with_name;
use crate::create_options::{self, CreateOptions};

#[derive(clap::Args)]
pub(super) struct JobArgs {
    /// Name of the Job
    pub(super) name: String,
    /// Container image to run
    #[arg(
        long,
        value_name = "IMAGE",
        required_unless_present = "from",
        conflicts_with = "from"
    )]
    image: Option<String>,
    /// Create the Job from the template of a CronJob, given as cronjob/NAME
    #[arg(long, value_name = "CRONJOB", conflicts_with = "command")]
    pub(super) from: Option<String>,
    #[command(flatten)]
    pub(super) made: CreateOptions,
    /// Command and arguments that replace the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl JobArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Object {
        let image = self.image.as_deref().unwrap_or_default();
        object::from(Job {
            metadata: Some(metadata_with_name(&self.name)),
            spec: Some(job_spec(image, &self.command, "Never")),
            ..Job::default()
        })
    }
}

/// Builds the spec of a Job with one container.
pub(super) fn job_spec(image: &str, command: &[String], restart_policy: &str) -> JobSpec {
    let container = Container {
        name: create_options::name_from_image(image),
        image: image.to_owned(),
        command: command.to_vec(),
        ..Container::default()
    };
    JobSpec {
        template: Some(PodTemplateSpec::from(TemplateContent {
            metadata: None,
            spec: Some(PodSpec {
                containers: vec![container],
                restart_policy: restart_policy.to_owned(),
                ..PodSpec::default()
            }),
        })),
        ..JobSpec::default()
    }
}

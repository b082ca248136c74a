//! `ctl create job`: a Job from an image or from a CronJob's template.

use model::object;
use proto::v1::{Container, Job, JobSpec, Object, PodSpec, PodTemplate, PodTemplateSpec};

use super::named;
use crate::made::{self, Made};

/// Arguments of `ctl create job`.
#[derive(clap::Args)]
pub(super) struct JobArgs {
    /// Its name
    pub(super) name: String,
    /// The image
    #[arg(
        long,
        value_name = "IMAGE",
        required_unless_present = "from",
        conflicts_with = "from"
    )]
    image: Option<String>,
    /// Run this CronJob now, as cronjob/NAME
    #[arg(long, value_name = "CRONJOB", conflicts_with = "command")]
    pub(super) from: Option<String>,
    #[command(flatten)]
    pub(super) made: Made,
    /// The program and its arguments, in place of the image's
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl JobArgs {
    /// The object, without a namespace.
    pub(super) fn object(&self) -> Object {
        let image = self.image.as_deref().unwrap_or_default();
        object::from(Job {
            metadata: Some(named(&self.name)),
            spec: Some(spec(image, &self.command, "Never")),
            ..Job::default()
        })
    }
}

/// A Job of one image.
pub(super) fn spec(image: &str, command: &[String], restart_policy: &str) -> JobSpec {
    let container = Container {
        name: made::image_name(image),
        image: image.to_owned(),
        command: command.to_vec(),
        ..Container::default()
    };
    JobSpec {
        template: Some(PodTemplateSpec::from(PodTemplate {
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

//! `ctl create deployment`: a Deployment with one container for each image.

use std::collections::BTreeMap;

use model::object;
use proto::v1::{
    Container, ContainerPort, Deployment, DeploymentSpec, LabelSelector, Object, ObjectMeta, PodSpec,
    PodTemplateSpec, TemplateContent,
};

use super::metadata_with_name;
use crate::create_options::{self, CreateOptions};
use crate::error::CtlError;

#[derive(clap::Args)]
pub(super) struct DeploymentArgs {
    /// Name of the Deployment, and the value of its pods' `app` label
    name: String,
    /// Container image; if repeated, each image gets its own container
    #[arg(long = "image", required = true, value_name = "IMAGE", value_delimiter = ',')]
    images: Vec<String>,
    /// Number of replicas
    #[arg(short, long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(i32).range(0..))]
    replicas: i32,
    /// Port that the first container listens on
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(i32).range(1..=65535))]
    port: Option<i32>,
    #[command(flatten)]
    pub(super) made: CreateOptions,
    /// Command and arguments that replace the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl DeploymentArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        if self.images.len() > 1 && !self.command.is_empty() {
            let message = "a command requires a single --image; write a manifest for several containers";
            return Err(CtlError::Usage(message.to_owned()));
        }
        let labels = BTreeMap::from([("app".to_owned(), self.name.clone())]);
        let mut containers: Vec<Container> = Vec::new();
        for image in &self.images {
            let name = create_options::name_from_image(image);
            let same = containers
                .iter()
                .filter(|other| create_options::name_from_image(&other.image) == name);
            let name = match same.count() {
                0 => name,
                count => format!("{name}-{}", count + 1),
            };
            containers.push(Container {
                name,
                image: image.clone(),
                command: self.command.clone(),
                ..Container::default()
            });
        }
        // As in kubectl, the port belongs to the first container.
        if let (Some(port), Some(first)) = (self.port, containers.first_mut()) {
            first.ports.push(ContainerPort {
                container_port: port,
                ..ContainerPort::default()
            });
        }
        Ok(object::from(Deployment {
            metadata: Some(ObjectMeta {
                labels: labels.clone(),
                ..metadata_with_name(&self.name)
            }),
            spec: Some(DeploymentSpec {
                replicas: Some(self.replicas),
                selector: Some(LabelSelector {
                    match_labels: labels.clone(),
                    ..LabelSelector::default()
                }),
                template: Some(PodTemplateSpec::from(TemplateContent {
                    metadata: Some(ObjectMeta {
                        labels,
                        ..ObjectMeta::default()
                    }),
                    spec: Some(PodSpec {
                        containers,
                        ..PodSpec::default()
                    }),
                })),
                ..DeploymentSpec::default()
            }),
            ..Deployment::default()
        }))
    }
}

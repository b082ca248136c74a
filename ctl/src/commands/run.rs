//! `ctl run --name web IMAGE`: runs a single container in its own Pod.
//!
//! The hostname is a random id of twelve hexadecimal digits, regardless of the pod's name.

mod session;

use std::collections::BTreeMap;

use model::object;
use proto::v1::{
    Container, ContainerPort, EnvVar, Object, ObjectMeta, Pod, PodSpec, Quantity, ResourceRequirements,
    Service, ServicePort, ServiceSpec,
};

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::create_options::{self, CreateOptions};
use crate::error::CtlError;
use crate::output::Output;
use crate::watch_until;
use session::SessionArgs;

#[derive(clap::Args)]
pub(crate) struct RunArgs {
    /// Container image; or the name of the pod if --image is set
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Container image, for kubectl's form `ctl run NAME --image IMAGE`
    #[arg(long = "image", value_name = "IMAGE", conflicts_with = "name")]
    named_image: Option<String>,
    /// Name of the pod [default: the image name and a random suffix]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Environment variable of the container; may be repeated
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Label of the pod; may be repeated
    #[arg(
        short,
        long,
        alias = "labels",
        value_name = "NAME=VALUE",
        value_delimiter = ','
    )]
    label: Vec<String>,
    /// Port that the container listens on
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(i32).range(1..=65535))]
    port: Option<i32>,
    /// Also create a Service with the same name for --port
    #[arg(long, requires = "port")]
    expose: bool,
    /// Resource limit, such as cpu=500m or memory=64Mi; may be repeated
    #[arg(long, value_name = "NAME=AMOUNT")]
    limit: Vec<String>,
    /// Restart policy [default: Always; Never with -i, -t, --attach or --rm]
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "OnFailure", "Never"])]
    restart: Option<String>,
    /// Image pull policy
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Use the arguments after `--` as the command, instead of passing them to the image's entrypoint
    #[arg(long)]
    command: bool,
    /// Wait until the pod is ready
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    made: CreateOptions,
    /// Arguments for the image's entrypoint
    #[arg(last = true, value_name = "ARGUMENT")]
    args: Vec<String>,
}

/// Creates the pod. Fails if it already exists.
pub(crate) async fn run(
    args: RunArgs,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let id = apply::new_request_id().map_err(|status| CtlError::rejected(status.message()))?;
    let hostname: String = id.chars().take(12).collect();
    let (name, image) = match args.named_image {
        Some(image) => (args.image, image),
        None => {
            let name = args.name.unwrap_or_else(|| default_name(&args.image, &hostname));
            (name, args.image)
        }
    };
    let mut labels = parse_pairs(&args.label, "--label")?;
    if labels.is_empty() {
        labels.insert("run".to_owned(), name.clone());
    }
    let quantities = parse_pairs(&args.limit, "--limit")?;
    let resources = ResourceRequirements {
        limits: quantities
            .into_iter()
            .map(|(name, text)| (name, Quantity { text }))
            .collect(),
        ..ResourceRequirements::default()
    };
    let env = parse_pairs(&args.env, "--env")?;
    let (command, arguments) = if args.command {
        (args.args, Vec::new())
    } else {
        (Vec::new(), args.args)
    };
    let container = Container {
        name: name.clone(),
        image,
        command,
        args: arguments,
        env: env
            .into_iter()
            .map(|(name, value)| EnvVar {
                name,
                value,
                value_from: None,
            })
            .collect(),
        ports: args
            .port
            .map(|port| ContainerPort {
                container_port: port,
                ..ContainerPort::default()
            })
            .into_iter()
            .collect(),
        resources: (!resources.limits.is_empty()).then_some(resources),
        image_pull_policy: args.image_pull_policy.unwrap_or_default(),
        stdin: args.session.stdin,
        stdin_once: args.session.stdin,
        tty: args.session.tty,
        ..Container::default()
    };
    let restart = args.restart.unwrap_or_else(|| {
        let usual = if args.session.is_requested() {
            "Never"
        } else {
            "Always"
        };
        usual.to_owned()
    });
    let pod = Pod {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        metadata: Some(ObjectMeta {
            name,
            labels,
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            containers: vec![container],
            restart_policy: restart,
            // A printed manifest may be used for several pods, so it gets no hostname.
            hostname: match args.made.is_client_dry_run() {
                true => String::new(),
                false => hostname,
            },
            ..PodSpec::default()
        }),
        status: None,
    };
    let mut options = args.made;
    // In an attached session, print only the program's own output, without a message about the created pod.
    options.is_silent =
        args.session.is_requested() && !options.is_client_dry_run() && !options.is_server_dry_run();
    let service = args
        .port
        .filter(|_| args.expose)
        .map(|port| build_service(&pod, port));
    let objects = std::iter::once(object::from(pod)).chain(service).collect();
    let is_silent = options.is_silent;
    match options.create("run", objects, open, namespace, out).await? {
        Some((cluster, key)) if is_silent => args.session.run(&cluster, &key, out).await,
        Some((cluster, key)) if args.wait => watch_until::until_ready(&cluster, &key, 300, out).await,
        _ => Ok(()),
    }
}

/// Builds a Service that selects the pod.
fn build_service(pod: &Pod, port: i32) -> Object {
    let meta = pod.metadata.clone().unwrap_or_default();
    object::from(Service {
        metadata: Some(ObjectMeta {
            name: meta.name,
            ..ObjectMeta::default()
        }),
        spec: Some(ServiceSpec {
            selector: meta.labels,
            ports: vec![ServicePort {
                port,
                ..ServicePort::default()
            }],
            ..ServiceSpec::default()
        }),
        ..Service::default()
    })
}

/// Returns the image name with a random suffix.
fn default_name(image: &str, id: &str) -> String {
    let id: String = id.chars().take(5).collect();
    format!("{}-{id}", create_options::name_from_image(image))
}

fn parse_pairs(arguments: &[String], flag: &str) -> Result<BTreeMap<String, String>, CtlError> {
    arguments
        .iter()
        .map(|word| match word.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
            _ => Err(CtlError::Usage(format!("{flag} {word}: expected NAME=VALUE"))),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_name_is_derived_from_the_image() {
        assert_eq!(
            default_name("registry.example:5000/team/Web_App:1.2", "0123456789ab"),
            "web-app-01234"
        );
        assert_eq!(default_name("busybox@sha256:00", "0123456789ab"), "busybox-01234");
        assert_eq!(default_name(":", "0123456789ab"), "pod-01234");
    }
}

//! `ctl set image KIND/NAME CONTAINER=IMAGE...`: sets the container images of a Deployment or Pod. `ctl set resources`: sets their
//! requests and limits.

mod resources;

use clap::Subcommand;
use model::object;
use proto::v1::object::Object as Any;
use proto::v1::{Object, PodSpec};

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::{target, update};

#[derive(clap::Args)]
pub(crate) struct SetArgs {
    #[command(subcommand)]
    what: SetCommand,
}

#[derive(Subcommand)]
enum SetCommand {
    /// Set the container images of a pod or workload
    Image {
        /// Pod or workload, such as deployment/web, followed by CONTAINER=IMAGE pairs; the name `*` selects all containers
        #[arg(required = true, value_name = "KIND/NAME CONTAINER=IMAGE")]
        words: Vec<String>,
        /// `server` runs all checks in the cluster but changes nothing
        #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
        dry_run: String,
    },
    /// Set the requests and limits of containers. A pod is resized in place; a workload replaces its pods
    Resources(resources::ResourcesArgs),
}

/// Runs `ctl set`.
pub(crate) async fn run(args: SetArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (words, dry_run) = match args.what {
        SetCommand::Image { words, dry_run } => (words, dry_run),
        SetCommand::Resources(args) => return resources::run(args, cluster, out).await,
    };
    let first = words
        .iter()
        .position(|word| word.contains('='))
        .unwrap_or(words.len());
    let (resources, pairs) = words.split_at(first);
    let key = target::parse_single(resources, &cluster.namespace)?;
    let pairs = pairs.iter().map(|word| match word.split_once('=') {
        Some((container, image)) if !container.is_empty() && !image.is_empty() => {
            Ok((container.to_owned(), image.to_owned()))
        }
        _ => Err(CtlError::Usage(format!("`{word}` is not CONTAINER=IMAGE"))),
    });
    let pairs: Vec<(String, String)> = pairs.collect::<Result<_, _>>()?;
    if pairs.is_empty() {
        return Err(CtlError::Usage(
            "specify at least one image: CONTAINER=IMAGE".to_owned(),
        ));
    }
    let dry_run = dry_run == "server";
    let set = |object: &mut Object| set_images(object, &pairs);
    let changed = update::update_object(cluster, &key, "set image", dry_run, set).await?;
    let suffix = if dry_run { " (server dry run)" } else { "" };
    if changed {
        out.line(format_args!(
            "{} image updated{suffix}",
            target::display_key(&key)
        ))?;
    }
    Ok(())
}

fn set_images(object: &mut Object, pairs: &[(String, String)]) -> Result<(), CtlError> {
    let spec = pod_spec(object).ok_or_else(|| CtlError::rejected("only pods and workloads have images"))?;
    for (name, image) in pairs {
        let mut found = false;
        let containers = spec.init_containers.iter_mut().chain(&mut spec.containers);
        for container in containers.filter(|container| name == "*" || container.name == *name) {
            container.image.clone_from(image);
            found = true;
        }
        if !found {
            return Err(CtlError::rejected(format!(
                "there is no container named `{name}`"
            )));
        }
    }
    Ok(())
}

fn pod_spec(object: &mut Object) -> Option<&mut PodSpec> {
    if object::try_kind(object)?.creates_pods() {
        return object::workload_mut(object)?.template.as_mut()?.spec.as_mut();
    }
    match &mut object.object {
        Some(Any::Pod(pod)) => pod.spec.as_mut(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::{Container, Pod};

    use super::*;

    #[test]
    fn images_are_set_by_container_name_or_wildcard() {
        let container = |name: &str| Container {
            name: name.to_owned(),
            image: "old:1".to_owned(),
            ..Container::default()
        };
        let spec = PodSpec {
            init_containers: vec![container("first")],
            containers: vec![container("a"), container("b")],
            ..PodSpec::default()
        };
        let mut pod = Object {
            object: Some(Any::Pod(Box::new(Pod {
                spec: Some(spec),
                ..Pod::default()
            }))),
        };
        let pair = |name: &str, image: &str| [(name.to_owned(), image.to_owned())];
        set_images(&mut pod, &pair("b", "new:2")).unwrap();
        let of = |pod: &mut Object| {
            let spec = pod_spec(pod).unwrap();
            let all = spec.init_containers.iter().chain(&spec.containers);
            all.map(|container| container.image.clone()).collect::<Vec<_>>()
        };
        assert_eq!(of(&mut pod), ["old:1", "old:1", "new:2"]);
        set_images(&mut pod, &pair("*", "new:3")).unwrap();
        assert_eq!(of(&mut pod), ["new:3", "new:3", "new:3"]);
        assert!(set_images(&mut pod, &pair("c", "new:2")).is_err());
        assert!(set_images(&mut Object::default(), &pair("*", "new:2")).is_err());
    }
}

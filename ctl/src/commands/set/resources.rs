//! `ctl set resources KIND/NAME --requests cpu=500m --limits memory=1Gi`: sets the requests and limits of containers.

use model::{Kind, quantity};
use proto::v1::{Object, Quantity};

use super::pod_spec;
use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::{target, update};

#[derive(clap::Args)]
pub(super) struct ResourcesArgs {
    /// Pod or workload, such as pod/web-1 or deployment/web
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
    /// Container or sidecar to change [default: all containers except init containers]
    #[arg(short, long, value_name = "CONTAINER", alias = "containers")]
    container: Option<String>,
    /// Resource requests, such as cpu=500m,memory=256Mi
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = parse_quantity_pair, required_unless_present = "limits")]
    requests: Vec<(String, Quantity)>,
    /// Resource limits, such as cpu=1,memory=512Mi
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = parse_quantity_pair)]
    limits: Vec<(String, Quantity)>,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

fn parse_quantity_pair(word: &str) -> Result<(String, Quantity), String> {
    let (name, text) = word
        .split_once('=')
        .ok_or("expected NAME=AMOUNT, such as cpu=500m")?;
    quantity::parse(text).map_err(|error| error.to_string())?;
    let text = text.to_owned();
    Ok((name.to_owned(), Quantity { text }))
}

/// Runs `ctl set resources`.
pub(super) async fn run(args: ResourcesArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let dry_run = args.dry_run == "server";
    let set = |object: &mut Object| set_resources(object, &args);
    let changed = match key.kind == Kind::Pod.as_str() {
        true => update::resize_pod(cluster, &key, dry_run, set).await?,
        false => update::update_object(cluster, &key, "set resources", dry_run, set).await?,
    };
    let what = if changed { "updated" } else { "unchanged" };
    let suffix = if dry_run { " (server dry run)" } else { "" };
    out.line(format_args!(
        "{} resources {what}{suffix}",
        target::display_key(&key)
    ))
}

fn set_resources(object: &mut Object, args: &ResourcesArgs) -> Result<(), CtlError> {
    let spec = pod_spec(object);
    let spec = spec.ok_or_else(|| CtlError::rejected("only pods and workloads have resources"))?;
    let containers: Vec<_> = match &args.container {
        None => spec.containers.iter_mut().collect(),
        Some(name) => {
            let all = spec.init_containers.iter_mut().chain(&mut spec.containers);
            all.filter(|container| container.name == *name).collect()
        }
    };
    if let (Some(name), true) = (&args.container, containers.is_empty()) {
        return Err(CtlError::rejected(format!(
            "there is no container named `{name}`"
        )));
    }
    for container in containers {
        let resources = container.resources.get_or_insert_default();
        resources.requests.extend(args.requests.iter().cloned());
        resources.limits.extend(args.limits.iter().cloned());
    }
    Ok(())
}

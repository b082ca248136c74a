//! `ctl rollout status|history|undo|restart|pause|resume deployment/NAME`. Only `pause` and `resume` are limited to Deployments.

use clap::Subcommand;
use client::rollout::{self, Revision};
use model::rules::Progress;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::object::Object as Any;
use proto::v1::{DeploymentSpec, Object};
use rpc::v1::RollbackRequest;

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::{age, target, update, watch_until};

#[derive(clap::Args)]
pub(crate) struct RolloutArgs {
    #[command(subcommand)]
    verb: RolloutCommand,
}

#[derive(Subcommand)]
enum RolloutCommand {
    /// Wait until the latest revision is rolled out
    Status {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
        /// How long to wait; 0 waits forever
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = age::parse_timeout)]
        timeout: u64,
    },
    /// List the revisions of a workload
    History {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
    },
    /// Replace all pods of a workload without changing their configuration
    Restart {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
    },
    /// Pause a Deployment, so that template changes start no rollout
    Pause {
        /// Deployment, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
    },
    /// Resume a paused Deployment
    Resume {
        /// Deployment, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
    },
    /// Roll back to an earlier revision
    Undo {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
        /// Revision to roll back to; 0 is the previous revision
        #[arg(long, value_name = "N", default_value_t = 0)]
        to_revision: u32,
    },
}

/// Runs `ctl rollout`.
pub(crate) async fn run(args: RolloutArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    match args.verb {
        RolloutCommand::Status { target, timeout } => {
            wait_for_rollout(&parse_workload(&target, cluster)?, timeout, cluster, out).await
        }
        RolloutCommand::History { target } => {
            print_history(&parse_workload(&target, cluster)?, cluster, out).await
        }
        RolloutCommand::Restart { target } => restart(&parse_workload(&target, cluster)?, cluster, out).await,
        RolloutCommand::Pause { target } => {
            set_paused(&parse_deployment(&target, cluster)?, true, cluster, out).await
        }
        RolloutCommand::Resume { target } => {
            set_paused(&parse_deployment(&target, cluster)?, false, cluster, out).await
        }
        RolloutCommand::Undo { target, to_revision } => {
            let key = parse_workload(&target, cluster)?;
            let request = RollbackRequest {
                key: Some(key.clone()),
                revision: to_revision,
            };
            cluster
                .call_once(request, async |mut api, request| api.rollback(request).await)
                .await
                .map_err(|status| cluster.convert_status(status))?;
            out.line(format_args!("{} rolled back", target::display_key(&key)))
        }
    }
}

fn parse_deployment(arguments: &[String], cluster: &Cluster) -> Result<Key, CtlError> {
    parse_target(|kind| kind == Kind::Deployment, arguments, cluster)
}

/// Parses a reference to a workload that replaces its pods when its template changes.
fn parse_workload(arguments: &[String], cluster: &Cluster) -> Result<Key, CtlError> {
    parse_target(Kind::rolls_out, arguments, cluster)
}

fn parse_target(has: fn(Kind) -> bool, arguments: &[String], cluster: &Cluster) -> Result<Key, CtlError> {
    let key = target::parse_single(arguments, &cluster.namespace)?;
    if !Kind::from_name(&key.kind).is_some_and(has) {
        return Err(CtlError::Usage(format!(
            "this command supports only a {}, not {}",
            Kind::list_matching(has),
            target::display_key(&key)
        )));
    }
    Ok(key)
}

async fn wait_for_rollout(
    key: &Key,
    timeout: u64,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    watch_until::until(
        cluster,
        key,
        "to be rolled out",
        timeout,
        out,
        |object| match object {
            Some(object) => object::progress(object, age::now()),
            None => Progress::Failed("not found".to_owned()),
        },
    )
    .await?;
    out.line(format_args!(
        "{} successfully rolled out",
        target::display_key(key)
    ))
}

async fn restart(key: &Key, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    apply::print_warnings(&[], &rollout::restart(cluster, key).await?, out);
    out.line(format_args!("{} restarted", target::display_key(key)))
}

async fn set_paused(key: &Key, paused: bool, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let (verb, word) = match paused {
        true => ("rollout pause", "paused"),
        false => ("rollout resume", "resumed"),
    };
    let set = |object: &mut Object| {
        deployment_spec(object)?.paused = paused;
        Ok(())
    };
    let already = match update::update_object(cluster, key, verb, false, set).await? {
        true => "",
        false => "already ",
    };
    out.line(format_args!("{} {already}{word}", target::display_key(key)))
}

fn deployment_spec(object: &mut Object) -> Result<&mut DeploymentSpec, CtlError> {
    match &mut object.object {
        Some(Any::Deployment(deployment)) => Ok(deployment.spec.get_or_insert_default()),
        _ => Err(rollout::unexpected_kind()),
    }
}

fn row(revision: &Revision) -> Vec<String> {
    let mut row = vec![revision.number.to_string(), revision.meta.name.clone()];
    row.extend(revision.replicas.map(|replicas| replicas.to_string()));
    row.extend([
        age::since(revision.meta.creation_timestamp.as_ref()),
        revision.images().join(","),
        revision.cause().to_owned(),
    ]);
    row
}

async fn print_history(key: &Key, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let mut table = match key.kind == Kind::Deployment.as_str() {
        true => Table::new([
            "REVISION",
            "REPLICASET",
            "REPLICAS",
            "AGE",
            "IMAGES",
            "CHANGE-CAUSE",
        ]),
        false => Table::new(["REVISION", "CONTROLLERREVISION", "AGE", "IMAGES", "CHANGE-CAUSE"]),
    };
    for revision in rollout::list_revisions(cluster, key).await? {
        table.row(row(&revision));
    }
    out.table(&table)
}

//! `ctl rollout` and its subcommands. Only `pause` and `resume` are limited to Deployments.

pub(crate) mod evidence;
mod notes;

use clap::Subcommand;
use client::rollout::{self, Revision};
use model::config_rollout::{changed_sources, pin_notices};
use model::rollout::Action;
use model::rules::Progress;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::object::Object as Any;
use proto::v1::{DeploymentSpec, Object};
use rpc::v1::RollbackRequest;
use tonic::Code;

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
    /// End a canary and roll its revision out to all pods
    Promote {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
    },
    /// Roll back a canary, or an unfinished rollout that has automatic rollback
    Abort {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
    },
    /// Roll out a revision again that was rolled back automatically or aborted
    Retry {
        /// Deployment, StatefulSet or DaemonSet, such as deployment/web
        #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
        target: Vec<String>,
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
            let before = match cluster.fetch(key.clone()).await {
                Ok(workload) => Some(workload),
                // A rollback needs no permission to read the workload, and reports a missing workload itself.
                Err(status) if [Code::PermissionDenied, Code::NotFound].contains(&status.code()) => None,
                Err(status) => return Err(cluster.convert_status(status)),
            };
            let workload = cluster
                .call_once(request, async |mut api, request| api.rollback(request).await)
                .await
                .map_err(|status| cluster.convert_status(status))?;
            pin_notices(&workload).iter().for_each(|notice| out.note(notice));
            if let Some(note) = notes::describe_held_pods(&workload) {
                out.note(note);
            }
            let outcome = notes::describe_undo(before.as_ref(), &workload, to_revision);
            out.line(format_args!("{} {outcome}", target::display_key(&key)))
        }
        RolloutCommand::Promote { target } => control(&target, Action::Promote, cluster, out).await,
        RolloutCommand::Abort { target } => control(&target, Action::Abort, cluster, out).await,
        RolloutCommand::Retry { target } => control(&target, Action::Retry, cluster, out).await,
    }
}

async fn control(
    arguments: &[String],
    action: Action,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let key = parse_workload(arguments, cluster)?;
    rollout::control(cluster, &key, action).await?;
    // The request has succeeded, and needs no permission to read the workload.
    let note = match (action, cluster.get(key.clone()).await) {
        (Action::Abort, _) => None,
        (Action::Promote, Ok(workload)) => notes::describe_held_pods(&workload),
        (Action::Retry, Ok(workload)) => notes::describe_new_rollout(&workload),
        (_, Err(error)) => Some(format!("cannot check whether the rollout is paused: {error}")),
    };
    if let Some(note) = note {
        out.note(note);
    }
    let word = match action {
        Action::Promote => "promoted",
        Action::Abort => "aborted",
        Action::Retry => "retried",
    };
    out.line(format_args!("{} {word}", target::display_key(&key)))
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
    let mut notices = Vec::new();
    watch_until::until(
        cluster,
        key,
        "to be rolled out",
        timeout,
        out,
        |object| match object {
            Some(object) => {
                notices = pin_notices(object);
                object::progress(object, age::now())
            }
            None => Progress::Failed("not found".to_owned()),
        },
    )
    .await?;
    notices.iter().for_each(|notice| out.note(notice));
    out.line(format_args!(
        "{} successfully rolled out",
        target::display_key(key)
    ))
}

async fn restart(key: &Key, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let response = rollout::restart(cluster, key).await?;
    apply::print_warnings(&[], &response, out);
    let workload = response.results.first().and_then(|it| it.object.as_ref());
    if let Some(note) = workload.and_then(notes::describe_new_rollout) {
        out.note(note);
    }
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

/// Describes a revision's part in a managed rollout.
fn rollout_state(workload: &Object, revision: &Revision) -> String {
    let Some(status) = model::rollout::status(workload) else {
        return String::new();
    };
    let name = &revision.meta.name;
    match status
        .failures
        .iter()
        .rfind(|it| it.revision == *name && !it.retried)
    {
        Some(failure) => format!("Failed ({})", failure.reason),
        None if *name == status.revision => status.phase.clone(),
        None if *name == status.stable_revision => "Stable".to_owned(),
        None => String::new(),
    }
}

async fn print_history(key: &Key, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let workload = cluster.get(key.clone()).await?;
    let revisions = rollout::list_revisions(cluster, key).await?;
    let mut heading = match key.kind == Kind::Deployment.as_str() {
        true => vec!["REVISION", "REPLICASET", "REPLICAS"],
        false => vec!["REVISION", "CONTROLLERREVISION"],
    };
    heading.extend(["AGE", "IMAGES", "CHANGE-CAUSE"]);
    let mut rows: Vec<Vec<String>> = revisions.iter().map(row).collect();
    let previous = [None]
        .into_iter()
        .chain(revisions.iter().map(|it| Some(&it.template)));
    let changes = previous
        .zip(&revisions)
        .map(|(previous, it)| changed_sources(previous, &it.template).join(","));
    let states = revisions
        .iter()
        .map(|revision| rollout_state(&workload, revision));
    // These columns appear only for workloads that use their feature.
    for (name, cells) in [
        ("CONFIG", changes.collect::<Vec<_>>()),
        ("STATUS", states.collect()),
    ] {
        if cells.iter().any(|cell| !cell.is_empty()) {
            heading.push(name);
            rows.iter_mut().zip(cells).for_each(|(row, cell)| row.push(cell));
        }
    }
    let mut table = Table::new(heading);
    rows.into_iter().for_each(|row| table.row(row));
    out.table(&table)?;
    out.text(&evidence::describe_failures(cluster, &workload).await)
}

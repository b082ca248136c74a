//! `ctl rollout status|history|undo|restart|pause|resume deployment/NAME`. Only `pause` and `resume` are limited to Deployments.

use clap::Subcommand;
use model::rules::Progress;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::object::Object as Any;
use proto::v1::{Deployment, DeploymentSpec, Object, ObjectMeta, PodTemplateSpec, TemplateContent};
use rpc::v1::RollbackRequest;

use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::{age, target, update, watch_until};

/// The Kubernetes annotation that holds a ReplicaSet's revision.
const REVISION: &str = "deployment.kubernetes.io/revision";
/// The annotation that `kubectl rollout restart` sets to the time of the restart.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The optional annotation in which a user records the reason for a change.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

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

/// Sets a template annotation, which creates a new revision, as kubectl does.
async fn restart(key: &Key, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let now = age::format_timestamp(&proto::Timestamp {
        seconds: age::now(),
        nanos: 0,
    });
    let restart = |object: &mut Object| {
        if object::of::<Deployment>(object).is_some_and(is_paused) {
            let message = format!(
                "{} is paused: run `ctl rollout resume` first",
                target::display_key(key)
            );
            return Err(CtlError::rejected(message));
        }
        let pods = object::workload_mut(object).ok_or_else(unexpected_kind)?;
        let template = pods.template.get_or_insert_default();
        let annotations = &mut template.metadata.get_or_insert_default().annotations;
        annotations.insert(RESTARTED_AT.to_owned(), now.clone());
        Ok(())
    };
    let changed = update::update_object(cluster, key, "rollout restart", false, restart).await?;
    if !changed {
        let message = format!(
            "{} was already restarted within this second; try again",
            target::display_key(key)
        );
        return Err(CtlError::rejected(message));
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
        _ => Err(unexpected_kind()),
    }
}

fn unexpected_kind() -> CtlError {
    CtlError::rejected("the cluster returned an object of an unexpected kind")
}

fn is_paused(deployment: &Deployment) -> bool {
    deployment.spec.as_ref().is_some_and(|spec| spec.paused)
}

/// A current or earlier pod template of a workload.
struct Revision {
    number: u64,
    meta: ObjectMeta,
    /// Set only for a ReplicaSet.
    replicas: Option<i32>,
    template: PodTemplateSpec,
}

impl Revision {
    /// Reads the revision from a Deployment's ReplicaSet, or from another workload's ControllerRevision.
    fn from_object(object: Object) -> Option<Revision> {
        match object.object? {
            Any::ReplicaSet(set) => {
                let meta = set.metadata.unwrap_or_default();
                let spec = set.spec.unwrap_or_default();
                let number = meta.annotations.get(REVISION).and_then(|it| it.parse().ok());
                Some(Revision {
                    number: number.unwrap_or_default(),
                    meta,
                    replicas: Some(spec.replicas.unwrap_or_default()),
                    template: spec.template.unwrap_or_default(),
                })
            }
            Any::ControllerRevision(kept) => Some(Revision {
                number: u64::try_from(kept.revision).unwrap_or_default(),
                meta: kept.metadata.unwrap_or_default(),
                replicas: None,
                template: kept.data.unwrap_or_default().template.unwrap_or_default(),
            }),
            _ => None,
        }
    }

    fn row(self) -> Vec<String> {
        let containers = TemplateContent::from(self.template)
            .spec
            .unwrap_or_default()
            .containers;
        let images: Vec<String> = containers.into_iter().map(|container| container.image).collect();
        let cause = self.meta.annotations.get(CHANGE_CAUSE);
        let mut row = vec![self.number.to_string(), self.meta.name.clone()];
        row.extend(self.replicas.map(|replicas| replicas.to_string()));
        row.extend([
            age::since(self.meta.creation_timestamp.as_ref()),
            images.join(","),
            cause.cloned().unwrap_or_default(),
        ]);
        row
    }
}

async fn print_history(key: &Key, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let object = cluster.get(key.clone()).await?;
    let uid = &object::meta(&object).uid;
    let is_deployment = key.kind == Kind::Deployment.as_str();
    let (kind, mut table) = match is_deployment {
        true => {
            let heading = [
                "REVISION",
                "REPLICASET",
                "REPLICAS",
                "AGE",
                "IMAGES",
                "CHANGE-CAUSE",
            ];
            (Kind::ReplicaSet, Table::new(heading))
        }
        false => {
            let heading = ["REVISION", "CONTROLLERREVISION", "AGE", "IMAGES", "CHANGE-CAUSE"];
            (Kind::ControllerRevision, Table::new(heading))
        }
    };
    let query = Query {
        kind: kind.as_str().to_owned(),
        namespace: key.namespace.clone(),
        ..Query::default()
    };
    let all = cluster.list(&query).await?.items.into_iter();
    let mut revisions: Vec<Revision> = all
        .filter(|one| {
            object::meta(one)
                .owner_references
                .iter()
                .any(|owner| owner.uid == *uid)
        })
        .filter_map(Revision::from_object)
        .collect();
    revisions.sort_by_key(|revision| revision.number);
    for revision in revisions {
        table.row(revision.row());
    }
    out.table(&table)
}

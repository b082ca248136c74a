//! Follows operations on volumes until they finish, and shows their progress.

use std::collections::BTreeMap;
use std::time::Duration;

use client::volume_operations::create;
use model::kinds::volume_operations::{self, Phase};
use model::{Kind, object};
use proto::v1::{Object, VolumeOperationStatus};
use tokio::sync::Notify;

use crate::backup::volumes::note_skipped_claim;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;
use crate::output::{Output, sanitize_cell};
use crate::progress::{self, Meter, format_transfer};

/// The flags of commands that start operations.
#[derive(clap::Args)]
pub(crate) struct WaitArgs {
    /// Wait for the result; with --wait=false, return once the operation is stored
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) wait: bool,
    /// How long to wait; the operation continues afterwards [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = crate::age::parse_timeout)]
    pub(crate) timeout: Option<u64>,
}

impl Default for WaitArgs {
    fn default() -> Self {
        Self {
            wait: true,
            timeout: None,
        }
    }
}

/// Creates operations of one kind, and follows them.
pub(crate) async fn submit(
    cluster: &Cluster,
    operations: Vec<Object>,
    args: &WaitArgs,
    out: &mut Output,
) -> Result<(), CtlError> {
    let created = create(cluster, operations).await?;
    report(cluster, &created, args, out).await
}

/// Creates each backup or restore in its own transaction, so that a rejected one does not block the others, and follows them.
/// Skips terminating namespaces. Returns the number of created operations.
pub(crate) async fn submit_each(
    cluster: &Cluster,
    operations: Vec<Object>,
    args: &WaitArgs,
    out: &mut Output,
) -> Result<usize, CtlError> {
    let mut created: Vec<Object> = Vec::new();
    let mut failures: Vec<String> = Vec::new();
    for operation in operations {
        let namespace = object::meta(&operation).namespace.clone();
        let name = volume_operations::claim_name(&operation).unwrap_or_default();
        let claim = format!("pvc/{name} in {namespace}");
        match create(cluster, vec![operation]).await {
            Ok(stored) => created.extend(stored),
            Err(CtlError::Rejected(causes)) => {
                if is_terminating(cluster, &namespace).await {
                    note_skipped_claim(&claim, out);
                } else {
                    failures.push(format!("{claim}: {}", causes.join("; ")));
                }
            }
            Err(error) => return Err(error),
        }
    }
    match report(cluster, &created, args, out).await {
        Ok(()) if failures.is_empty() => Ok(created.len()),
        Ok(()) => Err(CtlError::Rejected(failures)),
        Err(CtlError::Rejected(failed)) => Err(CtlError::Rejected([failures, failed].concat())),
        Err(error) => {
            for failure in failures {
                out.note(format_args!("error: {failure}"));
            }
            Err(error)
        }
    }
}

/// Prints the names of new operations of one kind, and follows them.
pub(crate) async fn report(
    cluster: &Cluster,
    created: &[Object],
    args: &WaitArgs,
    out: &mut Output,
) -> Result<(), CtlError> {
    for operation in created {
        let line = format!("{} created", display(operation, &cluster.namespace));
        match args.wait {
            true => out.note(line),
            false => out.line(line)?,
        }
    }
    until_finished(cluster, created, args, out).await
}

/// Waits until all these operations of one kind have finished, and prints each result. Fails if one of them has failed.
pub(crate) async fn until_finished(
    cluster: &Cluster,
    created: &[Object],
    args: &WaitArgs,
    out: &mut Output,
) -> Result<(), CtlError> {
    let Some(first) = created.first().filter(|_| args.wait) else {
        return Ok(());
    };
    let namespace = &object::meta(first).namespace;
    let has_one_namespace = created.iter().all(|it| object::meta(it).namespace == *namespace);
    let query = Query {
        kind: object::kind(first).as_str().to_owned(),
        namespace: if has_one_namespace {
            namespace.clone()
        } else {
            String::new()
        },
        ..Query::default()
    };
    let versions = created
        .iter()
        .map(|it| object::meta(it).resource_version.parse().unwrap_or(0));
    let mut tracker = Tracker::new(created, &cluster.namespace);
    let finished = Notify::new();
    let watch = cluster.watch_forever(&query, &[], versions.min().unwrap_or(0), |changed, is_deleted| {
        tracker.observe(&changed, is_deleted, out)?;
        if tracker.unfinished.is_empty() {
            finished.notify_one();
        }
        Ok(())
    });
    let seconds = args.timeout.unwrap_or(0);
    tokio::select! {
        biased;
        () = finished.notified() => {}
        failed = watch => failed?,
        () = tokio::time::sleep(Duration::from_secs(seconds)), if args.timeout.is_some() => {
            let kind = object::kind(first).plural();
            let what = format!("the operation, which continues: see `ctl get {kind}`");
            return Err(CtlError::TimedOut { what, seconds });
        }
    }
    match tracker.failures.is_empty() {
        true => Ok(()),
        false => Err(CtlError::Rejected(tracker.failures)),
    }
}

/// The state of the followed operations.
struct Tracker<'a> {
    /// The last printed message of each unfinished operation, by uid.
    unfinished: BTreeMap<&'a str, String>,
    failures: Vec<String>,
    namespace: &'a str,
    meter: Meter,
}

impl<'a> Tracker<'a> {
    fn new(created: &'a [Object], namespace: &'a str) -> Self {
        let uids = created
            .iter()
            .map(|it| (object::meta(it).uid.as_str(), String::new()));
        Self {
            unfinished: uids.collect(),
            failures: Vec::new(),
            namespace,
            meter: Meter::start(),
        }
    }

    fn observe(&mut self, changed: &Object, is_deleted: bool, out: &mut Output) -> Result<(), CtlError> {
        let uid = object::meta(changed).uid.as_str();
        let (Some(printed), Some(status)) =
            (self.unfinished.get_mut(uid), volume_operations::status(changed))
        else {
            return Ok(());
        };
        let name = display(changed, self.namespace);
        // A message can quote file names from the volume.
        let mut line = format!("{name}: {}", sanitize_cell(&status.message));
        let namespace = object::meta(changed).namespace.as_str();
        if namespace != self.namespace {
            line = model::suggestion::in_namespace(&line, namespace);
        }
        match Phase::from_status(Some(status)) {
            Phase::Succeeded => out.line(line)?,
            Phase::Failed => self.failures.push(line),
            Phase::Pending | Phase::Running if is_deleted => {
                self.failures.push(format!("{name} was cancelled"))
            }
            Phase::Pending | Phase::Running => {
                if !status.message.is_empty() && *printed != status.message {
                    out.note(line);
                    printed.clone_from(&status.message);
                }
                self.meter.set(transfer_status(&name, status));
                return Ok(());
            }
        }
        self.meter.set(None);
        self.unfinished.remove(uid);
        Ok(())
    }
}

/// A namespace that cannot be read counts as active, so that the caller reports its original error.
async fn is_terminating(cluster: &Cluster, namespace: &str) -> bool {
    let found = cluster
        .find(object::make_key(Kind::Namespace, "", namespace))
        .await;
    matches!(found, Ok(Some(stored)) if object::meta(&stored).deletion_timestamp.is_some())
}

fn transfer_status(name: &str, status: &VolumeOperationStatus) -> Option<progress::Status> {
    let done = status.bytes_done.unsigned_abs();
    let total = Some(status.bytes_total.unsigned_abs()).filter(|total| *total > 0);
    (!status.step.is_empty() && status.message.is_empty()).then(|| progress::Status {
        action: format!("{name}: {}", status.step),
        amount: format_transfer(done, total),
        ratio: total.map(|total| (done, total)),
    })
}

/// Formats `KIND/NAME`, with the namespace unless it is the selected one.
fn display(operation: &Object, selected: &str) -> String {
    let (kind, meta) = (object::kind(operation).singular(), object::meta(operation));
    match meta.namespace == selected {
        true => format!("{kind}/{}", meta.name),
        false => format!("{kind}/{} in {}", meta.name, meta.namespace),
    }
}

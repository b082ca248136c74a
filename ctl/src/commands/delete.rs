//! `ctl delete`: deletes objects by file, name or label, and waits until the deletion is complete.

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::state::v1::{DeleteOp, Key};
use rpc::v1::DeleteRequest;

use crate::cluster::Cluster;
use crate::commands::{apply, get};
use crate::custom_resources;
use crate::error::CtlError;
use crate::manifest_files::ManifestFiles;
use crate::output::Output;
use crate::selection::SelectionArgs;
use crate::target;
use crate::volume_claims;
use crate::watch_until;

#[derive(clap::Args)]
pub(crate) struct DeleteArgs {
    /// Objects to delete: KIND/NAME..., KIND NAME..., or a kind with -l or --all
    #[arg(value_name = "KIND/NAME")]
    targets: Vec<String>,
    #[command(flatten)]
    files: ManifestFiles,
    #[command(flatten)]
    selected: SelectionArgs,
    /// How to treat dependents: delete them afterwards (`background`), delete them first (`foreground`), or keep them (`orphan`)
    #[arg(long, value_name = "POLICY", default_value = "background", value_parser = ["background", "foreground", "orphan"])]
    cascade: String,
    /// Seconds that a pod gets to terminate; 0 kills it immediately
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(i32).range(0..))]
    grace_period: Option<i32>,
    /// Use a grace period of one second
    #[arg(long, conflicts_with_all = ["grace_period", "force"])]
    now: bool,
    /// Kill pods immediately, and remove pods of lost nodes. An at-most-once pod is removed only after it has certainly stopped
    #[arg(long)]
    force: bool,
    /// Succeed if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Return without waiting for the deletion to complete
    #[arg(long = "no-wait", conflicts_with = "wait")]
    no_wait: bool,
    /// Wait until the deletion is complete
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait: bool,
    /// How long to wait for each object; 0 waits forever
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::age::parse_timeout)]
    timeout: u64,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

/// An existing object that will be deleted.
struct DeleteTarget {
    key: Key,
    uid: String,
    /// A notice about the volume data that the deletion destroys.
    data_loss_warning: Option<String>,
}

/// Deletes the existing objects in one transaction and waits for them. Missing objects are then reported as an error, unless
/// `--ignore-not-found` is set.
pub(crate) async fn run(
    args: DeleteArgs,
    cluster: &Cluster,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for key in resolve_keys(&args, cluster, namespace, out).await? {
        match cluster.find(key.clone()).await? {
            Some(object) => found.push(DeleteTarget {
                key,
                uid: object::meta(&object).uid.clone(),
                data_loss_warning: volume_claims::data_loss_warning(cluster, &object).await?,
            }),
            None => missing.push(get::not_found(
                watch_until::kind_of(&key)?,
                &key.name,
                &key.namespace,
            )),
        }
    }
    if args.ignore_not_found {
        missing.clear();
    }
    if !found.is_empty() {
        delete(&args, cluster, &found, out).await?;
    } else if missing.is_empty() {
        out.note("nothing to delete");
    }
    if missing.is_empty() {
        Ok(())
    } else {
        Err(CtlError::Rejected(missing))
    }
}

async fn delete(
    args: &DeleteArgs,
    cluster: &Cluster,
    found: &[DeleteTarget],
    out: &mut Output,
) -> Result<(), CtlError> {
    let dry_run = args.dry_run == "server";
    let propagation = match args.cascade.as_str() {
        "foreground" => "Foreground",
        "orphan" => "Orphan",
        _ => "Background",
    };
    let grace = match (args.force, args.now) {
        (true, _) => Some(0),
        (false, true) => Some(1),
        (false, false) => args.grace_period,
    };
    let target = |found: &DeleteTarget| DeleteOp {
        key: Some(found.key.clone()),
        uid: found.uid.clone(),
        propagation: propagation.to_owned(),
        grace_period_seconds: grace,
    };
    let request = DeleteRequest {
        targets: found.iter().map(target).collect(),
        dry_run,
        request_id: apply::new_request_id().map_err(|status| cluster.convert_status(status))?,
        ..DeleteRequest::default()
    };
    cluster
        .call(request, async |mut api, request| api.delete(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let suffix = if dry_run { " (server dry run)" } else { "" };
    for one in found {
        out.line(format_args!("{} deleted{suffix}", target::display_key(&one.key)))?;
        one.data_loss_warning.iter().for_each(|lost| out.note(lost));
    }
    if dry_run || args.no_wait || !args.wait {
        return Ok(());
    }
    for one in found {
        report_claim_users(cluster, &one.key, out).await?;
        watch_until::until_deleted(cluster, &one.key, &one.uid, args.timeout, out).await?;
    }
    Ok(())
}

/// Prints the pods that block the deletion of a PersistentVolumeClaim.
async fn report_claim_users(cluster: &Cluster, key: &Key, out: &mut Output) -> Result<(), CtlError> {
    if key.kind != Kind::PersistentVolumeClaim.as_str() {
        return Ok(());
    }
    let pods = match volume_claims::pods_using_claim(cluster, &key.namespace, &key.name).await {
        Ok(pods) => pods,
        Err(CtlError::Rejected(_)) => return Ok(()), // the user may lack permission to list pods
        Err(failed) => return Err(failed),
    };
    if !pods.is_empty() {
        out.note(format_args!(
            "{} is not deleted until these pods stop using it: {}",
            target::display_key(key),
            pods.join(", ")
        ));
    }
    Ok(())
}

/// Returns whether `key` is a system namespace, which cannot be deleted.
fn is_system_namespace(key: &Key) -> bool {
    key.kind == Kind::Namespace.as_str()
        && state::kinds::namespaces::is_immortal(state::SCHEMA_LEVEL, &key.name)
}

/// Returns the keys to delete. Objects from manifests are deduplicated and returned in reverse order of their creation.
async fn resolve_keys(
    args: &DeleteArgs,
    cluster: &Cluster,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<Vec<Key>, CtlError> {
    if !args.files.filename.is_empty() {
        // Ignoring a selector would delete more than the user intended.
        if !args.targets.is_empty() || args.selected.is_set() {
            let message = "either -f FILE, or names, -l SELECTOR or --all, not both";
            return Err(CtlError::Usage(message.to_owned()));
        }
        let mut manifests = args
            .files
            .read_with_crds(&[], async || custom_resources::fetch_crds(cluster).await)
            .await?;
        apply::assign_namespaces(&mut manifests, namespace)?;
        let mut seen = BTreeSet::new();
        let keys = manifests
            .iter()
            .rev()
            .map(|manifest| object::key(&manifest.object));
        let (protected, deletable): (Vec<Key>, Vec<Key>) = keys.partition(is_system_namespace);
        for key in protected {
            // Kubernetes also keeps this object and deletes the rest of the file.
            out.note(format_args!(
                "{} is not deleted: it is a system namespace",
                target::display_key(&key)
            ));
        }
        return Ok(deletable
            .into_iter()
            .filter(|key| seen.insert((key.kind.clone(), key.namespace.clone(), key.name.clone())))
            .collect());
    }
    args.selected.resolve_keys(&args.targets, cluster).await
}

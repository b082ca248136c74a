//! `ctl apply FILE...`: creates or updates the objects in manifests. All documents form one transaction.

use std::path::PathBuf;

pub(crate) use client::write::{apply_objects, new_request_id, to_apply_items};
use model::read::Manifest;
use model::{default, object};
use proto::v1::Object;
use rpc::v1::{ApplyRequest, ApplyResponse, ApplyResult, Refusals, Warning};
use state::warnings::{self, ApplyWarning};

use crate::cluster::Cluster;
use crate::custom_resources;
use crate::error::{self, CtlError};
use crate::manifest_files::ManifestFiles;
use crate::output::Output;
use crate::prune::PruneArgs;
use crate::{target, watch_until};

#[derive(clap::Args)]
pub(crate) struct ApplyArgs {
    /// Manifest files or directories, or - for standard input (same as -f)
    #[arg(value_name = "FILE|DIR|-")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    files: ManifestFiles,
    /// Skip and report objects of unsupported kinds, and apply the rest
    #[arg(long)]
    skip_unsupported: bool,
    /// Change nothing: `server` runs all checks in the cluster; `client` only parses the manifests and, if a cluster is configured, checks
    /// which objects exist
    #[arg(long, value_name = "WHERE", value_parser = ["server", "client", "none"], default_value = "none")]
    dry_run: String,
    #[command(flatten)]
    pruned: PruneArgs,
    /// Name of the field manager. Fields that it applied earlier and now omits are removed; fields of other managers are kept
    #[arg(long, value_name = "NAME", default_value = "ctl")]
    field_manager: String,
    /// Wait until the applied objects are ready
    #[arg(long)]
    wait: bool,
    /// How long --wait waits for each object
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::age::parse_duration)]
    timeout: u64,
    /// Print the resulting objects in this format
    #[arg(short, long, value_name = "FORMAT", value_parser = ["yaml", "json", "name"])]
    output: Option<String>,
}

/// Reads all manifests, applies them in one call, and prints a line for each object. Manifest errors are reported even if no cluster is
/// configured.
pub(crate) async fn run(
    args: ApplyArgs,
    open: impl Fn() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    if args.paths.is_empty() && args.files.filename.is_empty() {
        return Err(CtlError::Usage(
            "name a manifest: `ctl apply FILE`, a directory, or -".to_owned(),
        ));
    }
    let fetch_crds = async || custom_resources::fetch_crds(&open()?).await;
    let mut manifests = match args.skip_unsupported {
        true => {
            let left_out = |line: &str| out.note(format_args!("left out: {line}"));
            args.files
                .read_supported(&args.paths, fetch_crds, left_out)
                .await?
        }
        false => args.files.read_with_crds(&args.paths, fetch_crds).await?,
    };
    reject_cluster_managed_kinds(&manifests)?;
    assign_namespaces(&mut manifests, namespace)?;
    let prune = args.pruned.build_request(&mut manifests)?;
    if args.dry_run == "client" {
        if prune.is_some() {
            return Err(CtlError::Usage(
                "only the cluster can determine what --prune deletes: use --dry-run=server".to_owned(),
            ));
        }
        let response = client_dry_run(open, &manifests).await?;
        print_warnings(&manifests, &response, out);
        print_results(&args, response, " (dry run)", out)?;
        return Ok(());
    }
    let cluster = &open()?;
    let dry_run = args.dry_run == "server";
    let request = ApplyRequest {
        items: to_apply_items(&manifests),
        dry_run,
        request_id: new_request_id().map_err(|status| cluster.convert_status(status))?,
        manager: args.field_manager.clone(),
        prune,
        ..ApplyRequest::default()
    };
    let response = client::write::apply_manifests(cluster, request)
        .await
        .map_err(|status| error_with_positions(cluster, &manifests, status))?;
    print_warnings(&manifests, &response, out);
    let suffix = if dry_run { " (server dry run)" } else { "" };
    let revision = response.revision;
    let mut applied = print_results(&args, response, suffix, out)?;
    if args.wait && !dry_run {
        let users = client::config_rollout::users(cluster, &applied).await?;
        applied.extend(users);
        watch_until::until_all_ready(cluster, applied, revision, args.timeout, out).await?;
    }
    Ok(())
}

/// Prints the server's warnings about differences from Kubernetes, each with its manifest position or else with its object.
pub(crate) fn print_warnings(manifests: &[Manifest], response: &ApplyResponse, out: &mut Output) {
    for warning in &response.warnings {
        let item = warning.item as usize;
        let object = response
            .results
            .get(item)
            .and_then(|result| result.object.as_ref());
        match (manifests.get(item), object) {
            (Some(manifest), _) => {
                let line = manifest.error_at(&warning.path, &warning.message);
                out.note(format_args!("warning: {line}"));
            }
            (None, _) if warning.path.is_empty() => out.note(format_args!("warning: {}", warning.message)),
            (None, Some(object)) => {
                let shown = target::display_key(&object::key(object));
                out.note(format_args!(
                    "warning: {shown}: {}: {}",
                    warning.path, warning.message
                ));
            }
            (None, None) => out.note(format_args!("warning: {}: {}", warning.path, warning.message)),
        }
    }
}

/// Prints the outcome for each object. Returns the objects that were not pruned.
fn print_results(
    args: &ApplyArgs,
    response: ApplyResponse,
    suffix: &str,
    out: &mut Output,
) -> Result<Vec<Object>, CtlError> {
    let mut applied = Vec::new();
    for result in response.results {
        let Some(object) = result.object else { continue };
        let shown = target::display_key(&object::key(&object));
        match args.output.as_deref() {
            None => out.line(format_args!("{shown} {}{suffix}", result.outcome))?,
            Some("name") => out.line(shown)?,
            Some("json") => out.json(&(crate::rows::json_text(&object)? + "\n"))?,
            Some(_) => out.data(&format!("---\n{}", model::write::yaml(&object)))?,
        }
        if result.outcome != "pruned" {
            applied.push(object);
        }
    }
    Ok(applied)
}

/// Implements `--dry-run=client`: predicts each outcome only from whether the object exists. Without a configured cluster, as in offline
/// validation, no object exists.
async fn client_dry_run(
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    manifests: &[Manifest],
) -> Result<ApplyResponse, CtlError> {
    let cluster = match open() {
        Ok(cluster) => Some(cluster),
        Err(CtlError::NoCluster { .. }) => None,
        Err(error) => return Err(error),
    };
    let mut objects: Vec<Object> = manifests.iter().map(|manifest| manifest.object.clone()).collect();
    objects.iter_mut().for_each(default::apply_defaults);
    let warning = |advice: ApplyWarning| Warning {
        item: u32::try_from(advice.item).unwrap_or(u32::MAX),
        path: advice.path,
        message: advice.message,
    };
    let mut response = ApplyResponse {
        warnings: warnings::for_manifests(&objects)
            .into_iter()
            .map(warning)
            .collect(),
        ..ApplyResponse::default()
    };
    for object in objects {
        let existing = match &cluster {
            Some(cluster) => cluster.find(object::key(&object)).await?,
            None => None,
        };
        response.results.push(ApplyResult {
            object: Some(object),
            outcome: match existing {
                Some(_) => "configured".to_owned(),
                None => "created".to_owned(),
            },
        });
    }
    Ok(response)
}

/// Rejects kinds that only the cluster may create.
pub(crate) fn reject_cluster_managed_kinds(manifests: &[Manifest]) -> Result<(), CtlError> {
    let refused = manifests.iter().filter_map(|manifest| {
        let message = object::kind(&manifest.object).read_only_reason()?;
        Some(manifest.error_at("kind", &message).to_string())
    });
    let refusals: Vec<String> = refused.collect();
    if refusals.is_empty() {
        Ok(())
    } else {
        Err(CtlError::Rejected(refusals))
    }
}

/// Sets each object's namespace: from its manifest, else from `-n`, else `default`. Fails if the manifest and `-n` differ.
pub(crate) fn assign_namespaces(manifests: &mut [Manifest], flag: Option<&str>) -> Result<(), CtlError> {
    let mut refusals = Vec::new();
    for manifest in manifests {
        if !object::kind(&manifest.object).namespaced() {
            continue;
        }
        let own = object::meta(&manifest.object).namespace.clone();
        match flag {
            Some(flag) if !own.is_empty() && own != flag => {
                let message = format!("`{own}` differs from -n {flag}");
                refusals.push(manifest.error_at("metadata.namespace", &message).to_string());
            }
            _ if own.is_empty() => {
                let meta = object::meta_mut(&mut manifest.object);
                flag.unwrap_or(default::NAMESPACE).clone_into(&mut meta.namespace);
            }
            _ => {}
        }
    }
    if refusals.is_empty() {
        Ok(())
    } else {
        Err(CtlError::Rejected(refusals))
    }
}

/// Converts a rejected apply into errors that start with the file, line and column of the offending field.
pub(crate) fn error_with_positions(
    cluster: &Cluster,
    manifests: &[Manifest],
    status: tonic::Status,
) -> CtlError {
    use proto::Message;
    let refusals = match Refusals::decode(status.details()) {
        Ok(refusals) if !refusals.refusals.is_empty() => refusals.refusals,
        _ => return cluster.convert_status(status),
    };
    let lines = error::status_messages(&status)
        .into_iter()
        .zip(&refusals)
        .map(|(line, refusal)| match manifests.get(refusal.item as usize) {
            None => line,
            Some(manifest) => {
                let at = manifest.position(&refusal.path);
                let shown = target::display_key(&object::key(&manifest.object));
                let subject = if refusal.path.is_empty() {
                    format!("{shown}: ")
                } else {
                    String::new()
                };
                format!("{}:{}:{}: {subject}{line}", manifest.file, at.line, at.column)
            }
        });
    CtlError::Rejected(lines.collect())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    #[test]
    fn manifests_are_checked_where_no_cluster_is_configured() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let apply = |text: &str, dry_run: &str| {
            std::fs::write(&path, text).unwrap();
            let file = path.to_str().unwrap();
            let words = ["ctl", "--config", "/nowhere/config", "apply", dry_run, file].map(OsString::from);
            let arguments = crate::command_line::parse(&words).unwrap();
            runtime.block_on(crate::run(arguments, &mut Output::new()))
        };
        let map = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";
        apply(map, "--dry-run=client").unwrap();
        let server = apply(map, "--dry-run=server");
        assert!(matches!(server, Err(CtlError::NoCluster { .. })), "{server:?}");
        let set = "apiVersion: apps/v1\nkind: ReplicaSet\nmetadata: {name: a}\nspec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}\n";
        apply(set, "--dry-run=client").unwrap();
    }
}

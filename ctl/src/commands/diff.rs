//! `ctl diff -f FILE`: prints the changes of an apply as a unified diff. The cluster computes them as it would for the real apply.
//! The exit code is 0 without differences, 1 with differences, and above 1 after an error.

use std::path::PathBuf;

use client::{object_diff, unified_diff};
use model::object;
use proto::v1::Object;
use rpc::v1::ApplyRequest;

use super::apply;
use crate::cluster::Cluster;
use crate::custom_resources;
use crate::error::CtlError;
use crate::manifest_files::ManifestFiles;
use crate::output::Output;
use crate::prune::PruneArgs;

/// The exit code after an error, because 1 means that differences were found.
const ERROR_EXIT_CODE: i32 = 2;

#[derive(clap::Args)]
pub(crate) struct DiffArgs {
    /// Manifest files or directories, or - for standard input (same as -f)
    #[arg(value_name = "FILE|DIR|-")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    files: ManifestFiles,
    #[command(flatten)]
    pruned: PruneArgs,
    /// Name of the field manager that would apply the manifests
    #[arg(long, value_name = "NAME", default_value = "ctl")]
    field_manager: String,
}

/// Prints the differences, and maps the result to the exit code.
pub(crate) async fn run(
    args: DiffArgs,
    open: impl Fn() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    match compare(args, open, namespace, out).await {
        Ok(false) => Ok(()),
        Ok(true) => Err(CtlError::Exited(1)),
        Err(error) if error.exit_code() == 1 => {
            for line in error.to_string().lines() {
                out.note(format_args!("error: {line}"));
            }
            Err(CtlError::Exited(ERROR_EXIT_CODE))
        }
        Err(error) => Err(error),
    }
}

async fn compare(
    args: DiffArgs,
    open: impl Fn() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<bool, CtlError> {
    if args.paths.is_empty() && args.files.filename.is_empty() {
        return Err(CtlError::Usage(
            "name a manifest: `ctl diff -f FILE`, a directory, or -".to_owned(),
        ));
    }
    let mut manifests = args
        .files
        .read_with_crds(&args.paths, async || custom_resources::fetch_crds(&open()?).await)
        .await?;
    apply::reject_cluster_managed_kinds(&manifests)?;
    let cluster = &open()?;
    apply::assign_namespaces(&mut manifests, namespace)?;
    let prune = args.pruned.build_request(&mut manifests)?;
    let request = ApplyRequest {
        items: apply::to_apply_items(&manifests),
        dry_run: true,
        request_id: apply::new_request_id().map_err(|status| cluster.convert_status(status))?,
        manager: args.field_manager,
        prune,
        ..ApplyRequest::default()
    };
    let response = client::write::apply_manifests(cluster, request)
        .await
        .map_err(|status| apply::error_with_positions(cluster, &manifests, status))?;
    apply::print_warnings(&manifests, &response, out);
    let mut differs = false;
    for result in response.results {
        let Some(merged) = result.object.filter(|_| result.outcome != "unchanged") else {
            continue;
        };
        let name = header_name(&merged);
        let (live, merged) = match result.outcome.as_str() {
            "created" => (None, Some(merged)),
            "pruned" => (Some(merged), None),
            _ => (cluster.find(object::key(&merged)).await?, Some(merged)),
        };
        let (old, new) = object_diff::render_pair(live, merged, &custom_resources::to_stored_json);
        let text = unified_diff::diff(&format!("LIVE/{name}"), &format!("MERGED/{name}"), &old, &new);
        differs |= !text.is_empty();
        out.text(&text)?;
    }
    Ok(differs)
}

/// Returns an object's name in the diff header, as kubectl formats it: `apps.v1.Deployment.default.web`.
fn header_name(object: &Object) -> String {
    let shown = custom_resources::to_json(object);
    let parts = ["/apiVersion", "/kind", "/metadata/namespace", "/metadata/name"];
    let parts = parts
        .into_iter()
        .filter_map(|pointer| shown.pointer(pointer)?.as_str());
    parts.collect::<Vec<_>>().join(".").replace('/', ".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_name_matches_kubectl() {
        let secret = object::with_key(model::Kind::Secret, "default", "s");
        assert_eq!(header_name(&secret), "v1.Secret.default.s");
    }
}

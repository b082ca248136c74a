//! `ctl patch KIND/NAME -p PATCH`: applies a patch to an object without overwriting concurrent changes.

use std::io::Read;
use std::path::{Path, PathBuf};

use model::object;
use model::patch::{PatchType as PatchFormat, apply_to_object};
use proto::v1::Object;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::{target, update};

/// The size limit of a patch. It exceeds the size limit of an object.
const PATCH_BYTES_MAX: u64 = 4 << 20;

#[derive(clap::Args)]
pub(crate) struct PatchArgs {
    /// Object to patch, such as deployment/web
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
    /// The patch, as JSON or YAML
    #[arg(short, long, value_name = "PATCH", required_unless_present = "patch_file")]
    patch: Option<String>,
    /// Read the patch from this file, or from standard input for -
    #[arg(long, value_name = "FILE", conflicts_with = "patch")]
    patch_file: Option<PathBuf>,
    /// Patch type: strategic merge patch (`strategic`), RFC 7396 JSON merge patch (`merge`) or RFC 6902 JSON patch (`json`)
    #[arg(long = "type", value_name = "TYPE", default_value = "strategic", value_parser = ["strategic", "merge", "json"])]
    how: String,
    /// Patch a subresource; `resize` changes the CPU and memory of a running pod's containers
    #[arg(long, value_name = "SUBRESOURCE", value_parser = ["resize"])]
    subresource: Option<String>,
    /// `server` runs all checks in the cluster but changes nothing
    #[arg(long, value_name = "WHERE", value_parser = ["server", "none"], default_value = "none")]
    dry_run: String,
}

/// Patches one object.
pub(crate) async fn run(args: PatchArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let key = target::parse_single(&args.target, &cluster.namespace)?;
    let text = match (args.patch, &args.patch_file) {
        (Some(text), _) => text,
        (None, Some(path)) => read_patch_file(path)?,
        (None, None) => return Err(CtlError::Usage("give -p PATCH or --patch-file FILE".to_owned())),
    };
    let patch: Value = model::read::confidential::yaml(text.as_bytes())
        .map_err(|cause| CtlError::Usage(format!("the patch is neither JSON nor YAML: {cause}")))?;
    let patch_type = match args.how.as_str() {
        "merge" => PatchFormat::Merge,
        "json" => PatchFormat::Json,
        _ => PatchFormat::Strategic,
    };
    let dry_run = args.dry_run == "server";
    let modify = |object: &mut Object| apply_patch(object, &patch, patch_type);
    let changed = match args.subresource {
        Some(_) => update::resize_pod(cluster, &key, dry_run, modify).await?,
        None => update::update_object(cluster, &key, "patch", dry_run, modify).await?,
    };
    let what = if changed { "" } else { " (no change)" };
    let suffix = if dry_run { " (server dry run)" } else { "" };
    out.line(format_args!(
        "{} patched{what}{suffix}",
        target::display_key(&key)
    ))
}

fn apply_patch(object: &mut Object, patch: &Value, patch_type: PatchFormat) -> Result<(), CtlError> {
    let mut before = object.clone();
    object::clear_status(&mut before);
    let value = apply_to_object(&before, patch, patch_type)
        .map_err(|cause| CtlError::rejected(format!("the patch: {cause}")))?;
    if value.get("status").is_some() {
        return Err(CtlError::rejected(
            "the patch: status: cannot be patched, because only the cluster writes it",
        ));
    }
    // Parse the result as YAML, which has one field per line, so that an error can name the field's position.
    let text = model::write::value_yaml(&value);
    let after = update::parse_modified("patched", text.as_bytes(), &before)?;
    if after != before {
        *object = after;
    }
    Ok(())
}

fn read_patch_file(path: &Path) -> Result<String, CtlError> {
    let failed = || CtlError::io(format!("failed to read {}", path.display()));
    let mut text = String::new();
    let read = match path.to_str() {
        Some("-") => std::io::stdin()
            .take(PATCH_BYTES_MAX + 1)
            .read_to_string(&mut text),
        _ => std::fs::File::open(path)
            .and_then(|file| file.take(PATCH_BYTES_MAX + 1).read_to_string(&mut text)),
    };
    read.map_err(failed())?;
    if text.len() as u64 > PATCH_BYTES_MAX {
        return Err(CtlError::Usage(format!(
            "{} is larger than {PATCH_BYTES_MAX} bytes",
            path.display()
        )));
    }
    Ok(text)
}

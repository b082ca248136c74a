//! Updates one object with optimistic concurrency: it reads, modifies and replaces, and retries after a conflict.

use client::write::{self, ModeAndVerb};
use model::{object, read};
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyResponse;

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::error::CtlError;
use crate::output::Output;
use crate::target::display_key;

/// Applies `change` to the object and writes it. Returns whether the object changed.
pub(crate) async fn update_object(
    cluster: &Cluster,
    key: &Key,
    verb: &str,
    dry_run: bool,
    change: impl Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<bool, CtlError> {
    update_with_retry(cluster, key, (ApplyMode::Replace, verb), dry_run, change).await
}

/// As [`update_object`], for resizing the CPU and memory of a pod's containers.
pub(crate) async fn resize_pod(
    cluster: &Cluster,
    key: &Key,
    dry_run: bool,
    change: impl Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<bool, CtlError> {
    update_with_retry(cluster, key, (ApplyMode::Resize, "resize"), dry_run, change).await
}

async fn update_with_retry(
    cluster: &Cluster,
    key: &Key,
    how: ModeAndVerb<'_>,
    dry_run: bool,
    change: impl Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<bool, CtlError> {
    let response = write::update(cluster, key, how, dry_run, &change).await?;
    Ok(response.inspect(print_warnings).is_some())
}

/// Replaces an object that was read before. Returns false if it has changed since.
pub(crate) async fn replace(
    cluster: &Cluster,
    object: Object,
    verb: &str,
    dry_run: bool,
) -> Result<bool, CtlError> {
    let response = write::write_if_current(cluster, object, (ApplyMode::Replace, verb), dry_run)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    Ok(response.inspect(print_warnings).is_some())
}

fn print_warnings(response: &ApplyResponse) {
    apply::print_warnings(&[], response, &mut Output::new());
}

/// Parses one object from `file`. It must be the same object as `before`.
pub(crate) fn parse_modified(file: &str, bytes: &[u8], before: &Object) -> Result<Object, CtlError> {
    let refused = |refusals: read::ManifestErrors| {
        let lines = refusals.to_string();
        CtlError::Rejected(lines.lines().map(str::to_owned).collect())
    };
    let manifests = read::edited_manifests(file, bytes, before).map_err(refused)?;
    let [manifest] = manifests.as_slice() else {
        let message = format!(
            "the {file} manifest must contain exactly one object, but contains {}",
            manifests.len()
        );
        return Err(CtlError::rejected(message));
    };
    let mut object = manifest.object.clone();
    model::default::apply_defaults(&mut object);
    let key = object::key(before);
    if object::key(&object) != key {
        let message = format!(
            "the kind, namespace and name of {} cannot be changed",
            display_key(&key)
        );
        return Err(CtlError::rejected(message));
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modified_manifest_must_be_the_same_single_object() {
        let before = object::with_key(model::Kind::ConfigMap, "default", "a");
        let key = object::key(&before);
        let map = |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
        let read = |text: &str| parse_modified("edited", text.as_bytes(), &before);
        assert_eq!(object::key(&read(&map("a")).unwrap()), key);
        assert!(read(&map("b")).is_err());
        assert!(read(&format!("{}---\n{}", map("a"), map("c"))).is_err());
        let refused = read(&map("a").replace("name:", "nmae:")).unwrap_err().to_string();
        assert!(
            refused.contains("did you mean") && refused.contains("edited:3:"),
            "{refused}"
        );
    }
}

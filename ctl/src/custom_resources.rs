//! Custom resources. The CRDs are fetched only if a command refers to a kind that may be custom.

use std::sync::OnceLock;

use client::custom;
use model::crd::{self, Definitions, Version};
use model::{Kind, object, write};
use proto::v1::Object;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::error::CtlError;

/// The fetched CRDs. One cache is enough, because a command uses one cluster.
static CRD_CACHE: OnceLock<Definitions> = OnceLock::new();

/// The CRDs with which the command's manifests were parsed, including those in the manifests.
static MANIFEST_CRDS: OnceLock<Definitions> = OnceLock::new();

/// Returns the CRDs that have been fetched.
pub(crate) fn cached_crds() -> Definitions {
    CRD_CACHE.get().cloned().unwrap_or_default()
}

/// Keeps the CRDs of the command's manifests for printing their objects.
pub(crate) fn remember_crds(definitions: Definitions) {
    MANIFEST_CRDS.get_or_init(|| definitions);
}

/// Returns the CRD version in which to show a custom resource, if its CRD is known.
fn displayed_version(object: &Object) -> Option<Version<'static>> {
    let meta = object::meta(object);
    let stored_name = if meta.name.is_empty() {
        &meta.generate_name
    } else {
        &meta.name
    };
    let name = object::kind(object)
        .is_custom()
        .then(|| crd::split_name(stored_name).0)?;
    let mut known = MANIFEST_CRDS.get().into_iter().chain(CRD_CACHE.get());
    let definition = known.find_map(|definitions| definitions.get(name))?;
    custom::displayed_version(definition, object)
}

/// Whether a CRD takes precedence over a built-in kind of the same name. The kinds without effect were added at schema level 21, so
/// an older script means the CRD, such as Cluster API's `ipaddresses`.
pub(crate) fn yields_to_crds(kind: Kind) -> bool {
    kind.about().inactive_reason.is_some()
}

/// Fetches the CRDs if an argument may name a custom kind.
pub(crate) async fn fetch_crds_if_needed(arguments: &[String], cluster: &Cluster) -> Result<(), CtlError> {
    let named = arguments
        .iter()
        .take_while(|word| word.contains('/'))
        .count()
        .max(1);
    let kinds = arguments.iter().take(named).flat_map(|word| {
        let kinds = word.split('/').next().unwrap_or_default();
        kinds.split(',')
    });
    let may_be_custom = |name: &str| match Kind::parse(name) {
        Ok(kind) => yields_to_crds(kind),
        Err(_) => Kind::in_category(name).is_empty(),
    };
    match kinds.into_iter().any(may_be_custom) {
        true => fetch_crds(cluster).await,
        false => Ok(()),
    }
}

/// Fetches all CRDs. Without permission to list them, the result is empty.
pub(crate) async fn fetch_crds(cluster: &Cluster) -> Result<(), CtlError> {
    if CRD_CACHE.get().is_some() {
        return Ok(());
    }
    let known = custom::list_definitions(cluster).await?;
    CRD_CACHE.get_or_init(|| known);
    Ok(())
}

/// Converts an object to its user-facing JSON.
pub(crate) fn to_json(object: &Object) -> Value {
    displayed_version(object).map_or_else(
        || crate::defaults::effective_json(object),
        |version| version.to_client_json(object),
    )
}

/// Like [`to_json`], without the defaults that are not stored. Writing such a default explicitly changes nothing, so a diff omits them.
pub(crate) fn to_stored_json(object: &Object) -> Value {
    displayed_version(object).map_or_else(|| write::json(object), |version| version.to_client_json(object))
}

/// Converts an object to its user-facing YAML.
pub(crate) fn to_yaml(object: &Object) -> String {
    write::value_yaml(&to_json(object))
}

/// Returns the column headings and cells of a custom resource; `None` for a built-in kind.
pub(crate) fn table_row(object: &Object, wide: bool) -> Option<Vec<(String, String)>> {
    let row = custom::table_row(&displayed_version(object)?, object).into_iter();
    Some(
        row.filter(|cell| wide || !cell.is_wide)
            .map(|cell| (cell.column, cell.text))
            .collect(),
    )
}

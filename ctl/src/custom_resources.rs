//! Custom resources. The CRDs are fetched only if a command refers to a kind that is not built in.

use std::sync::OnceLock;

use model::crd::{self, Definition, Definitions};
use model::{Kind, object, write};
use proto::v1::Object;
use serde_json::Value;

use crate::age;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;

/// The fetched CRDs. One cache is enough, because a command uses one cluster.
static CRD_CACHE: OnceLock<Definitions> = OnceLock::new();

/// Returns the CRDs that have been fetched.
pub(crate) fn cached_crds() -> Definitions {
    CRD_CACHE.get().cloned().unwrap_or_default()
}

/// Fetches the CRDs if an argument names a kind that is not built in.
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
    let is_unknown = |kind: &str| Kind::parse(kind).is_err() && Kind::in_category(kind).is_empty();
    match kinds.into_iter().any(is_unknown) {
        true => fetch_crds(cluster).await,
        false => Ok(()),
    }
}

/// Fetches all CRDs. Without permission to list them, the result is empty.
pub(crate) async fn fetch_crds(cluster: &Cluster) -> Result<(), CtlError> {
    if CRD_CACHE.get().is_some() {
        return Ok(());
    }
    let query = Query {
        kind: Kind::CustomResourceDefinition.as_str().to_owned(),
        ..Query::default()
    };
    let list = match cluster.list(&query).await {
        Ok(list) => list.items,
        Err(CtlError::Rejected(_)) => Vec::new(),
        Err(failed) => return Err(failed),
    };
    let mut known = Definitions::default();
    for object in list {
        let name = object::meta(&object).name.clone();
        known.put(&name, Definition::new(object.into()));
    }
    CRD_CACHE.get_or_init(|| known);
    Ok(())
}

/// Converts an object to its user-facing JSON.
pub(crate) fn to_json(object: &Object) -> Value {
    let known = cached_crds();
    let definition = known.get(crd::split_name(&object::meta(object).name).0);
    let definition = definition.filter(|_| object::kind(object).is_custom());
    let version = definition.and_then(|definition| definition.versions().into_iter().next());
    version.map_or_else(|| write::json(object), |version| version.to_client_json(object))
}

/// Converts an object to its user-facing YAML.
pub(crate) fn to_yaml(object: &Object) -> String {
    write::value_yaml(&to_json(object))
}

/// Returns the column headings and cells of a custom resource; `None` for a built-in kind.
pub(crate) fn table_row(object: &Object, wide: bool) -> Option<Vec<(String, String)>> {
    if !object::kind(object).is_custom() {
        return None;
    }
    let known = cached_crds();
    let definition = known.get(crd::split_name(&object::meta(object).name).0)?;
    let version = definition.versions().into_iter().next()?;
    let shown = version.to_client_json(object);
    let text = |value: &Value| match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        value => value.to_string(),
    };
    let mut row = vec![("NAME".to_owned(), text(&shown["metadata"]["name"]))];
    let cells = version.cells(&shown, age::now());
    for (column, cell) in version.columns().iter().zip(&cells) {
        if wide || column.priority == 0 {
            row.push((column.name.to_uppercase(), text(cell)));
        }
    }
    Some(row)
}

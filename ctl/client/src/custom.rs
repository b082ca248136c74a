//! Fetches CRDs, and presents their objects.

use model::crd::{Definition, Definitions, Version};
use model::{Kind, object};
use proto::v1::Object;
use serde_json::Value;

use crate::age;
use crate::cluster::{Cluster, Query};
use crate::error::CtlError;

/// A cell of a table row.
pub struct Cell {
    /// The heading.
    pub column: String,
    /// Whether the cell appears only with `-o wide`.
    pub is_wide: bool,
    /// The content.
    pub text: String,
}

/// Fetches all CRDs. Without permission to list them, the result is empty.
pub async fn list_definitions(cluster: &Cluster) -> Result<Definitions, CtlError> {
    let query = Query {
        kind: Kind::CustomResourceDefinition.as_str().to_owned(),
        ..Query::default()
    };
    let list = match cluster.list(&query).await {
        Ok(list) => list.items,
        Err(CtlError::Rejected(_)) => Vec::new(),
        Err(failed) => return Err(failed),
    };
    let mut definitions = Definitions::default();
    for object in list {
        let name = object::meta(&object).name.clone();
        definitions.put(&name, Definition::new(object.into()));
    }
    Ok(definitions)
}

/// Returns the version in which to show a custom resource: the preferred one, unless only a webhook can convert the object to it.
pub fn displayed_version<'a>(definition: &'a Definition, object: &Object) -> Option<Version<'a>> {
    match definition.conversion_webhook() {
        Some(_) => definition.declared_version(definition.content_version(object)),
        None => definition.versions().into_iter().next(),
    }
}

/// Returns the name and the printer columns of a custom resource.
pub fn table_row(version: &Version<'_>, object: &Object) -> Vec<Cell> {
    let shown = version.to_client_json(object);
    let cell = |column: &str, is_wide, value: &Value| Cell {
        column: column.to_uppercase(),
        is_wide,
        text: match value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            value => value.to_string(),
        },
    };
    let mut row = vec![cell("NAME", false, &shown["metadata"]["name"])];
    for (column, value) in version.columns().iter().zip(&version.cells(&shown, age::now())) {
        row.push(cell(&column.name, column.priority != 0, value));
    }
    row
}

//! Tables of custom resources.

use model::crd::Version;
use serde_json::{Value, json};

pub(super) fn columns(version: &Version<'_>) -> Value {
    let name =
        json!({ "name": "Name", "type": "string", "format": "name", "description": "", "priority": 0 });
    let others = version.columns().into_iter().map(|column| {
        json!({
            "name": column.name, "type": column.r#type, "format": column.format, "description": column.description,
            "priority": column.priority,
        })
    });
    std::iter::once(name).chain(others).collect()
}

/// Returns the cells of one row. `object` is the JSON that clients see.
pub(super) fn cells(version: &Version<'_>, object: &Value, now: i64) -> Value {
    let name = std::iter::once(object["metadata"]["name"].clone());
    name.chain(version.cells(object, now)).collect()
}

//! Formats objects as table rows for `ctl get`, and as JSON.

use model::rules::Cell;
use model::{Kind, object};
use proto::v1::Object;

use crate::error::CtlError;
use crate::{age, custom_resources};

/// Returns the column headings of a kind.
pub(crate) fn heading(kind: Kind, wide: bool) -> Vec<&'static str> {
    let row = object::table_row(&object::with_key(kind, "", ""), 0);
    visible_cells(row, wide).map(|cell| cell.column).collect()
}

/// Returns the cells of an object's row.
pub(crate) fn cells(object: &Object, wide: bool) -> Vec<String> {
    if let Some(row) = custom_resources::table_row(object, wide) {
        return row.into_iter().map(|(_, cell)| cell).collect();
    }
    let row = object::table_row(object, age::now());
    visible_cells(row, wide).map(|cell| cell.text).collect()
}

fn visible_cells(row: Vec<Cell>, wide: bool) -> impl Iterator<Item = Cell> {
    row.into_iter().filter(move |cell| wide || !cell.wide_cell)
}

/// Formats one object as indented JSON.
pub(crate) fn json_text(object: &Object) -> Result<String, CtlError> {
    serde_json::to_string_pretty(&custom_resources::to_json(object))
        .map_err(|error| CtlError::rejected(error.to_string()))
}

/// Wraps any number of objects in a List, as `kubectl get -o json` does.
pub(crate) fn to_list(objects: &[Object]) -> serde_json::Value {
    let items: Vec<serde_json::Value> = objects.iter().map(custom_resources::to_json).collect();
    serde_json::json!({ "apiVersion": "v1", "kind": "List", "metadata": { "resourceVersion": "" }, "items": items })
}

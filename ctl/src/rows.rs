//! Formats objects as table rows for `ctl get`, and as JSON.

use model::rules::Cell;
use model::{Kind, object};
use proto::v1::Object;

use crate::error::CtlError;
use crate::{age, custom};

/// Returns the column headings of a kind.
pub(crate) fn heading(kind: Kind, wide: bool) -> Vec<&'static str> {
    let row = object::row(&object::named(kind, "", ""), 0);
    shown(row, wide).map(|cell| cell.column).collect()
}

/// Returns the cells of an object's row.
pub(crate) fn cells(object: &Object, wide: bool) -> Vec<String> {
    if let Some(row) = custom::row(object, wide) {
        return row.into_iter().map(|(_, cell)| cell).collect();
    }
    let row = object::row(object, age::now());
    shown(row, wide).map(|cell| cell.text).collect()
}

fn shown(row: Vec<Cell>, wide: bool) -> impl Iterator<Item = Cell> {
    row.into_iter().filter(move |cell| wide || !cell.wide)
}

/// Formats one object as indented JSON.
pub(crate) fn json_text(object: &Object) -> Result<String, CtlError> {
    serde_json::to_string_pretty(&custom::json(object)).map_err(|error| CtlError::refused(error.to_string()))
}

/// Wraps any number of objects in a List, as `kubectl get -o json` does.
pub(crate) fn list(objects: &[Object]) -> serde_json::Value {
    let items: Vec<serde_json::Value> = objects.iter().map(custom::json).collect();
    serde_json::json!({ "apiVersion": "v1", "kind": "List", "metadata": { "resourceVersion": "" }, "items": items })
}

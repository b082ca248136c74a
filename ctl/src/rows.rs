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

/// Returns the cells of an object's row. The commands that its messages suggest get the object's namespace.
pub(crate) fn cells(object: &Object, wide: bool) -> Vec<String> {
    if let Some(row) = custom_resources::table_row(object, wide) {
        return row.into_iter().map(|(_, cell)| cell).collect();
    }
    let row = object::table_row(object, age::now());
    let namespace = &object::meta(object).namespace;
    let complete = |cell: Cell| match cell.text.contains('`') {
        true => model::suggestion::in_namespace(&cell.text, namespace),
        false => cell.text,
    };
    visible_cells(row, wide).map(complete).collect()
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

#[cfg(test)]
mod tests {
    use proto::v1::{Event, ObjectMeta};

    use super::*;

    #[test]
    fn command_in_an_event_names_the_namespace() {
        let event = object::from(Event {
            metadata: Some(ObjectMeta {
                namespace: "shop".to_owned(),
                ..ObjectMeta::default()
            }),
            message: "run `ctl delete pvc/data`".to_owned(),
            ..Event::default()
        });
        assert!(cells(&event, false).contains(&"run `ctl delete pvc/data -n shop`".to_owned()));
    }
}

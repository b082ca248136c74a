//! Tables with the same columns as `ctl`. They are in Kubernetes' order, because scripts select columns by position.

use model::rules::Cell;
use model::{Kind, object};
use proto::v1::Object;
use serde_json::{Value, json};

use crate::compat_fields::RUNTIME;

/// kubectl's placeholder for an empty cell.
const NONE: &str = "<none>";
/// The prefix of node role labels.
const ROLE: &str = "node-role.kubernetes.io/";

/// Kubernetes' default and wide columns, for the kinds where Bulkhead's differ. Bulkhead's additional columns follow in `-o wide`.
const COLUMNS: &[(Kind, &[&str], &[&str])] = &[
    (
        Kind::Pod,
        &["NAME", "READY", "STATUS", "RESTARTS", "AGE"],
        &["IP", "NODE", "NOMINATED NODE", "READINESS GATES"],
    ),
    (
        Kind::Node,
        &["NAME", "STATUS", "ROLES", "AGE", "VERSION"],
        &[
            "INTERNAL-IP",
            "EXTERNAL-IP",
            "OS-IMAGE",
            "KERNEL-VERSION",
            "CONTAINER-RUNTIME",
        ],
    ),
];

/// One cell with its column.
struct TableCell {
    heading: &'static str,
    is_wide: bool,
    text: String,
}

/// Returns the `columnDefinitions` of a kind.
pub(crate) fn columns(kind: Kind) -> Value {
    let table_cells = row(&kind.empty(), 0).into_iter();
    let columns = table_cells.map(|place| {
        let name = capitalize_heading(place.heading);
        let format = if name == "Name" { "name" } else { "" };
        json!({
            "name": name, "type": "string", "format": format, "description": "", "priority": u8::from(place.is_wide),
        })
    });
    columns.collect()
}

/// Returns the `cells` of an object.
pub(crate) fn cells(object: &Object, now: i64) -> Value {
    let values = row(object, now).into_iter().map(|place| place.text);
    let shown = |text: String| match text.as_str() {
        "" | "-" => NONE.to_owned(),
        _ => text,
    };
    values.map(shown).collect()
}

fn row(object: &Object, now: i64) -> Vec<TableCell> {
    let mut cells = object::table_row(object, now);
    let kind = object::try_kind(object);
    let order = COLUMNS.iter().find(|(known, ..)| Some(*known) == kind);
    let mut table_cells = Vec::with_capacity(cells.len());
    if let Some((_, usual, wide)) = order {
        let all = usual.iter().map(|name| (*name, false));
        for (heading, is_wide) in all.chain(wide.iter().map(|name| (*name, true))) {
            let own = cells.iter().position(|cell| cell.column == heading);
            let text = match own {
                Some(place) => cells.remove(place).text,
                None => kubernetes_only_cell(object, heading),
            };
            table_cells.push(TableCell {
                heading,
                is_wide,
                text,
            });
        }
    }
    let rest = cells.into_iter().map(
        |Cell {
             column,
             wide_cell: wide,
             text,
         }| TableCell {
            heading: column,
            is_wide: wide || order.is_some(),
            text,
        },
    );
    table_cells.extend(rest);
    table_cells
}

/// Computes a column that only Kubernetes' tables have.
fn kubernetes_only_cell(object: &Object, heading: &str) -> String {
    match heading {
        "ROLES" => {
            let labels = object::meta(object).labels.keys();
            let roles = labels.filter_map(|label| label.strip_prefix(ROLE));
            roles.collect::<Vec<_>>().join(",")
        }
        "CONTAINER-RUNTIME" => RUNTIME.to_owned(),
        _ => String::new(),
    }
}

/// Capitalizes a heading as Kubernetes does: `Up-To-Date`, `External-IP`. kubectl prints headings in upper case; other clients print them
/// unchanged.
fn capitalize_heading(name: &str) -> String {
    let word = |word: &str| match word {
        "IP" | "OS" | "UID" | "CIDR" => word.to_owned(),
        _ => {
            let (first, rest) = word.split_at(word.len().min(1));
            format!("{first}{}", rest.to_lowercase())
        }
    };
    let words = name.split(' ').map(|words| {
        let parts: Vec<String> = words.split('-').map(word).collect();
        parts.join("-")
    });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(kind: Kind, priority: u8) -> Vec<String> {
        let columns = columns(kind);
        let columns = columns.as_array().unwrap().iter();
        let names = columns.filter(|column| column["priority"] == priority);
        names
            .map(|column| column["name"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn columns_are_in_kubernetes_order() {
        assert_eq!(
            names(Kind::Pod, 0),
            ["Name", "Ready", "Status", "Restarts", "Age"]
        );
        let wide = names(Kind::Pod, 1);
        assert_eq!(wide[..4], ["IP", "Node", "Nominated Node", "Readiness Gates"]);
        assert_eq!(wide.last().unwrap(), "Reason");
        assert_eq!(
            names(Kind::Node, 0),
            ["Name", "Status", "Roles", "Age", "Version"]
        );
        assert_eq!(names(Kind::Node, 1)[..2], ["Internal-IP", "External-IP"]);
        assert_eq!(
            names(Kind::Deployment, 0),
            ["Name", "Ready", "Up-To-Date", "Available", "Age"]
        );
        assert_eq!(names(Kind::Deployment, 1), ["Containers", "Images", "Selector"]);
    }

    #[test]
    fn every_row_has_one_cell_per_column() {
        for kind in Kind::ALL {
            let object = object::with_key(kind, "default", "one");
            let (columns, cells) = (columns(kind), cells(&object, 0));
            assert_eq!(
                columns.as_array().unwrap().len(),
                cells.as_array().unwrap().len(),
                "{kind}"
            );
            assert_eq!(columns[0]["name"] == "Name", cells[0] == "one", "{kind}");
        }
    }
}

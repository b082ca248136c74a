//! Tables with Kubernetes' columns. The cells come from `ctl`'s tables, whose additional columns follow in `-o wide`.

mod columns;

use std::collections::HashMap;
use std::sync::LazyLock;

use model::display::age;
use model::kinds::event;
use model::kinds::ingress::NO_CONTROLLER;
use model::kinds::job::CONTROLLER_UID;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{Event, Object};
use serde_json::{Value, json};

use model::client_view::RUNTIME_VERSION as RUNTIME;

/// kubectl's placeholder for an empty cell.
const NONE: &str = "<none>";
/// The prefix of node role labels.
const ROLE: &str = "node-role.kubernetes.io/";
/// Kubernetes leaves these cells empty instead of writing [`NONE`].
const WITHOUT_PLACEHOLDER: [&str; 18] = [
    "Access Modes",
    "Address",
    "Capacity",
    "Claim",
    "Duration",
    "Groups",
    "Holder",
    "Limit",
    "Message",
    "Reason",
    "Request",
    "ServiceAccounts",
    "Source",
    "StorageClass",
    "Subobject",
    "Type",
    "Users",
    "Volume",
];

static LAYOUTS: LazyLock<HashMap<Kind, Vec<Column>>> =
    LazyLock::new(|| Kind::ALL.map(|kind| (kind, layout(kind))).into());

struct Column {
    name: String,
    /// The OpenAPI type, or `count`.
    cell_type: &'static str,
    is_wide: bool,
    /// The text of an empty cell.
    placeholder: &'static str,
    /// The index in `ctl`'s row. None: only Kubernetes has the column.
    source: Option<usize>,
}

/// Returns the `columnDefinitions` of a kind.
pub(crate) fn columns(kind: Kind) -> Value {
    let columns = LAYOUTS[&kind].iter().map(|column| {
        let is_name = column.name == "Name" || column.name == "Attacher"; // as in Kubernetes' printers
        json!({
            "name": column.name, "type": if column.cell_type == "count" { "string" } else { column.cell_type },
            "format": if is_name { "name" } else { "" }, "description": "", "priority": u8::from(column.is_wide),
        })
    });
    columns.collect()
}

/// Returns the `cells` of an object.
pub(crate) fn cells(object: &Object, now: i64) -> Value {
    let Some(kind) = object::try_kind(object) else {
        return json!([]);
    };
    let mut row = object::table_row(object, now);
    let cells = LAYOUTS[&kind].iter().map(|column| {
        let text = match column.source.and_then(|index| row.get_mut(index)) {
            Some(cell) => std::mem::take(&mut cell.text),
            None => kubernetes_only_cell(object, &column.name, now),
        };
        match (column.cell_type, text.parse::<i64>()) {
            ("integer" | "count", Ok(number)) => number.into(),
            _ if matches!(text.as_str(), "" | "-" | NONE | NO_CONTROLLER) => column.placeholder.into(),
            // Unlike the other boolean columns, `Suspend` has the strings `True` and `False`.
            ("boolean", _) if column.name != "Suspend" => Value::from(text == "true"),
            _ if column.name == "AllowVolumeExpansion" => Value::from(text == "true"),
            _ => text.into(),
        }
    });
    cells.collect()
}

fn layout(kind: Kind) -> Vec<Column> {
    let own = object::table_row(&kind.empty(), 0);
    let kubernetes = columns::kubernetes_columns(kind);
    let definitions = kubernetes.into_iter().flat_map(|columns| columns.split(','));
    let columns = definitions.map(|definition| {
        let plain = definition.trim_end_matches('*');
        let (name, cell_type) = plain.split_once(':').unwrap_or((plain, "string"));
        Column {
            name: name.to_owned(),
            cell_type,
            is_wide: plain != definition,
            placeholder: placeholder(name),
            // `ctl` adds the count and defaults to these cells of an Event.
            source: own.iter().position(|cell| {
                cell.column.eq_ignore_ascii_case(name)
                    && !(kind == Kind::Event && matches!(name, "Last Seen" | "Type"))
            }),
        }
    });
    let mut columns = Vec::from_iter(columns);
    for (index, cell) in own.iter().enumerate() {
        if !columns
            .iter()
            .any(|column| column.name.eq_ignore_ascii_case(cell.column))
        {
            let name = capitalize_heading(cell.column);
            columns.push(Column {
                cell_type: "string",
                is_wide: cell.wide_cell || kubernetes.is_some(),
                placeholder: if kubernetes.is_some() {
                    NONE
                } else {
                    placeholder(&name)
                },
                source: Some(index),
                name,
            });
        }
    }
    columns
}

fn placeholder(column: &str) -> &'static str {
    match column {
        "First Seen" | "Last Seen" => "<unknown>",
        _ if WITHOUT_PLACEHOLDER.contains(&column) => "",
        _ => NONE,
    }
}

/// Computes a column that only Kubernetes' tables have.
fn kubernetes_only_cell(object: &Object, column: &str, now: i64) -> String {
    let meta = object::meta(object);
    match (&object.object, column) {
        (_, "Name") => meta.name.clone(),
        (_, "Created At") => meta
            .creation_timestamp
            .as_ref()
            .map(age::format_timestamp)
            .unwrap_or_default(),
        (_, "Roles") => {
            let roles = meta.labels.keys().filter_map(|label| label.strip_prefix(ROLE));
            roles.collect::<Vec<_>>().join(",")
        }
        // Kubernetes shows this value for a FlowSchema without the condition Dangling.
        (_, "MissingPL") => "?".to_owned(),
        (_, "Container-Runtime") => RUNTIME.to_owned(),
        (Some(Any::PersistentVolume(volume)), "VolumeMode") => {
            let spec = volume.spec.as_ref();
            spec.map(|spec| spec.volume_mode.clone()).unwrap_or_default()
        }
        (Some(Any::PersistentVolumeClaim(claim)), "VolumeMode") => {
            let spec = claim.spec.as_ref();
            spec.map(|spec| spec.volume_mode.clone()).unwrap_or_default()
        }
        (Some(Any::ServiceAccount(account)), "Secrets") => account.secrets.len().to_string(),
        (Some(Any::Job(job)), "Selector") => {
            let Some(selector) = job.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else {
                return format!("{CONTROLLER_UID}={}", meta.uid); // the generated selector is not stored
            };
            let labels = selector.match_labels.iter();
            labels
                .map(|(key, value)| format!("{key}={value}"))
                .collect::<Vec<_>>()
                .join(",")
        }
        (Some(Any::Event(event)), _) => event_cell(event, column, now),
        _ => String::new(),
    }
}

fn event_cell(stored: &Event, column: &str, now: i64) -> String {
    let mut event = stored.clone();
    event::show_kubernetes_reporter(&mut event);
    // Without the metadata, an Event that has no time of its own shows `<unknown>` instead of its age.
    event.metadata = None;
    event::fill_legacy_fields(&mut event);
    let source = event.source.unwrap_or_default();
    let instance = if source.host.is_empty() {
        &event.reporting_instance
    } else {
        &source.host
    };
    match column {
        "Last Seen" => age::since(event.last_timestamp.as_ref(), now),
        "First Seen" => age::since(event.first_timestamp.as_ref(), now),
        "Type" => stored.r#type.clone(),
        "Count" => event.count.to_string(),
        "Subobject" => event.involved_object.unwrap_or_default().field_path,
        "Source" if !instance.is_empty() => format!("{}, {instance}", source.component),
        "Source" => source.component,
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
            ["Name", "Ready", "Up-to-date", "Available", "Age"]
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

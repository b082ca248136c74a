//! A cached object, with the values by which pages colour, sort and search it.

use std::cell::OnceCell;

use client::age;
use client::custom::{self, Cell};
use model::rules::Progress;
use model::{Kind, object};
use proto::Message;
use proto::v1::{Event, Object, Pod};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::projection;
use crate::methods::to_seconds;
use crate::resource::{self, Resource};

/// The estimated memory of an entry beyond the encoded size of its object.
const OVERHEAD_BYTES: usize = 4 << 10;
/// The STATUS values of a pod that is not ready but has not failed either. `Init:1/2` is one too.
const STARTING: [&str; 7] = [
    "Pending",
    "SchedulingGated",
    "ContainerCreating",
    "PodInitializing",
    "Running",
    "NotReady",
    "Completed",
];

/// Ordered with the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Health {
    Error,
    Waiting,
    Terminating,
    Ok,
    Done,
}

#[derive(PartialEq, Serialize)]
pub(super) struct Summary {
    namespace: String,
    name: String,
    pub(super) health: Health,
    status: String,
    message: String,
    node: String,
    owner: String,
    pub(super) time: i64,
}

pub(super) struct Entry {
    pub(super) object: Object,
    pub(super) summary: Summary,
    /// The cells when the object arrived, so their ages are out of date.
    pub(super) cells: Vec<String>,
    pub(super) bytes: usize,
    search_text: OnceCell<String>,
}

impl Entry {
    pub(super) fn new(resource: &Resource, object: Object) -> Self {
        let row = table_row(resource, &object);
        let status = row
            .iter()
            .find(|cell| cell.column == "STATUS")
            .map_or("", |cell| &cell.text);
        Self {
            summary: summarize(&object, status),
            cells: row.into_iter().map(|cell| cell.text).collect(),
            bytes: object.encoded_len() + OVERHEAD_BYTES,
            search_text: OnceCell::new(),
            object,
        }
    }

    /// Returns the summary with the selected fields of the object.
    pub(super) fn to_item(&self, resource: &Resource, select: &[String]) -> Value {
        let mut item = json!(self.summary);
        item["object"] = match select {
            [] => Value::Null,
            paths => projection::select(resource.to_json(&self.object), paths),
        };
        item
    }

    /// Returns the namespace, the cells and the labels in lower case.
    pub(super) fn search_text(&self) -> &str {
        self.search_text.get_or_init(|| {
            let labels = object::meta(&self.object).labels.iter();
            let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
            format!(
                "{} {} {}",
                self.summary.namespace,
                self.cells.join(" "),
                labels.join(" ")
            )
            .to_lowercase()
        })
    }
}

/// Returns the row of `ctl get -o wide`.
pub(super) fn table_row(resource: &Resource, object: &Object) -> Vec<Cell> {
    let version = resource
        .definition
        .as_ref()
        .and_then(|definition| custom::displayed_version(definition, object));
    match version {
        Some(version) => custom::table_row(&version, object),
        None => {
            let cell = |cell: model::rules::Cell| Cell {
                column: cell.column.to_owned(),
                is_wide: cell.wide_cell,
                text: cell.text,
            };
            object::table_row(object, age::now())
                .into_iter()
                .map(cell)
                .collect()
        }
    }
}

fn summarize(object: &Object, status: &str) -> Summary {
    let (meta, pod) = (object::meta(object), object::of::<Pod>(object));
    let is_completed = pod
        .and_then(|pod| pod.status.as_ref())
        .is_some_and(|status| status.phase == "Succeeded");
    let (health, message) = match (object::progress(object, age::now()), object::kind(object)) {
        (Progress::Reached, _) if is_completed => (Health::Done, String::new()),
        (Progress::Reached, _) => (Health::Ok, String::new()),
        (Progress::Failed(message), _) | (Progress::Waiting(message), Kind::Node) => (Health::Error, message),
        (Progress::Waiting(message), Kind::Pod) if !is_starting(status) => (Health::Error, message),
        (Progress::Waiting(message), _) => (Health::Waiting, message),
    };
    let controller = meta
        .owner_references
        .iter()
        .find(|owner| owner.controller == Some(true));
    let mut summary = Summary {
        namespace: meta.namespace.clone(),
        name: resource::displayed_name(object).to_owned(),
        health: if meta.deletion_timestamp.is_some() {
            Health::Terminating
        } else {
            health
        },
        status: status.to_owned(),
        message,
        node: pod
            .and_then(|pod| pod.spec.as_ref())
            .map(|spec| spec.node_name.clone())
            .unwrap_or_default(),
        owner: controller
            .map(|owner| format!("{}/{}", owner.kind, owner.name))
            .unwrap_or_default(),
        time: to_seconds(meta.creation_timestamp),
    };
    if let Some(mut event) = object::of::<Event>(object).cloned() {
        model::kinds::event::fill_legacy_fields(&mut event);
        let subject = event.involved_object.unwrap_or_default();
        summary.health = if event.r#type == "Warning" {
            Health::Error
        } else {
            Health::Ok
        };
        summary.owner = format!("{}/{}", subject.kind, subject.name);
        summary.time = to_seconds(event.last_timestamp);
    }
    summary
}

fn is_starting(status: &str) -> bool {
    STARTING.contains(&status) || (status.starts_with("Init:") && status.contains('/'))
}

#[cfg(test)]
mod tests {
    use proto::v1::{ContainerState, ContainerStateWaiting, ContainerStatus, PodStatus};

    use super::*;

    #[test]
    fn failing_pods_are_errors_and_starting_pods_are_waiting() {
        for (phase, reason, health) in [
            ("Pending", "ContainerCreating", Health::Waiting),
            ("Pending", "ImagePullBackOff", Health::Error),
            ("Running", "CrashLoopBackOff", Health::Error),
            ("Failed", "", Health::Error),
            ("Succeeded", "", Health::Done),
        ] {
            let waiting = ContainerStateWaiting {
                reason: reason.to_owned(),
                ..Default::default()
            };
            let container = ContainerStatus {
                state: Some(ContainerState {
                    waiting: Some(waiting),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let pod = object::from(Pod {
                status: Some(PodStatus {
                    phase: phase.to_owned(),
                    container_statuses: vec![container],
                    ..Default::default()
                }),
                ..Default::default()
            });
            assert_eq!(
                Entry::new(&Kind::Pod.into(), pod).summary.health,
                health,
                "{phase} {reason}"
            );
        }
    }
}

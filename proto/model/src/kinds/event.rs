//! Event: a report of an occurrence in the cluster.

use proto::Timestamp;
use proto::v1::{Event, EventSeries, MicroTime};

use crate::display::age;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::{Errors, FieldError};
use crate::{default, name};

/// The namespaces for events about cluster-scoped objects.
const CLUSTER_EVENT_NAMESPACES: [&str; 2] = [default::NAMESPACE, "kube-system"];
/// The fields that a new event in `events.k8s.io` must not have.
const DEPRECATED_FIELDS: [&str; 4] = ["source", "firstTimestamp", "lastTimestamp", "count"];

/// Validates a write through `events.k8s.io`, which is stricter than the core group (Kubernetes, pkg/apis/core/validation/events.go). The
/// paths are those of the core group, as in Kubernetes.
pub fn validate_for_events_group(event: &Event, stored: Option<&Event>) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let is_new_series = |_: &&EventSeries| stored.is_none_or(|stored| stored.series != event.series);
    if let Some(series) = event.series.as_ref().filter(is_new_series) {
        errors.range("series.count".to_owned(), series.count, 2, i32::MAX);
        if series.last_observed_time.is_none() {
            errors.missing("series.lastObservedTime");
        }
    }
    let Some(stored) = stored else {
        if let Some(meta) = event.metadata.as_ref().filter(|meta| !meta.name.is_empty()) {
            errors.check("metadata.name", name::validate_dns1123_subdomain(&meta.name));
        }
        if event.event_time.is_none() {
            errors.missing("eventTime");
        }
        if event.r#type.is_empty() {
            errors.add("type", "must be Normal or Warning");
        }
        let deprecated =
            changed_fields(event, &Event::default()).filter(|path| DEPRECATED_FIELDS.contains(path));
        deprecated.for_each(|path| {
            errors.add(
                path,
                "is deprecated and must not be set: use eventTime, series and reportingController",
            )
        });
        return errors.list;
    };
    changed_fields(event, stored)
        .for_each(|path| errors.add(path, "cannot change: only the series and the metadata can"));
    errors.list
}

/// Compares all fields except the metadata and the series.
fn changed_fields(event: &Event, other: &Event) -> impl Iterator<Item = &'static str> + use<> {
    let source = |event: &Event| event.source.clone().unwrap_or_default();
    let fields = [
        ("involvedObject", event.involved_object != other.involved_object),
        ("reason", event.reason != other.reason),
        ("message", event.message != other.message),
        ("source", source(event) != source(other)),
        ("firstTimestamp", event.first_timestamp != other.first_timestamp),
        ("lastTimestamp", event.last_timestamp != other.last_timestamp),
        ("count", event.count != other.count),
        ("type", event.r#type != other.r#type),
        ("eventTime", event.event_time != other.event_time),
        ("action", event.action != other.action),
        ("related", event.related != other.related),
        (
            "reportingController",
            event.reporting_component != other.reporting_component,
        ),
        (
            "reportingInstance",
            event.reporting_instance != other.reporting_instance,
        ),
    ];
    fields
        .into_iter()
        .filter_map(|(path, is_changed)| is_changed.then_some(path))
}

/// Like [`reporter`], with Kubernetes' names for the agent and the scheduler. Only the events of clients have field managers.
pub(crate) fn kubernetes_reporter(event: &Event) -> &str {
    let is_own = event
        .metadata
        .as_ref()
        .is_none_or(|meta| meta.managed_fields.is_empty());
    match reporter(event) {
        "agent" if is_own => "kubelet",
        "scheduler" if is_own => "default-scheduler",
        other => other,
    }
}

/// Replaces the source of the cluster's own event with the name that Kubernetes clients expect.
pub fn show_kubernetes_reporter(event: &mut Event) {
    let shown = kubernetes_reporter(event).to_owned();
    if shown != reporter(event) {
        event.source.get_or_insert_default().component = shown;
    }
}

/// Returns the component that reported the event, from the legacy field or the newer one.
pub fn reporter(event: &Event) -> &str {
    let legacy = event.source.as_ref().map(|source| source.component.as_str());
    legacy
        .filter(|name| !name.is_empty())
        .unwrap_or(&event.reporting_component)
}

/// Fills in the legacy fields from the newer ones, for display. An event is stored as its client wrote it.
pub fn fill_legacy_fields(event: &mut Event) {
    let plain = |time: &MicroTime| Timestamp {
        seconds: time.seconds,
        nanos: 0,
    };
    let created = event.metadata.as_ref().and_then(|meta| meta.creation_timestamp);
    event.last_timestamp = event.last_timestamp.or(event.first_timestamp);
    event.first_timestamp = event
        .first_timestamp
        .or(event.event_time.as_ref().map(plain))
        .or(created);
    event.count = event.count.max(1);
    default::set_if_empty(&mut event.r#type, "Normal");
    event.last_timestamp = event.last_timestamp.or(event.first_timestamp);
    if let Some(series) = &event.series {
        event.count = series.count;
        event.last_timestamp = series
            .last_observed_time
            .as_ref()
            .map(plain)
            .or(event.last_timestamp);
    }
    if event
        .source
        .as_ref()
        .is_none_or(|source| source.component.is_empty())
    {
        let source = event.source.get_or_insert_default();
        source.component.clone_from(&event.reporting_component);
    }
}

impl KindRules for Event {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "events",
        short_names: &["ev"],
        categories: &[],
        scope: Scope::Namespaced,
        // Recorders name an Event after its object, such as the ClusterRole `system:node`.
        validate_name: name::validate_path_segment,
        created_by: CreatedBy::Cluster { instead: None },
        pruned: false,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: false, // events are numerous and short-lived, and their number is capped
        rank: CreationOrder::Dependent,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    /// Kubernetes, pkg/apis/core/validation/events.go, `legacyValidateEvent`. Unlike there, an event with an `eventTime` must not refer to
    /// an object in another namespace either.
    fn validate(&self, errors: &mut Errors) {
        let own = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
        match self.involved_object.as_ref().map_or("", |about| &about.namespace) {
            "" if CLUSTER_EVENT_NAMESPACES.contains(&own) => {}
            namespace if namespace == own => {}
            _ => errors.add(
                "involvedObject.namespace",
                format!("must be that of the event, {own}; it may be empty only in default and kube-system"),
            ),
        }
        if self.event_time.is_some() {
            errors.required("reportingComponent".to_owned(), &self.reporting_component);
            errors.required("reportingInstance".to_owned(), &self.reporting_instance);
            errors.required("action".to_owned(), &self.action);
            errors.required("reason".to_owned(), &self.reason);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let mut event = self.clone();
        fill_legacy_fields(&mut event);
        let about = event.involved_object.unwrap_or_default();
        let mut seen = age::since(event.last_timestamp.as_ref(), now);
        if event.count > 1 {
            seen = format!("{seen} (x{})", event.count);
        }
        vec![
            cell("LAST SEEN", seen),
            cell("TYPE", &event.r#type),
            cell("REASON", &self.reason),
            cell("OBJECT", format!("{}/{}", about.kind.to_lowercase(), about.name)),
            cell("MESSAGE", &self.message),
        ]
    }
}

//! Event: a report of an occurrence in the cluster.

use proto::Timestamp;
use proto::v1::{Event, MicroTime};

use crate::display::age;
use crate::rules::{
    BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields, cell,
};
use crate::validate::Errors;
use crate::{default, name};

/// The namespaces for events about cluster-scoped objects.
const CLUSTER_EVENT_NAMESPACES: [&str; 2] = [default::NAMESPACE, "kube-system"];

/// Fills in the legacy fields, which tables and most clients read, from the newer fields.
pub fn fill_legacy_fields(event: &mut Event) {
    let plain = |time: &MicroTime| Timestamp {
        seconds: time.seconds,
        nanos: 0,
    };
    event.first_timestamp = event.first_timestamp.or(event.event_time.as_ref().map(plain));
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
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Cluster { instead: None },
        pruned: false,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin,
        stored: false, // events are numerous and short-lived, and their number is capped
        rank: CreationOrder::Dependent,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        default::set_if_empty(&mut self.r#type, "Normal");
    }

    /// Kubernetes, pkg/apis/core/validation/events.go: an event must not refer to an object in another namespace.
    fn validate(&self, errors: &mut Errors) {
        let Some(about) = self
            .involved_object
            .as_ref()
            .filter(|about| !about.name.is_empty())
        else {
            return errors.add("involvedObject.name", "is required");
        };
        let own = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
        match about.namespace.as_str() {
            "" if CLUSTER_EVENT_NAMESPACES.contains(&own) => {}
            "" => errors.add(
                "involvedObject.namespace",
                "is required, except for events in default and kube-system",
            ),
            namespace if namespace == own => {}
            _ => errors.add(
                "involvedObject.namespace",
                format!("must be that of the event, {own}"),
            ),
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let about = self.involved_object.clone().unwrap_or_default();
        let last = self.last_timestamp.as_ref().or(self.first_timestamp.as_ref());
        let mut seen = age::since(last, now);
        if self.count > 1 {
            seen = format!("{seen} (x{})", self.count);
        }
        vec![
            cell("LAST SEEN", seen),
            cell("TYPE", &self.r#type),
            cell("REASON", &self.reason),
            cell("OBJECT", format!("{}/{}", about.kind.to_lowercase(), about.name)),
            cell("MESSAGE", &self.message),
        ]
    }
}

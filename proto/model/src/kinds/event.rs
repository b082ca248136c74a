//! Event: a report of an occurrence in the cluster.

use proto::Timestamp;
use proto::v1::{Event, MicroTime};

use crate::rules::{About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;
use crate::{age, default, name};

/// The namespaces for events about cluster-scoped objects.
const OF_THE_CLUSTER: [&str; 2] = [default::NAMESPACE, "kube-system"];

/// Fills in the legacy fields, which tables and most clients read, from the newer fields.
pub fn say_both_ways(event: &mut Event) {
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

impl Rules for Event {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "events",
        short: &["ev"],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::Cluster { instead: None },
        pruned: false,
        read_by: Least::View,
        written_by: Least::ClusterAdmin,
        stored: false, // events are numerous and short-lived, and their number is capped
        rank: Rank::Report,
        idle: None,
    };

    fn complete(&mut self) {
        default::text(&mut self.r#type, "Normal");
    }

    /// Kubernetes, pkg/apis/core/validation/events.go: an event must not refer to an object in another namespace.
    fn check(&self, errors: &mut Errors) {
        let Some(about) = self
            .involved_object
            .as_ref()
            .filter(|about| !about.name.is_empty())
        else {
            return errors.add("involvedObject.name", "is required");
        };
        let own = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
        match about.namespace.as_str() {
            "" if OF_THE_CLUSTER.contains(&own) => {}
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

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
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

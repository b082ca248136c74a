//! What people are told of what the leader decides, as Kubernetes' controllers and scheduler name it.

use model::Kind;
use proto::v1::{Event, EventSource, ObjectReference};

use crate::key::ObjectKey;
use crate::record::{PodRecord, timestamp};

/// Pods that one step creates or deletes of one owner are told one by one up to here; of the rest the number.
const EACH_MAX: usize = 10;

/// Who tells.
const CONTROLLER: &str = "controller";
const SCHEDULER: &str = "scheduler";

/// The object that an event is about, at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) uid: &'a str,
    /// Its resourceVersion.
    pub(crate) version: &'a str,
    pub(crate) now: i64,
}

impl Subject<'_> {
    /// All is as it should be.
    pub(crate) fn normal(self, reason: &str, message: String) -> Event {
        self.event("Normal", reason, message, CONTROLLER)
    }

    /// Somebody may have to do something.
    pub(crate) fn warning(self, reason: &str, message: String) -> Event {
        self.event("Warning", reason, message, CONTROLLER)
    }

    /// Pods that it was given, or that were taken from it.
    pub(crate) fn pods<'a>(
        self,
        reason: &str,
        verb: &str,
        names: impl ExactSizeIterator<Item = &'a str>,
    ) -> Vec<Event> {
        let more = names.len().saturating_sub(EACH_MAX);
        let told = names.take(EACH_MAX);
        let told = told.map(|name| self.normal(reason, [verb, " pod: ", name].concat()));
        let rest = (more > 0).then(|| self.normal(reason, format!("{verb} {more} more pods")));
        told.chain(rest).collect()
    }

    fn event(self, r#type: &str, reason: &str, message: String, component: &str) -> Event {
        let now = Some(timestamp(self.now));
        Event {
            involved_object: Some(ObjectReference {
                kind: self.key.kind.as_str().to_owned(),
                namespace: self.key.namespace().to_owned(),
                name: self.key.name().to_owned(),
                uid: self.uid.to_owned(),
                api_version: self.key.kind.api_version().to_owned(),
                resource_version: self.version.to_owned(),
                field_path: String::new(),
            }),
            reason: reason.to_owned(),
            message,
            source: Some(EventSource {
                component: component.to_owned(),
                host: String::new(),
            }),
            first_timestamp: now,
            last_timestamp: now,
            count: 1,
            r#type: r#type.to_owned(),
            ..Event::default()
        }
    }
}

/// A pod gets a node.
pub(crate) fn placed(key: &ObjectKey, pod: &PodRecord, node: &str, now: i64) -> Event {
    let message = [
        "Successfully assigned ",
        key.namespace(),
        "/",
        key.name(),
        " to ",
        node,
    ]
    .concat();
    of_pod(key, pod, now, |pod| {
        pod.event("Normal", "Scheduled", message, SCHEDULER)
    })
}

/// No node takes a pod.
pub(crate) fn unplaced(key: &ObjectKey, pod: &PodRecord, message: &str, now: i64) -> Event {
    of_pod(key, pod, now, |pod| {
        pod.event("Warning", "FailedScheduling", message.to_owned(), SCHEDULER)
    })
}

/// A pod ends to make room for another one.
pub(crate) fn preempted(key: &ObjectKey, pod: &PodRecord, by: &ObjectKey, now: i64) -> Event {
    let message = format!(
        "Preempted by {}/{} on node {}",
        by.namespace(),
        by.name(),
        pod.node
    );
    of_pod(key, pod, now, |pod| {
        pod.event("Normal", "Preempted", message, SCHEDULER)
    })
}

/// What happens to a pod by itself.
pub(crate) fn of_pod(
    key: &ObjectKey,
    pod: &PodRecord,
    now: i64,
    tell: impl FnOnce(Subject<'_>) -> Event,
) -> Event {
    debug_assert_eq!(key.kind, Kind::Pod);
    tell(Subject {
        key,
        uid: &pod.uid,
        version: &pod.resource_version.to_string(),
        now,
    })
}

//! Events about the leader's decisions, with the reasons that Kubernetes' controllers and scheduler use.

use model::Kind;
use proto::state::v1::NewPod;
use proto::v1::{Event, EventSource, ObjectReference};
use smol_str::SmolStr;

use crate::key::ObjectKey;
use crate::record::{PodRecord, timestamp};

/// Pods created or deleted in one step that get an event each. One more event counts the rest.
const EACH_MAX: usize = 10;

/// The source components of events.
const CONTROLLER: &str = "controller";
const SCHEDULER: &str = "scheduler";

/// An event that is recorded once its step is applied. A turn holds thousands of them, and this form is a fifth of an `Event`.
#[derive(Clone, Debug, PartialEq)]
pub struct Notice {
    key: ObjectKey,
    uid: SmolStr,
    version: SmolStr,
    r#type: &'static str,
    reason: SmolStr,
    message: String,
    component: &'static str,
    now: i64,
}

impl From<Notice> for Event {
    fn from(notice: Notice) -> Event {
        let (key, now) = (notice.key, Some(timestamp(notice.now)));
        Event {
            involved_object: Some(ObjectReference {
                kind: key.kind.as_str().to_owned(),
                namespace: key.namespace().to_owned(),
                name: key.name().to_owned(),
                uid: notice.uid.into(),
                api_version: key.kind.api_version().to_owned(),
                resource_version: notice.version.into(),
                field_path: String::new(),
            }),
            reason: notice.reason.into(),
            message: notice.message,
            source: Some(EventSource {
                component: notice.component.to_owned(),
                host: String::new(),
            }),
            first_timestamp: now,
            last_timestamp: now,
            count: 1,
            r#type: notice.r#type.to_owned(),
            ..Event::default()
        }
    }
}

/// The object and the time of an event.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// The object's key.
    pub key: &'a ObjectKey,
    /// Its uid.
    pub uid: &'a str,
    /// Its resourceVersion.
    pub version: &'a str,
    /// The time, in milliseconds since 1970.
    pub now: i64,
}

impl Subject<'_> {
    /// Creates an event of type Normal.
    pub fn normal(self, reason: &str, message: String) -> Notice {
        self.event("Normal", reason, message, CONTROLLER)
    }

    /// Creates an event of type Warning.
    pub fn warning(self, reason: &str, message: String) -> Notice {
        self.event("Warning", reason, message, CONTROLLER)
    }

    /// Creates the events for pods that the object has created or deleted.
    pub fn pods<'a>(
        self,
        reason: &str,
        verb: &str,
        names: impl ExactSizeIterator<Item = &'a str>,
    ) -> Vec<Notice> {
        let more = names.len().saturating_sub(EACH_MAX);
        let told = names.take(EACH_MAX);
        let told = told.map(|name| self.normal(reason, [verb, " pod: ", name].concat()));
        let rest = (more > 0).then(|| self.normal(reason, format!("{verb} {more} more pods")));
        told.chain(rest).collect()
    }

    fn event(self, r#type: &'static str, reason: &str, message: String, component: &'static str) -> Notice {
        Notice {
            key: self.key.clone(),
            uid: self.uid.into(),
            version: self.version.into(),
            r#type,
            reason: reason.into(),
            message,
            component,
            now: self.now,
        }
    }
}

/// Creates the event for a binding.
pub fn placed(key: &ObjectKey, pod: &PodRecord, node: &str, now: i64) -> Notice {
    of_pod(key, pod, now, |pod| scheduled(pod, node))
}

/// Creates the event for a pod that is scheduled at creation.
pub fn born(namespace: &str, pod: &NewPod, now: i64) -> Notice {
    let subject = Subject {
        key: &ObjectKey::new(Kind::Pod, namespace, &pod.name),
        uid: &pod.uid,
        version: "",
        now,
    };
    scheduled(subject, &pod.node)
}

fn scheduled(pod: Subject<'_>, node: &str) -> Notice {
    let (namespace, name) = (pod.key.namespace(), pod.key.name());
    let message = ["Successfully assigned ", namespace, "/", name, " to ", node].concat();
    pod.event("Normal", "Scheduled", message, SCHEDULER)
}

/// Creates the event for an unschedulable pod.
pub fn unplaced(key: &ObjectKey, pod: &PodRecord, message: &str, now: i64) -> Notice {
    of_pod(key, pod, now, |pod| {
        pod.event("Warning", "FailedScheduling", message.to_owned(), SCHEDULER)
    })
}

/// Creates the event for a preemption victim.
pub fn preempted(key: &ObjectKey, pod: &PodRecord, by: &ObjectKey, now: i64) -> Notice {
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

/// Creates an event whose subject is a pod.
pub fn of_pod(
    key: &ObjectKey,
    pod: &PodRecord,
    now: i64,
    tell: impl FnOnce(Subject<'_>) -> Notice,
) -> Notice {
    debug_assert_eq!(key.kind, Kind::Pod);
    tell(Subject {
        key,
        uid: &pod.uid,
        version: &pod.resource_version.to_string(),
        now,
    })
}

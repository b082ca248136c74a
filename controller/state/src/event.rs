//! Events about the leader's decisions, with the reasons that Kubernetes' controllers and scheduler use.

use model::Kind;
use proto::state::v1::NewPod;
use proto::v1::{Event, EventSource, ObjectReference};
use smol_str::SmolStr;

use crate::key::ObjectKey;
use crate::record::{PodRecord, timestamp};

/// Pods created or deleted in one step that get an event each. One more event counts the rest.
const POD_EVENTS_MAX: usize = 10;

/// The source components of events.
const CONTROLLER: &str = "controller";
const SCHEDULER: &str = "scheduler";

/// An event that is recorded once its step is applied. A turn holds thousands of them, and this form is a fifth of an `Event`.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingEvent {
    key: ObjectKey,
    uid: SmolStr,
    version: SmolStr,
    r#type: &'static str,
    reason: SmolStr,
    message: String,
    component: &'static str,
    now: i64,
}

impl From<PendingEvent> for Event {
    fn from(notice: PendingEvent) -> Event {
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
pub struct EventSubject<'a> {
    /// The object's key.
    pub key: &'a ObjectKey,
    /// Its uid.
    pub uid: &'a str,
    /// Its resourceVersion.
    pub version: &'a str,
    /// The time, in milliseconds since 1970.
    pub now: i64,
}

impl EventSubject<'_> {
    /// Creates an event of type Normal.
    pub fn normal(self, reason: &str, message: String) -> PendingEvent {
        self.event("Normal", reason, message, CONTROLLER)
    }

    /// Creates an event of type Warning.
    pub fn warning(self, reason: &str, message: String) -> PendingEvent {
        self.event("Warning", reason, message, CONTROLLER)
    }

    /// Creates the events for pods that the object has created or deleted.
    pub fn pod_events<'a>(
        self,
        reason: &str,
        verb: &str,
        names: impl ExactSizeIterator<Item = &'a str>,
    ) -> Vec<PendingEvent> {
        let more = names.len().saturating_sub(POD_EVENTS_MAX);
        let events = names.take(POD_EVENTS_MAX);
        let events = events.map(|name| self.normal(reason, [verb, " pod: ", name].concat()));
        let rest = (more > 0).then(|| self.normal(reason, format!("{verb} {more} more pods")));
        events.chain(rest).collect()
    }

    fn event(
        self,
        r#type: &'static str,
        reason: &str,
        message: String,
        component: &'static str,
    ) -> PendingEvent {
        PendingEvent {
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
pub fn pod_scheduled(key: &ObjectKey, pod: &PodRecord, node: &str, now: i64) -> PendingEvent {
    for_pod(key, pod, now, |pod| scheduled(pod, node))
}

/// Creates the event for a pod that is scheduled at creation.
pub fn pod_scheduled_at_creation(namespace: &str, pod: &NewPod, now: i64) -> PendingEvent {
    let subject = EventSubject {
        key: &ObjectKey::new(Kind::Pod, namespace, &pod.name),
        uid: &pod.uid,
        version: "",
        now,
    };
    scheduled(subject, &pod.node)
}

fn scheduled(pod: EventSubject<'_>, node: &str) -> PendingEvent {
    let (namespace, name) = (pod.key.namespace(), pod.key.name());
    let message = ["Successfully assigned ", namespace, "/", name, " to ", node].concat();
    pod.event("Normal", "Scheduled", message, SCHEDULER)
}

/// Creates the event for an unschedulable pod.
pub fn failed_scheduling(key: &ObjectKey, pod: &PodRecord, message: &str, now: i64) -> PendingEvent {
    for_pod(key, pod, now, |pod| {
        pod.event("Warning", "FailedScheduling", message.to_owned(), SCHEDULER)
    })
}

/// Identifies a preemptor to its victim. Another namespace learns only the uid, as in Kubernetes (pkg/scheduler/framework/preemption).
pub(crate) fn preemptor_name(victim: &ObjectKey, preemptor: &ObjectKey, uid: &str) -> String {
    match victim.namespace() == preemptor.namespace() {
        true => format!("{}/{}", preemptor.namespace(), preemptor.name()),
        false => format!("pod {uid}"),
    }
}

/// Creates the event for a preemption victim.
pub fn preempted(key: &ObjectKey, pod: &PodRecord, by: &ObjectKey, by_uid: &str, now: i64) -> PendingEvent {
    let message = format!(
        "Preempted by {} on node {}",
        preemptor_name(key, by, by_uid),
        pod.node
    );
    for_pod(key, pod, now, |pod| {
        pod.event("Normal", "Preempted", message, SCHEDULER)
    })
}

/// Creates an event whose subject is a pod.
pub fn for_pod(
    key: &ObjectKey,
    pod: &PodRecord,
    now: i64,
    build: impl FnOnce(EventSubject<'_>) -> PendingEvent,
) -> PendingEvent {
    debug_assert_eq!(key.kind, Kind::Pod);
    build(EventSubject {
        key,
        uid: &pod.uid,
        version: &pod.resource_version.to_string(),
        now,
    })
}

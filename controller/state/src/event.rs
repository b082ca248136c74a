//! What people are told of what the leader decides, as Kubernetes' controllers and scheduler name it.

use model::Kind;
use proto::state::v1::NewPod;
use proto::v1::{Event, EventSource, ObjectReference};
use smol_str::SmolStr;

use crate::key::ObjectKey;
use crate::record::{PodRecord, timestamp};

/// Pods that one step creates or deletes of one owner are told one by one up to here; of the rest the number.
const EACH_MAX: usize = 10;

/// Who tells.
const CONTROLLER: &str = "controller";
const SCHEDULER: &str = "scheduler";

/// An event that is still to happen. A turn has thousands of them until its steps are applied: this is a fifth of the whole.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Notice {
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
    pub(crate) fn normal(self, reason: &str, message: String) -> Notice {
        self.event("Normal", reason, message, CONTROLLER)
    }

    /// Somebody may have to do something.
    pub(crate) fn warning(self, reason: &str, message: String) -> Notice {
        self.event("Warning", reason, message, CONTROLLER)
    }

    /// Pods that it was given, or that were taken from it.
    pub(crate) fn pods<'a>(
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

/// A pod gets a node.
pub(crate) fn placed(key: &ObjectKey, pod: &PodRecord, node: &str, now: i64) -> Notice {
    of_pod(key, pod, now, |pod| scheduled(pod, node))
}

/// A pod is made with its node.
pub(crate) fn born(namespace: &str, pod: &NewPod, now: i64) -> Notice {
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

/// No node takes a pod.
pub(crate) fn unplaced(key: &ObjectKey, pod: &PodRecord, message: &str, now: i64) -> Notice {
    of_pod(key, pod, now, |pod| {
        pod.event("Warning", "FailedScheduling", message.to_owned(), SCHEDULER)
    })
}

/// A pod ends to make room for another one.
pub(crate) fn preempted(key: &ObjectKey, pod: &PodRecord, by: &ObjectKey, now: i64) -> Notice {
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

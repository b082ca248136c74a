//! Queues events for the controllers. Repeated events are merged into one with a count. The oldest events are dropped when the
//! queue is full.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::Timestamp;
use proto::v1::{Event, EventSource, ObjectMeta, ObjectReference, Pod};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Length of the queue. It holds most of a full node's burst (a dozen events for each of 110 pods is slightly more, but the
/// oldest events are the least informative).
const QUEUED_MAX: usize = 1024;
/// Longest message; Kubernetes' limit.
const MESSAGE_BYTES_MAX: usize = 1024;
/// How long an event is delayed, so that events are batched and the pod's status report is sent first.
const BATCH_DELAY: Duration = Duration::from_millis(4);
/// The delay for startup events. Most pods are running by then.
const STARTUP_BATCH_DELAY: Duration = Duration::from_millis(50);

/// The event queue of this node. Clones share it.
#[derive(Clone, Debug)]
pub struct Events {
    node: Arc<str>,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Event>,
    dropped: u64,
    /// The time at which the queued events must be sent.
    due: Option<Instant>,
}

impl Events {
    /// Creates the queue for the node with this name.
    pub fn new(node: &str) -> Self {
        Self {
            node: node.into(),
            shared: Arc::default(),
        }
    }

    /// Records an event for a pod. `kind` is Normal or Warning.
    pub fn record(&self, pod: &Pod, kind: &str, reason: &str, message: String) {
        if let Some(meta) = &pod.metadata {
            self.enqueue("Pod", meta, kind, reason, message);
            self.send_within(BATCH_DELAY);
        }
    }

    /// Records a Normal event of a pod's startup. It is sent with the later startup events, unless the startup is slow.
    pub(crate) fn record_startup(&self, pod: &Pod, reason: &str, message: String) {
        if let Some(meta) = &pod.metadata {
            self.enqueue("Pod", meta, "Normal", reason, message);
            self.send_within(STARTUP_BATCH_DELAY);
        }
    }

    /// Records a Warning event for the node.
    pub(crate) fn record_node_warning(&self, reason: &str, message: String) {
        let meta = ObjectMeta {
            name: self.node.to_string(),
            ..ObjectMeta::default()
        };
        self.enqueue("Node", &meta, "Warning", reason, message);
        self.send_within(BATCH_DELAY);
    }

    fn send_within(&self, wait: Duration) {
        let (latest, mut queue) = (Instant::now() + wait, self.lock());
        if queue.due.is_none_or(|due| due > latest) {
            queue.due = Some(latest);
            self.shared.filled.notify_one();
        }
    }

    fn enqueue(&self, of: &str, meta: &ObjectMeta, kind: &str, reason: &str, mut message: String) {
        let now = now();
        truncate(&mut message, MESSAGE_BYTES_MAX);
        let mut queue = self.lock();
        let same = |event: &&mut Event| {
            event.message == message
                && event.reason == reason
                && event.r#type == kind
                && event
                    .involved_object
                    .as_ref()
                    .is_some_and(|about| about.uid == meta.uid)
        };
        if let Some(event) = queue.waiting.iter_mut().find(same) {
            event.count = event.count.saturating_add(1);
            event.last_timestamp = Some(now);
            return;
        }
        // The controller assigns the name and adds up the counts of repeated events.
        queue.push(Event {
            api_version: "v1".to_owned(),
            kind: "Event".to_owned(),
            metadata: Some(ObjectMeta {
                namespace: meta.namespace.clone(),
                ..ObjectMeta::default()
            }),
            involved_object: Some(ObjectReference {
                kind: of.to_owned(),
                namespace: meta.namespace.clone(),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
                api_version: "v1".to_owned(),
                resource_version: meta.resource_version.clone(),
                field_path: String::new(),
            }),
            reason: reason.to_owned(),
            message,
            source: Some(EventSource {
                component: "agent".to_owned(),
                host: self.node.to_string(),
            }),
            first_timestamp: Some(now),
            last_timestamp: Some(now),
            count: 1,
            r#type: kind.to_owned(),
            ..Event::default()
        });
    }

    /// Takes up to `most` events to send. They are lost if the session fails, which does not affect pods.
    pub(crate) fn take(&self, most: usize) -> Vec<Event> {
        let mut queue = self.lock();
        let count = most.min(queue.waiting.len());
        let taken: Vec<Event> = queue.waiting.drain(..count).collect();
        let dropped = std::mem::take(&mut queue.dropped);
        drop(queue);
        if dropped > 0 {
            tracing::warn!(dropped, "events were dropped because the queue was full");
        }
        taken
    }

    /// Resolves when the queued events must be sent. Cancel-safe.
    pub(crate) async fn wait_until_due(&self) {
        loop {
            let (due, sooner) = (self.lock().due, self.shared.filled.notified());
            match due {
                None => sooner.await,
                Some(due) if timeout_at(due, sooner).await.is_err() => break,
                Some(_) => {}
            }
        }
        self.lock().due = None;
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        // A panic cannot leave the queue inconsistent: each change is one push or removal.
        self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    fn push(&mut self, event: Event) {
        if self.waiting.len() == QUEUED_MAX {
            self.waiting.pop_front();
            self.dropped += 1;
        }
        self.waiting.push_back(event);
    }
}

/// Truncates at a character boundary.
fn truncate(text: &mut String, most: usize) {
    if text.len() > most {
        let end = (0..=most).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or_default());
    }
}

/// Returns the current time as an object timestamp.
pub(crate) fn now() -> Timestamp {
    let now = jiff::Timestamp::now();
    Timestamp {
        seconds: now.as_second(),
        nanos: now.subsec_nanosecond(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> Pod {
        Pod {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: "default".to_owned(),
                uid: format!("uid-{name}"),
                ..ObjectMeta::default()
            }),
            ..Pod::default()
        }
    }

    #[test]
    fn repeated_events_are_merged_with_a_count() {
        let events = Events::new("n1");
        for _ in 0..3 {
            events.record(&pod("web"), "Warning", "BackOff", "again".to_owned());
        }
        events.record(&pod("web"), "Warning", "BackOff", "otherwise".to_owned());
        let taken = events.take(10);
        assert_eq!(taken.iter().map(|event| event.count).collect::<Vec<_>>(), [3, 1]);
        // The controllers add up the counts of events that were already sent.
        events.record(&pod("web"), "Warning", "BackOff", "again".to_owned());
        assert_eq!(events.take(10)[0].count, 1);
    }

    #[test]
    fn full_queue_drops_the_oldest_events() {
        let events = Events::new("n1");
        for number in 0..QUEUED_MAX + 5 {
            events.record(&pod("web"), "Normal", "Started", format!("{number}"));
        }
        let taken = events.take(usize::MAX);
        assert_eq!(taken.len(), QUEUED_MAX);
        assert_eq!(taken[0].message, "5");
    }

    #[test]
    fn messages_are_truncated_at_a_character_boundary() {
        let mut text = "a".repeat(1023) + "\u{e9}";
        truncate(&mut text, 1024);
        assert_eq!(text.len(), 1023);
    }

    #[tokio::test(start_paused = true)]
    async fn startup_event_is_sent_with_the_next_event_or_after_a_delay() {
        let events = Events::new("n1");
        let pod = Pod {
            metadata: Some(ObjectMeta::default()),
            ..Pod::default()
        };
        for (follows, wait) in [(true, BATCH_DELAY), (false, STARTUP_BATCH_DELAY)] {
            let began = Instant::now();
            events.record_startup(&pod, "Pulled", String::new());
            let next = async { follows.then(|| events.record(&pod, "Normal", "Started", String::new())) };
            tokio::join!(events.wait_until_due(), next);
            assert_eq!(
                (began.elapsed(), events.take(9).len()),
                (wait, 1 + usize::from(follows))
            );
        }
    }
}

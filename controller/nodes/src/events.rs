//! Events about objects. Every member keeps them in memory for an hour, outside the log.
//!
//! Repeats are merged into one event with a count. Events recorded here are forwarded to the other members on a best-effort basis, since
//! losing one does not affect any pod.

mod store;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use host::clock;
use proto::Timestamp;
use proto::v1::{Event, Object};
use raft::Node;
use rpc::v1::EventReports;
use rpc::v1::relay_client::RelayClient;
use state::record::{millis, timestamp};
use tokio::sync::Notify;

use crate::watch::ChangeRing;
use store::Store;
pub use store::truncate_strings;

/// The capacity of the forwarding queue. On overflow the oldest events are not forwarded.
const QUEUE_MAX: usize = 4096;
/// The maximum number of events per message to another member.
const BATCH_MAX: usize = 256;
/// A batch is dropped for a member that does not accept it within this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The first revision is the startup time in milliseconds, shifted left by this many bits. Members start within seconds of each other.
/// Without the gap their revisions would overlap, and a watch that resumes on another member would miss events.
const START_SHIFT: u32 = 20;
/// How often expired events are removed while there is no activity.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// This member's events. Clones share state.
#[derive(Clone)]
pub struct Events {
    shared: Arc<Shared>,
}

struct Shared {
    store: Mutex<Store>,
    ring: ChangeRing,
    queue: Mutex<VecDeque<Event>>,
    queued: Notify,
}

impl Events {
    /// Creates an empty store.
    pub(crate) fn new() -> Self {
        // Exceeds every revision of the previous process, so that a client with an old revision has to list again.
        let first = u64::try_from(clock::now_ms()).unwrap_or(1).max(1) << START_SHIFT;
        Self {
            shared: Arc::new(Shared {
                store: Mutex::new(Store::new(first)),
                ring: ChangeRing::new(first),
                queue: Mutex::default(),
                queued: Notify::new(),
            }),
        }
    }

    /// Stores local events and queues them for the other members.
    pub fn record(&self, events: Vec<Event>) {
        if events.is_empty() {
            return;
        }
        self.queue_for_members(&events);
        self.store_locally(events);
    }

    /// Writes a client's event if the stored one still has this resourceVersion, or if none exists and `version` is `None`. Returns the
    /// stored event, or `None` if the condition does not hold.
    pub fn write_if_unchanged(&self, event: Event, version: Option<&str>) -> Option<Arc<Object>> {
        let meta = event.metadata.as_ref()?;
        let mut store = self.store();
        let live = store.get(&meta.namespace, &meta.name);
        if live
            .as_deref()
            .map(|live| model::object::meta(live).resource_version.as_str())
            != version
        {
            return None;
        }
        // Queue while holding the lock, so that the other members receive concurrent writes in this member's order.
        self.queue_for_members(std::slice::from_ref(&event));
        self.shared.ring.push(store.add(event.clone(), clock::now_ms()));
        store.get(&meta.namespace, &meta.name)
    }

    fn queue_for_members(&self, events: &[Event]) {
        let mut queue = self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner);
        queue.extend(events.iter().cloned());
        let surplus = queue.len().saturating_sub(QUEUE_MAX);
        if surplus > 0 {
            tracing::debug!(
                surplus,
                "events are recorded faster than they are sent to other members"
            );
            queue.drain(..surplus);
        }
        drop(queue);
        self.shared.queued.notify_one();
    }

    /// Stores events from another member without forwarding them.
    pub(crate) fn record_remote(&self, events: Vec<Event>) {
        self.store_locally(events);
    }

    fn store_locally(&self, events: Vec<Event>) {
        let now = clock::now_ms();
        let mut store = self.store();
        let mut entries = store.expire(now);
        for event in events {
            entries.extend(store.add(event, now));
        }
        // Push while holding the lock to keep the ring in revision order.
        self.shared.ring.push(entries);
    }

    /// Returns all events, sorted by namespace and name, and the current revision.
    pub fn list(&self) -> (Vec<Arc<Object>>, u64) {
        self.expire();
        let store = self.store();
        (store.list(), store.revision())
    }

    /// Returns the event with this name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<Object>> {
        self.expire();
        self.store().get(namespace, name)
    }

    /// Whether an event with this name exists and was generated by the cluster instead of an API client.
    pub fn is_cluster_generated(&self, namespace: &str, name: &str) -> bool {
        self.store().is_cluster_generated(namespace, name)
    }

    /// Returns the cluster-generated events about the object with this UID, oldest first.
    pub fn for_object(&self, uid: &str) -> Vec<Event> {
        self.expire();
        let mut events: Vec<Event> = self.store().for_object(uid);
        events.sort_by_key(|event| millis(event.last_timestamp.as_ref()));
        events
    }

    /// Returns the recent changes, for watches.
    pub fn ring(&self) -> &ChangeRing {
        &self.shared.ring
    }

    fn expire(&self) {
        let mut store = self.store();
        let entries = store.expire(clock::now_ms());
        self.shared.ring.push(entries);
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.shared.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forwards local events to all other members until the future is dropped.
    pub(crate) async fn forward(self, node: Node) {
        loop {
            let batch = self.next_batch().await;
            if batch.is_empty() {
                self.expire();
                continue;
            }
            let others = node.members().into_iter().filter(|member| member.id != node.id());
            let sends = others.filter_map(|member| {
                let channel = match node.peer_channel(member.id)? {
                    Ok(channel) => channel,
                    Err(cause) => {
                        tracing::warn!(error = %cause, member = member.id, "a member's address can't be used");
                        return None;
                    }
                };
                let events = batch.clone();
                Some(async move {
                    let mut client = RelayClient::new(channel);
                    let sent = client.record_events(EventReports { events });
                    match tokio::time::timeout(SEND_TIMEOUT, sent).await {
                        Ok(Ok(_)) => {}
                        Ok(Err(status)) => {
                            tracing::debug!(member = member.id, %status, "failed to forward events to a member");
                        }
                        Err(_) => tracing::debug!(member = member.id, "forwarding events to a member timed out"),
                    }
                })
            });
            join_all(sends).await;
        }
    }

    /// Waits for the next batch to forward. Returns an empty one after `EXPIRY_INTERVAL` without events.
    async fn next_batch(&self) -> Vec<Event> {
        loop {
            {
                let mut queue = self.shared.queue.lock().unwrap_or_else(PoisonError::into_inner);
                if !queue.is_empty() {
                    let count = queue.len().min(BATCH_MAX);
                    return queue.drain(..count).collect();
                }
            }
            let queued = self.shared.queued.notified();
            if tokio::time::timeout(EXPIRY_INTERVAL, queued).await.is_err() {
                return Vec::new();
            }
        }
    }
}

/// Builds an event about an object.
pub fn about(
    about: &Object,
    kind: &str,
    reason: &str,
    message: String,
    component: &str,
    now_ms: i64,
) -> Event {
    use model::object;
    use proto::v1::{EventSource, ObjectReference};

    let meta = object::meta(about);
    let (api_version, object_kind) = match object::try_kind(about) {
        Some(kind) => (kind.api_version(), kind.as_str()),
        None => ("", ""),
    };
    let now: Timestamp = timestamp(now_ms);
    Event {
        involved_object: Some(ObjectReference {
            kind: object_kind.to_owned(),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            api_version: api_version.to_owned(),
            resource_version: meta.resource_version.clone(),
            field_path: String::new(),
        }),
        reason: reason.to_owned(),
        message,
        source: Some(EventSource {
            component: component.to_owned(),
            host: String::new(),
        }),
        first_timestamp: Some(now),
        last_timestamp: Some(now),
        count: 1,
        r#type: kind.to_owned(),
        ..Event::default()
    }
}

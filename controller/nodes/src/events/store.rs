//! The event store. It merges repeated events and limits their number in total and per object. The caller supplies the time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use model::{name, object};
use proto::v1::{Event, Object, ObjectMeta, ObjectReference};
use sha2::{Digest, Sha256};
use state::Change;
use state::record::millis;

/// The total limit, which allows a few events per pod and hour in a large cluster.
pub(super) const EVENTS_MAX: usize = 10_000;
/// The limit for events written by API clients, which reserves half of the capacity for the cluster's own.
const CLIENT_EVENTS_MAX: usize = EVENTS_MAX / 2;
/// The limit per object, so that an object with ever-changing error messages cannot evict the events of others.
pub(super) const PER_OBJECT_MAX: usize = 50;
/// How long an event is kept after its last occurrence, in milliseconds. Kubernetes also uses one hour.
pub(super) const TTL_MS: i64 = 60 * 60 * 1000;
/// The maximum lengths of the message and the reason, as in Kubernetes.
const MESSAGE_BYTES_MAX: usize = 1024;
const REASON_BYTES_MAX: usize = 128;
/// The maximum length of the object's name within the event's name, which leaves space for the hash.
const NAME_BYTES_MAX: usize = 200;
/// The namespace for events about cluster-scoped objects, as in Kubernetes.
const NAMESPACE: &str = "default";

pub(super) struct Store {
    revision: u64,
    events: BTreeMap<EventKey, StoredEvent>,
    /// Ordered by revision, least recently updated first.
    order: BTreeMap<u64, EventKey>,
    /// Revisions of the events about each object.
    objects: HashMap<String, BTreeSet<u64>>,
    /// Revisions of the events written by API clients.
    client_written: BTreeSet<u64>,
}

/// Namespace and name.
type EventKey = (String, String);

struct StoredEvent {
    object: Arc<Object>,
    revision: u64,
    seen_ms: i64,
    about: String,
}

impl Store {
    pub(super) fn new(revision: u64) -> Self {
        Self {
            revision,
            events: BTreeMap::new(),
            order: BTreeMap::new(),
            objects: HashMap::new(),
            client_written: BTreeSet::new(),
        }
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn list(&self) -> Vec<Arc<Object>> {
        self.events.values().map(|stored| stored.object.clone()).collect()
    }

    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let stored = self.events.get(&(namespace.to_owned(), name.to_owned()))?;
        Some(stored.object.clone())
    }

    pub(super) fn for_object(&self, uid: &str) -> Vec<Event> {
        let revisions = self.objects.get(uid).into_iter().flatten();
        let stored = revisions.filter_map(|revision| self.events.get(self.order.get(revision)?));
        stored
            .filter_map(|stored| object::of::<Event>(&stored.object).cloned())
            .collect()
    }

    /// Adds an event and returns the resulting changes. A named event comes from an API client, which maintains the count itself, and a
    /// `deletionTimestamp` deletes the event with that name and uid. Any other event is dropped if it has no involved object.
    pub(super) fn add(&mut self, mut event: Event, now_ms: i64) -> Vec<Change> {
        let about = event.involved_object.clone().unwrap_or_default();
        let named = event.metadata.take().filter(|meta| !meta.name.is_empty());
        let is_from_client = named.is_some();
        match &named {
            Some(meta) if meta.deletion_timestamp.is_some() => return Vec::from_iter(self.delete(meta)),
            Some(_) => truncate_strings(&mut event),
            None if about.name.is_empty() => return Vec::new(),
            None => normalize(&mut event),
        }
        let mut meta = named.unwrap_or_else(|| self.merge_repeats(&mut event, &about));
        let key = (meta.namespace.clone(), meta.name.clone());
        if is_from_client && self.is_cluster_generated(&key.0, &key.1) {
            return Vec::new();
        }
        let about = match is_from_client {
            // A client can name any UID. Indexing its events separately keeps them from evicting or impersonating the cluster's.
            true => format!("told/{}/{}", key.0, identity(&about)),
            false => identity(&about),
        };
        self.revision += 1;
        meta.resource_version = self.revision.to_string();
        event.metadata = Some(meta);
        let object = Arc::new(object::from(event));
        let stored = StoredEvent {
            object: object.clone(),
            revision: self.revision,
            seen_ms: now_ms,
            about: about.clone(),
        };
        self.unlink(&key);
        self.order.insert(self.revision, key.clone());
        self.client_written
            .extend(is_from_client.then_some(self.revision));
        self.objects
            .entry(about.clone())
            .or_default()
            .insert(self.revision);
        let old = self.events.insert(key, stored).map(|stored| stored.object);
        let mut changes = vec![Change::for_external_put(self.revision, old, object)];
        changes.extend(self.evict_over_limit(&about));
        changes
    }

    fn delete(&mut self, meta: &ObjectMeta) -> Option<Change> {
        let key = (meta.namespace.clone(), meta.name.clone());
        let is_same = object::meta(&self.events.get(&key)?.object).uid == meta.uid;
        is_same.then(|| self.drop_event(&key))?
    }

    /// Whether an event with this name exists and was generated by the cluster instead of an API client.
    pub(super) fn is_cluster_generated(&self, namespace: &str, name: &str) -> bool {
        let stored = self.events.get(&(namespace.to_owned(), name.to_owned()));
        stored.is_some_and(|stored| !self.client_written.contains(&stored.revision))
    }

    /// Merges earlier occurrences into a cluster-generated event and returns its metadata.
    fn merge_repeats(&self, event: &mut Event, about: &ObjectReference) -> ObjectMeta {
        let digest = digest(event, about);
        let namespace = match about.namespace.as_str() {
            "" => NAMESPACE.to_owned(),
            namespace => namespace.to_owned(),
        };
        let mut short = about.name.clone();
        truncate(&mut short, NAME_BYTES_MAX);
        let key = (namespace, format!("{short}.{}", hex::encode(&digest[..8])));
        let stored = self
            .events
            .get(&key)
            .filter(|stored| !self.client_written.contains(&stored.revision));
        if let Some(before) = stored.and_then(|stored| object::of::<Event>(&stored.object)) {
            event.count = event.count.saturating_add(before.count);
            if millis(before.first_timestamp.as_ref()) < millis(event.first_timestamp.as_ref()) {
                event.first_timestamp = before.first_timestamp;
            }
            if millis(before.last_timestamp.as_ref()) > millis(event.last_timestamp.as_ref()) {
                event.last_timestamp = before.last_timestamp;
            }
        }
        let mut uid = [0; 16];
        uid.copy_from_slice(&digest[..16]);
        ObjectMeta {
            name: key.1,
            namespace: key.0,
            uid: name::uid(uid),
            creation_timestamp: event.first_timestamp,
            ..ObjectMeta::default()
        }
    }

    /// Removes events whose last occurrence is older than `TTL_MS`.
    pub(super) fn expire(&mut self, now_ms: i64) -> Vec<Change> {
        let mut changes = Vec::new();
        while let Some((_, key)) = self.order.first_key_value() {
            let key = key.clone();
            let old = self
                .events
                .get(&key)
                .is_none_or(|stored| stored.seen_ms.saturating_add(TTL_MS) <= now_ms);
            if !old {
                break;
            }
            changes.extend(self.drop_event(&key));
        }
        changes
    }

    fn evict_over_limit(&mut self, about: &str) -> Vec<Change> {
        let oldest = |of: &BTreeSet<u64>, most: usize| of.first().copied().filter(|_| of.len() > most);
        let of_object = self.objects.get(about).and_then(|of| oldest(of, PER_OBJECT_MAX));
        let of_all = || {
            self.order
                .keys()
                .next()
                .copied()
                .filter(|_| self.order.len() > EVENTS_MAX)
        };
        // Only one event was added, so one eviction satisfies all three limits.
        let surplus = of_object
            .or_else(|| oldest(&self.client_written, CLIENT_EVENTS_MAX))
            .or_else(of_all);
        let key = surplus.and_then(|revision| self.order.get(&revision).cloned());
        key.and_then(|key| self.drop_event(&key)).into_iter().collect()
    }

    fn drop_event(&mut self, key: &EventKey) -> Option<Change> {
        self.unlink(key);
        let stored = self.events.remove(key)?;
        self.revision += 1;
        Some(Change::for_external_delete(self.revision, stored.object))
    }

    /// Removes an event from the indexes.
    fn unlink(&mut self, key: &EventKey) {
        let Some(stored) = self.events.get(key) else {
            return;
        };
        self.order.remove(&stored.revision);
        self.client_written.remove(&stored.revision);
        if let Some(of_object) = self.objects.get_mut(&stored.about) {
            of_object.remove(&stored.revision);
            if of_object.is_empty() {
                self.objects.remove(&stored.about);
            }
        }
    }
}

/// Truncates the message and the reason to their stored lengths.
pub fn truncate_strings(event: &mut Event) {
    truncate(&mut event.message, MESSAGE_BYTES_MAX);
    truncate(&mut event.reason, REASON_BYTES_MAX);
}

/// Truncates and defaults the fields of a cluster-generated event.
fn normalize(event: &mut Event) {
    truncate_strings(event);
    if event.r#type.is_empty() {
        "Normal".clone_into(&mut event.r#type);
    }
    event.count = event.count.max(1);
}

/// Returns an object's index key: its UID, or its kind, namespace and name if the UID is missing.
fn identity(about: &ObjectReference) -> String {
    match about.uid.as_str() {
        "" => format!("{}/{}/{}", about.kind, about.namespace, about.name),
        uid => uid.to_owned(),
    }
}

/// Returns a hash that is equal for repeats of an event on every member.
fn digest(event: &Event, about: &ObjectReference) -> [u8; 32] {
    let source = event.source.clone().unwrap_or_default();
    let mut hasher = Sha256::new();
    for part in [
        &about.kind,
        &about.namespace,
        &about.name,
        &about.uid,
        &about.field_path,
        &event.r#type,
        &event.reason,
        &event.message,
        &source.component,
        &source.host,
    ] {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part.as_bytes());
    }
    hasher.finalize().into()
}

fn truncate(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
}

#[cfg(test)]
mod tests {
    use proto::v1::Pod;
    use state::ChangeType;

    use super::*;
    use crate::events::about;

    fn pod(name: &str) -> Object {
        object::from(Pod {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: "web".to_owned(),
                uid: format!("uid-{name}"),
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    fn event(name: &str, message: &str, now_ms: i64) -> Event {
        about(
            &pod(name),
            "Warning",
            "BackOff",
            message.to_owned(),
            "agent",
            now_ms,
        )
    }

    #[test]
    fn client_events_cannot_evict_or_overwrite_cluster_events() {
        let client_event = |name: &str, about: &str| Event {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: "web".to_owned(),
                ..Default::default()
            }),
            ..event(about, "told", 1)
        };
        let mut store = Store::new(1);
        let own = changed_event(&store.add(event("a", "own", 1), 1)[0]);
        let name = own.metadata.clone().unwrap().name;
        assert!(store.add(client_event(&name, "a"), 1).is_empty());
        for number in 0..2 * EVENTS_MAX {
            let about = if number < 100 {
                "a".to_owned()
            } else {
                format!("p{number}")
            };
            store.add(client_event(&format!("e{number}"), &about), 1);
            if number == 99 {
                assert_eq!(store.list().len(), PER_OBJECT_MAX + 1);
                assert_eq!(store.for_object("uid-a"), std::slice::from_ref(&own));
            }
        }
        assert_eq!(store.list().len(), CLIENT_EVENTS_MAX + 1);
        assert_eq!(store.for_object("uid-a"), [own]);
    }

    fn changed_event(change: &Change) -> Event {
        object::of::<Event>(change.object()).cloned().unwrap()
    }

    #[test]
    fn repeated_event_is_merged_with_a_count() {
        let mut store = Store::new(100);
        store.add(event("a", "it failed", 1_000), 1_000);
        let again = Event {
            count: 3,
            ..event("a", "it failed", 5_000)
        };
        let changes = store.add(again, 5_000);
        assert_eq!(changes.len(), 1);
        assert_eq!(changes[0].change_type, ChangeType::Modified);
        let merged = changed_event(&changes[0]);
        assert_eq!(merged.count, 4);
        assert_eq!(millis(merged.first_timestamp.as_ref()), 1_000);
        assert_eq!(millis(merged.last_timestamp.as_ref()), 5_000);
        let meta = merged.metadata.unwrap();
        assert_eq!(
            (meta.namespace.as_str(), meta.resource_version.as_str()),
            ("web", "102")
        );
        assert!(meta.name.starts_with("a."), "{}", meta.name);
        store.add(event("a", "it failed otherwise", 6_000), 6_000);
        assert_eq!(store.list().len(), 2);
        assert_eq!(store.for_object("uid-a").len(), 2);
    }

    #[test]
    fn event_name_is_identical_on_every_member() {
        let (mut here, mut there) = (Store::new(1), Store::new(50));
        let name = |changes: &[Change]| changed_event(&changes[0]).metadata.unwrap().name;
        let first = name(&here.add(event("a", "it failed", 1), 1));
        there.add(event("b", "other", 1), 1);
        assert_eq!(name(&there.add(event("a", "it failed", 9), 9)), first);
    }

    #[test]
    fn events_of_cluster_wide_objects_are_in_the_default_namespace() {
        let mut store = Store::new(1);
        let mut event = event("n1", "gone", 1);
        event.involved_object.as_mut().unwrap().namespace.clear();
        let added = changed_event(&store.add(event, 1)[0]);
        assert_eq!(added.metadata.unwrap().namespace, "default");
        assert!(store.add(Event::default(), 1).is_empty(), "about nothing");
    }

    #[test]
    fn event_expires_an_hour_after_last_occurrence() {
        let mut store = Store::new(1);
        store.add(event("a", "once", 0), 0);
        store.add(event("b", "twice", 0), 0);
        store.add(event("b", "twice", TTL_MS - 1), TTL_MS - 1);
        assert!(store.expire(TTL_MS - 1).is_empty());
        let gone = store.expire(TTL_MS);
        assert_eq!(gone.len(), 1);
        assert_eq!(gone[0].change_type, ChangeType::Deleted);
        assert_eq!(changed_event(&gone[0]).message, "once");
        assert_eq!(
            changed_event(&gone[0]).metadata.unwrap().resource_version,
            store.revision().to_string()
        );
        assert_eq!(store.list().len(), 1);
        assert!(store.for_object("uid-a").is_empty());
    }

    #[test]
    fn events_are_bounded_per_object_and_in_total() {
        let mut store = Store::new(1);
        store.add(event("quiet", "once", 0), 0);
        for number in 0..PER_OBJECT_MAX * 3 {
            store.add(event("loud", &format!("attempt {number}"), 1), 1);
        }
        assert_eq!(store.for_object("uid-loud").len(), PER_OBJECT_MAX);
        assert_eq!(store.for_object("uid-quiet").len(), 1);
        for number in 0..EVENTS_MAX {
            store.add(event(&format!("pod-{number}"), "started", 2), 2);
        }
        assert_eq!(store.list().len(), EVENTS_MAX);
        assert_eq!((store.order.len(), store.objects.len()), (EVENTS_MAX, EVENTS_MAX));
        assert!(store.for_object("uid-quiet").is_empty(), "the oldest went");
    }

    #[test]
    fn long_strings_are_truncated_at_char_boundary() {
        let mut store = Store::new(1);
        let added = changed_event(&store.add(event(&"a".repeat(253), &"\u{e9}".repeat(2000), 1), 1)[0]);
        assert!(added.message.len() <= MESSAGE_BYTES_MAX);
        assert!(name::validate_dns1123_subdomain(&added.metadata.unwrap().name).is_ok());
    }
}

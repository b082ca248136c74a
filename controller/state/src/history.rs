//! A bounded history of the changes that users made to objects other than pods: the user, the time and the resulting version. Changes by
//! the cluster itself, such as status updates, are not recorded.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use model::{managed_fields, object};
use proto::Message;
use proto::Timestamp;
use proto::state::v1::{LastApplies, Past};
use proto::v1::{ManagedFieldsEntry, Object, ObjectMeta};
use smol_str::SmolStr;

use crate::REVISION_ANNOTATION;
use crate::key::{DeterministicHashMap, ObjectKey};
use crate::last_applied::{self, AppliedConfigs};
use crate::record::Record;

/// Versions kept per object: twice Kubernetes' `revisionHistoryLimit`.
pub const HISTORY_VERSIONS_MAX: usize = 20;
/// Bytes kept per object, so that one large object cannot evict all other history. The last two versions always stay.
const OBJECT_BYTES_MAX: usize = 2 * crate::OBJECT_BYTES_MAX;
/// Versions kept in total.
pub const HISTORY_TOTAL_VERSIONS_MAX: usize = 20_000;
/// Bytes kept in total; the oldest versions are evicted first.
pub const HISTORY_TOTAL_BYTES_MAX: usize = 32 << 20;
/// The overhead of an entry.
const ENTRY_BYTES: usize = 128;

/// The versions of all objects, by the revision that created each.
#[derive(Clone, Default)]
pub(crate) struct History {
    entries: OrdMap<u64, Arc<Entry>>,
    by_key: DeterministicHashMap<ObjectKey, Versions>,
    bytes: usize,
}

/// The versions of one object.
#[derive(Clone, Default)]
struct Versions {
    /// Oldest first.
    revisions: Vec<u64>,
    /// Their total size.
    bytes: usize,
}

#[derive(Clone)]
struct Entry {
    key: ObjectKey,
    time: Option<Timestamp>,
    actor: SmolStr,
    verb: SmolStr,
    created: bool,
    /// The encoded version; `None` for a deletion.
    encoded: Option<Box<[u8]>>,
    /// The owners of its fields at the time this version was replaced or deleted.
    ownership: Option<Ownership>,
}

/// An object has last applied configurations below schema level 17, and entries from that level on.
#[derive(Clone)]
struct Ownership {
    last_applied: AppliedConfigs,
    managed_fields: Box<[ManagedFieldsEntry]>,
}

impl Ownership {
    fn bytes(&self) -> usize {
        let configs = self.last_applied.iter();
        let configs: usize = configs
            .map(|(manager, config)| manager.len() + config.len())
            .sum();
        configs + managed_fields::encoded_len(&self.managed_fields)
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        let form = self.encoded.as_ref().map_or(0, |form| form.len());
        let ownership = self.ownership.as_ref().map_or(0, Ownership::bytes);
        ENTRY_BYTES + self.actor.len() + self.verb.len() + form + ownership
    }

    fn to_proto(&self, revision: u64) -> Past {
        let form = self.encoded.as_ref();
        Past {
            key: Some(self.key.to_proto()),
            revision,
            time: self.time,
            actor: self.actor.to_string(),
            verb: self.verb.to_string(),
            created: self.created,
            object: form.map(|form| Object::decode(form.as_ref()).expect("the history encoded this version")),
            said: self.ownership.as_ref().map(|ownership| LastApplies {
                said: last_applied::decode_configs(&ownership.last_applied),
                managed_fields: ownership.managed_fields.to_vec(),
            }),
        }
    }
}

/// The user, time and verb of a change.
pub(crate) struct ChangeInfo<'a> {
    pub(crate) revision: u64,
    pub(crate) time: Option<Timestamp>,
    pub(crate) actor: &'a str,
    pub(crate) verb: &'a str,
    /// The change created the object.
    pub(crate) created: bool,
}

impl History {
    /// Returns an object's history, oldest first.
    pub(crate) fn for_object<'a>(&'a self, key: &ObjectKey) -> impl Iterator<Item = Past> + 'a {
        let versions = self.by_key.get(key).into_iter();
        let revisions = versions.flat_map(|versions| &versions.revisions);
        let key = key.clone();
        revisions.filter_map(move |revision| {
            // Skip an entry that another object has overwritten; see `recount`.
            let own = self.entries.get(revision).filter(|entry| entry.key == key)?;
            Some(own.to_proto(*revision))
        })
    }

    /// The change that has this revision.
    pub(crate) fn at(&self, revision: u64) -> Option<Past> {
        self.entries.get(&revision).map(|entry| entry.to_proto(revision))
    }

    /// Returns the revisions of all retained versions, in order.
    pub(crate) fn revisions(&self) -> Vec<u64> {
        self.entries.keys().copied().collect()
    }

    /// Records a change, unless it only affects fields that the cluster sets. `applied`: the last applied configurations of `before`; `None`
    /// below the schema level that stores them.
    pub(crate) fn record_change(
        &mut self,
        key: &ObjectKey,
        before: Option<Record>,
        after: Option<Record>,
        applied: Option<AppliedConfigs>,
        change: &ChangeInfo<'_>,
    ) {
        let form = |record: &Record| -> Box<[u8]> {
            without_system_fields(record.object(key)).encode_to_vec().into()
        };
        let new = after.as_ref().map(form);
        let last = self
            .by_key
            .get(key)
            .and_then(|versions| versions.revisions.last());
        let last = last.and_then(|revision| self.entries.get(revision));
        // A user deleted the object and the cluster recreated it, so the history is that of an earlier object.
        let is_another =
            applied.is_some() && before.is_some() && last.is_some_and(|last| last.encoded.is_none());
        // Usually the last recorded version differs from the new one, which proves a change without encoding `before`.
        if is_another || last.is_none_or(|last| last.encoded == new) {
            let known = last.is_some() && !is_another;
            let old = before.as_ref().map(form);
            if old == new {
                return;
            }
            // For an object without history, record at least its previous version.
            if let Some(before) = before.as_ref().filter(|_| !known) {
                let unknown = ChangeInfo {
                    revision: before.resource_version(),
                    time: before.created(),
                    actor: "",
                    verb: "",
                    created: false,
                };
                self.push(key, old, None, &unknown);
            }
        }
        if let Some((applied, before)) = applied.zip(before) {
            self.attach_ownership(key, applied, &before);
        }
        self.push(key, new, None, change);
    }

    /// Stores the field ownership with an object's last version, `record`, which is being replaced or deleted.
    pub(crate) fn attach_ownership(
        &mut self,
        key: &ObjectKey,
        last_applied: AppliedConfigs,
        record: &Record,
    ) {
        // Most objects have no history, and `get_mut` would copy part of the map.
        if !self.by_key.contains_key(key) {
            return;
        }
        let Some(versions) = self.by_key.get_mut(key) else {
            return;
        };
        let last = versions.revisions.last();
        let Some(entry) = last.and_then(|revision| self.entries.get_mut(revision)) else {
            return;
        };
        // Skip an entry that another object has overwritten (see `recount`), a deletion, and an entry that has its ownership already.
        // In the last case the current object is a later one.
        if entry.key != *key || entry.encoded.is_none() || entry.ownership.is_some() {
            return;
        }
        let before = entry.bytes();
        let managed_fields = match record {
            Record::Whole(object) => object::meta(object).managed_fields.as_slice().into(),
            Record::Pod(_) => Box::default(),
        };
        Arc::make_mut(entry).ownership = Some(Ownership {
            last_applied,
            managed_fields,
        });
        let more = entry.bytes() - before;
        versions.bytes += more;
        self.bytes += more;
        if versions.exceeds_limits() {
            self.enforce_object_limits(key);
        }
        self.enforce_total_limits();
    }

    /// Drops the entries of a namespace before a revision.
    pub(crate) fn forget_namespace(&mut self, namespace: &str, before: u64) {
        let former = self.entries.range(..before);
        let former = former.filter(|(_, entry)| entry.key.namespace() == namespace);
        let former: Vec<u64> = former.map(|(revision, _)| *revision).collect();
        for revision in former {
            self.remove_entry(Some(revision));
        }
    }

    /// Adds an entry from a snapshot. Returns false if it is invalid or out of order.
    pub(crate) fn load_entry(&mut self, past: &Past) -> bool {
        let Some(key) = past.key.as_ref().and_then(ObjectKey::from_proto) else {
            return false;
        };
        let last = self.entries.get_max().map_or(0, |(revision, _)| *revision);
        if past.revision <= last {
            return false;
        }
        let change = ChangeInfo {
            revision: past.revision,
            time: past.time,
            actor: &past.actor,
            verb: &past.verb,
            created: past.created,
        };
        let form = past.object.as_ref().map(Message::encode_to_vec);
        let ownership = past.said.as_ref().map(|all| Ownership {
            last_applied: last_applied::encode_configs(&all.said),
            managed_fields: all.managed_fields.as_slice().into(),
        });
        self.push(&key, form.map(Box::from), ownership, &change);
        true
    }

    fn push(
        &mut self,
        key: &ObjectKey,
        form: Option<Box<[u8]>>,
        ownership: Option<Ownership>,
        change: &ChangeInfo<'_>,
    ) {
        let entry = Entry {
            key: key.clone(),
            time: change.time,
            actor: change.actor.into(),
            verb: change.verb.into(),
            created: change.created,
            encoded: form,
            ownership,
        };
        let bytes = entry.bytes();
        self.bytes += bytes;
        self.entries.insert(change.revision, Arc::new(entry));
        let versions = self.by_key.entry(key.clone()).or_default();
        versions.bytes += bytes;
        versions.revisions.push(change.revision);
        if versions.exceeds_limits() {
            self.enforce_object_limits(key);
        }
        self.enforce_total_limits();
    }

    /// Evicts an object's oldest versions above the per-object limits.
    fn enforce_object_limits(&mut self, key: &ObjectKey) {
        while let Some(versions) = self.by_key.get(key).filter(|versions| versions.exceeds_limits()) {
            let first = versions.revisions.first().copied();
            let entry = first.and_then(|first| self.entries.get(&first));
            let own = entry.is_some_and(|entry| entry.key == *key);
            // Both branches shorten the list, so the loop terminates.
            if own {
                self.remove_entry(first);
            } else {
                self.recount(key);
            }
        }
    }

    /// Evicts the oldest versions above the total limits.
    fn enforce_total_limits(&mut self) {
        while self.entries.len() > HISTORY_TOTAL_VERSIONS_MAX || self.bytes > HISTORY_TOTAL_BYTES_MAX {
            let oldest = self.entries.get_min().map(|(revision, _)| *revision);
            if oldest.is_none() {
                // The remaining bytes belong to overwritten versions that `recount` has not processed.
                *self = History::default();
            }
            self.remove_entry(oldest);
        }
    }

    /// Removes revisions from an object's list that now belong to another object. This happens when a terminating object is deleted again
    /// with orphan propagation: only its dependents are written, but the revision is recorded for the object, and a dependent's earlier
    /// version may later overwrite that entry.
    ///
    /// This needs no schema level: versions without it looped forever in this case, so they produced no different state.
    fn recount(&mut self, key: &ObjectKey) {
        let Some(versions) = self.by_key.get_mut(key) else {
            return;
        };
        let (entries, mut bytes) = (&self.entries, 0);
        versions.revisions.retain(|revision| {
            let own = entries.get(revision).filter(|entry| entry.key == *key);
            bytes += own.map_or(0, |entry| entry.bytes());
            own.is_some()
        });
        self.bytes -= versions.bytes - bytes;
        versions.bytes = bytes;
    }

    fn remove_entry(&mut self, revision: Option<u64>) {
        let Some(entry) = revision.and_then(|revision| self.entries.remove(&revision)) else {
            return;
        };
        self.bytes -= entry.bytes();
        let Some(versions) = self.by_key.get_mut(&entry.key) else {
            return;
        };
        versions.bytes -= entry.bytes();
        versions.revisions.retain(|other| Some(*other) != revision);
        if versions.revisions.is_empty() {
            self.by_key.remove(&entry.key);
        }
    }

    /// Whether the history is within its limits and its two maps agree.
    pub(crate) fn is_consistent(&self) -> bool {
        let listed: usize = self
            .by_key
            .values()
            .map(|versions| versions.revisions.len())
            .sum();
        let bytes: usize = self.entries.values().map(|entry| entry.bytes()).sum();
        let owned = self.by_key.iter().all(|(key, Versions { revisions, bytes })| {
            let rising = revisions.iter().zip(revisions.iter().skip(1)).all(|(a, b)| a < b);
            let entries = revisions.iter().filter_map(|revision| self.entries.get(revision));
            let entries: Vec<&Arc<Entry>> = entries.filter(|entry| entry.key == *key).collect();
            rising
                && revisions.len() <= HISTORY_VERSIONS_MAX
                && entries.len() == revisions.len()
                && entries.iter().map(|entry| entry.bytes()).sum::<usize>() == *bytes
        });
        owned
            && listed == self.entries.len()
            && bytes == self.bytes
            && bytes <= HISTORY_TOTAL_BYTES_MAX
            && listed <= HISTORY_TOTAL_VERSIONS_MAX
    }
}

impl Versions {
    fn exceeds_limits(&self) -> bool {
        let count = self.revisions.len();
        count > HISTORY_VERSIONS_MAX || (self.bytes > OBJECT_BYTES_MAX && count > 2)
    }
}

/// Prints only counts, because the history contains Secrets.
impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "History({} forms, {} bytes)", self.entries.len(), self.bytes)
    }
}

/// Returns an object without the fields that the cluster sets.
fn without_system_fields(mut form: Object) -> Object {
    object::clear_status(&mut form);
    let meta = object::meta_mut(&mut form);
    meta.annotations.remove(REVISION_ANNOTATION);
    *meta = ObjectMeta {
        name: std::mem::take(&mut meta.name),
        namespace: std::mem::take(&mut meta.namespace),
        labels: std::mem::take(&mut meta.labels),
        annotations: std::mem::take(&mut meta.annotations),
        owner_references: std::mem::take(&mut meta.owner_references),
        spellings: std::mem::take(&mut meta.spellings),
        ..ObjectMeta::default()
    };
    form
}

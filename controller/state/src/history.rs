//! A bounded history of the changes that users made to objects other than pods: the user, the time and the resulting version. Changes by
//! the cluster itself, such as status updates, are not recorded.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use model::object;
use proto::Message;
use proto::Timestamp;
use proto::state::v1::{LastApplies, Past};
use proto::v1::{Object, ObjectMeta};
use smol_str::SmolStr;

use crate::REVISION_ANNOTATION;
use crate::key::{Lookup, ObjectKey};
use crate::record::Record;
use crate::said::{self, Words};

/// Versions kept per object: twice Kubernetes' `revisionHistoryLimit`.
pub const FORMS_MAX: usize = 20;
/// Bytes kept per object, so that one large object cannot evict all other history. The last two versions always stay.
const OBJECT_BYTES_MAX: usize = 2 * crate::OBJECT_BYTES_MAX;
/// Versions kept in total.
pub const ALL_FORMS_MAX: usize = 20_000;
/// Bytes kept in total; the oldest versions are evicted first.
pub const ALL_BYTES_MAX: usize = 32 << 20;
/// The overhead of an entry.
const ENTRY_BYTES: usize = 128;

/// The versions of all objects, by the revision that created each.
#[derive(Clone, Default)]
pub(crate) struct History {
    entries: OrdMap<u64, Arc<Entry>>,
    by_key: Lookup<ObjectKey, Forms>,
    bytes: usize,
}

/// The versions of one object.
#[derive(Clone, Default)]
struct Forms {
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
    form: Option<Box<[u8]>>,
    /// The last applied configurations at the time this version was replaced or deleted.
    said: Option<Words>,
}

impl Entry {
    fn bytes(&self) -> usize {
        let form = self.form.as_ref().map_or(0, |form| form.len());
        let said = self.said.iter().flat_map(|said| said.iter());
        let said: usize = said.map(|(manager, said)| manager.len() + said.len()).sum();
        ENTRY_BYTES + self.actor.len() + self.verb.len() + form + said
    }

    fn past(&self, revision: u64) -> Past {
        let form = self.form.as_ref();
        Past {
            key: Some(self.key.to_proto()),
            revision,
            time: self.time,
            actor: self.actor.to_string(),
            verb: self.verb.to_string(),
            created: self.created,
            object: form.map(|form| Object::decode(form.as_ref()).expect("the history encoded this version")),
            said: self.said.as_ref().map(|said| LastApplies {
                said: said::decoded(said),
            }),
        }
    }
}

/// The user, time and verb of a change.
pub(crate) struct Change<'a> {
    pub(crate) revision: u64,
    pub(crate) time: Option<Timestamp>,
    pub(crate) actor: &'a str,
    pub(crate) verb: &'a str,
    /// The change created the object.
    pub(crate) created: bool,
}

impl History {
    /// Returns an object's history, oldest first.
    pub(crate) fn of<'a>(&'a self, key: &ObjectKey) -> impl Iterator<Item = Past> + 'a {
        let forms = self.by_key.get(key).into_iter();
        let revisions = forms.flat_map(|forms| &forms.revisions);
        let key = key.clone();
        revisions.filter_map(move |revision| {
            // See `recount`.
            let own = self.entries.get(revision).filter(|entry| entry.key == key)?;
            Some(own.past(*revision))
        })
    }

    /// The change that has this revision.
    pub(crate) fn at(&self, revision: u64) -> Option<Past> {
        self.entries.get(&revision).map(|entry| entry.past(revision))
    }

    /// Returns the revisions of all retained versions, in order.
    pub(crate) fn revisions(&self) -> Vec<u64> {
        self.entries.keys().copied().collect()
    }

    /// Records a change, unless it only affects fields that the cluster sets. `said`: the last applied configurations of `before`; `None`
    /// below the schema level that stores them.
    pub(crate) fn note(
        &mut self,
        key: &ObjectKey,
        before: Option<Record>,
        after: Option<Record>,
        said: Option<Words>,
        change: &Change<'_>,
    ) {
        let form = |record: &Record| -> Box<[u8]> { form(record.object(key)).encode_to_vec().into() };
        let new = after.as_ref().map(form);
        let last = self.by_key.get(key).and_then(|forms| forms.revisions.last());
        let last = last.and_then(|revision| self.entries.get(revision));
        // A user deleted the object and the cluster recreated it, so the history is that of an earlier object.
        let is_another = said.is_some() && before.is_some() && last.is_some_and(|last| last.form.is_none());
        // Usually the last version differs from the new one, and `before` need not be encoded.
        if is_another || last.is_none_or(|last| last.form == new) {
            let known = last.is_some() && !is_another;
            let old = before.as_ref().map(form);
            if old == new {
                return;
            }
            // For an object without history, record at least its previous version.
            if let Some(before) = before.as_ref().filter(|_| !known) {
                let unknown = Change {
                    revision: before.resource_version(),
                    time: before.created(),
                    actor: "",
                    verb: "",
                    created: false,
                };
                self.push(key, old, None, &unknown);
            }
        }
        if let Some(said) = said.filter(|_| before.is_some()) {
            self.left(key, said);
        }
        self.push(key, new, None, change);
    }

    /// Stores the last applied configurations with an object's last version, which is being replaced or deleted.
    pub(crate) fn left(&mut self, key: &ObjectKey, said: Words) {
        // Most objects have no history, and `get_mut` would copy part of the map.
        if !self.by_key.contains_key(key) {
            return;
        }
        let Some(forms) = self.by_key.get_mut(key) else {
            return;
        };
        let last = forms.revisions.last();
        let Some(entry) = last.and_then(|revision| self.entries.get_mut(revision)) else {
            return;
        };
        // See `recount`. If `said` is set already, the current object is a later one.
        if entry.key != *key || entry.form.is_none() || entry.said.is_some() {
            return;
        }
        let before = entry.bytes();
        Arc::make_mut(entry).said = Some(said);
        let more = entry.bytes() - before;
        forms.bytes += more;
        self.bytes += more;
        if forms.too_many() {
            self.keep_bounds_of(key);
        }
        self.keep_bounds();
    }

    /// Drops the entries of a namespace before a revision.
    pub(crate) fn forget_namespace(&mut self, namespace: &str, before: u64) {
        let former = self.entries.range(..before);
        let former = former.filter(|(_, entry)| entry.key.namespace() == namespace);
        let former: Vec<u64> = former.map(|(revision, _)| *revision).collect();
        for revision in former {
            self.drop(Some(revision));
        }
    }

    /// Adds an entry from a snapshot. Returns false if it is invalid or out of order.
    pub(crate) fn take(&mut self, past: &Past) -> bool {
        let Some(key) = past.key.as_ref().and_then(ObjectKey::from_proto) else {
            return false;
        };
        let last = self.entries.get_max().map_or(0, |(revision, _)| *revision);
        if past.revision <= last {
            return false;
        }
        let change = Change {
            revision: past.revision,
            time: past.time,
            actor: &past.actor,
            verb: &past.verb,
            created: past.created,
        };
        let form = past.object.as_ref().map(Message::encode_to_vec);
        let said = past.said.as_ref().map(|all| said::encoded(&all.said));
        self.push(&key, form.map(Box::from), said, &change);
        true
    }

    fn push(&mut self, key: &ObjectKey, form: Option<Box<[u8]>>, said: Option<Words>, change: &Change<'_>) {
        let entry = Entry {
            key: key.clone(),
            time: change.time,
            actor: change.actor.into(),
            verb: change.verb.into(),
            created: change.created,
            form,
            said,
        };
        let bytes = entry.bytes();
        self.bytes += bytes;
        self.entries.insert(change.revision, Arc::new(entry));
        let forms = self.by_key.entry(key.clone()).or_default();
        forms.bytes += bytes;
        forms.revisions.push(change.revision);
        if forms.too_many() {
            self.keep_bounds_of(key);
        }
        self.keep_bounds();
    }

    /// Evicts an object's oldest versions above the per-object limits.
    fn keep_bounds_of(&mut self, key: &ObjectKey) {
        while let Some(forms) = self.by_key.get(key).filter(|forms| forms.too_many()) {
            let first = forms.revisions.first().copied();
            let entry = first.and_then(|first| self.entries.get(&first));
            let own = entry.is_some_and(|entry| entry.key == *key);
            // Both branches shorten the list.
            if own {
                self.drop(first);
            } else {
                self.recount(key);
            }
        }
    }

    /// Evicts the oldest versions above the total limits.
    fn keep_bounds(&mut self) {
        while self.entries.len() > ALL_FORMS_MAX || self.bytes > ALL_BYTES_MAX {
            let oldest = self.entries.get_min().map(|(revision, _)| *revision);
            if oldest.is_none() {
                // The remaining bytes belong to overwritten versions that `recount` has not processed.
                *self = History::default();
            }
            self.drop(oldest);
        }
    }

    /// Removes revisions from an object's list that now belong to another object. This happens when a terminating object is deleted again
    /// with orphan propagation: only its dependents are written, but the revision is recorded for the object, and a dependent's earlier
    /// version may later overwrite that entry.
    ///
    /// It needs no schema level, because versions without it never left the calling loop.
    fn recount(&mut self, key: &ObjectKey) {
        let Some(forms) = self.by_key.get_mut(key) else {
            return;
        };
        let (entries, mut bytes) = (&self.entries, 0);
        forms.revisions.retain(|revision| {
            let own = entries.get(revision).filter(|entry| entry.key == *key);
            bytes += own.map_or(0, |entry| entry.bytes());
            own.is_some()
        });
        self.bytes -= forms.bytes - bytes;
        forms.bytes = bytes;
    }

    fn drop(&mut self, revision: Option<u64>) {
        let Some(entry) = revision.and_then(|revision| self.entries.remove(&revision)) else {
            return;
        };
        self.bytes -= entry.bytes();
        let Some(forms) = self.by_key.get_mut(&entry.key) else {
            return;
        };
        forms.bytes -= entry.bytes();
        forms.revisions.retain(|other| Some(*other) != revision);
        if forms.revisions.is_empty() {
            self.by_key.remove(&entry.key);
        }
    }

    /// Whether the history is within its limits and its two maps agree.
    pub(crate) fn is_sound(&self) -> bool {
        let listed: usize = self.by_key.values().map(|forms| forms.revisions.len()).sum();
        let bytes: usize = self.entries.values().map(|entry| entry.bytes()).sum();
        let owned = self.by_key.iter().all(|(key, Forms { revisions, bytes })| {
            let rising = revisions.iter().zip(revisions.iter().skip(1)).all(|(a, b)| a < b);
            let entries = revisions.iter().filter_map(|revision| self.entries.get(revision));
            let entries: Vec<&Arc<Entry>> = entries.filter(|entry| entry.key == *key).collect();
            rising
                && revisions.len() <= FORMS_MAX
                && entries.len() == revisions.len()
                && entries.iter().map(|entry| entry.bytes()).sum::<usize>() == *bytes
        });
        owned
            && listed == self.entries.len()
            && bytes == self.bytes
            && bytes <= ALL_BYTES_MAX
            && listed <= ALL_FORMS_MAX
    }
}

impl Forms {
    fn too_many(&self) -> bool {
        let count = self.revisions.len();
        count > FORMS_MAX || (self.bytes > OBJECT_BYTES_MAX && count > 2)
    }
}

/// Prints only counts, because the history contains Secrets.
impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "History({} forms, {} bytes)", self.entries.len(), self.bytes)
    }
}

/// Returns an object without the fields that the cluster sets.
fn form(mut form: Object) -> Object {
    object::clear_status(&mut form);
    let meta = object::meta_mut(&mut form);
    meta.annotations.remove(REVISION_ANNOTATION);
    *meta = ObjectMeta {
        name: std::mem::take(&mut meta.name),
        namespace: std::mem::take(&mut meta.namespace),
        labels: std::mem::take(&mut meta.labels),
        annotations: std::mem::take(&mut meta.annotations),
        owner_references: std::mem::take(&mut meta.owner_references),
        ..ObjectMeta::default()
    };
    form
}

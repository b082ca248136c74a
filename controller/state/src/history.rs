//! Who made what of an object, and when: earlier forms of everything but pods, within bounds. A change of the cluster's own
//! (a status, a plan) is none.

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

/// Forms of one object that are kept: twice Kubernetes' `revisionHistoryLimit`.
pub const FORMS_MAX: usize = 20;
/// Bytes of one object's forms: the largest object must not push out everybody else's; the last two stay in any case.
const OBJECT_BYTES_MAX: usize = 2 * crate::OBJECT_BYTES_MAX;
/// Forms of all objects.
pub const ALL_FORMS_MAX: usize = 20_000;
/// Bytes of all forms; the oldest go first.
pub const ALL_BYTES_MAX: usize = 32 << 20;
/// What an entry takes beside its object.
const ENTRY_BYTES: usize = 128;

/// The forms of all objects, by the revision at which each came to be.
#[derive(Clone, Default)]
pub(crate) struct History {
    entries: OrdMap<u64, Arc<Entry>>,
    by_key: Lookup<ObjectKey, Forms>,
    bytes: usize,
}

/// Of one object.
#[derive(Clone, Default)]
struct Forms {
    /// Oldest first.
    revisions: Vec<u64>,
    /// What they take together.
    bytes: usize,
}

#[derive(Clone)]
struct Entry {
    key: ObjectKey,
    time: Option<Timestamp>,
    actor: SmolStr,
    verb: SmolStr,
    created: bool,
    /// Encoded; none for a deletion.
    form: Option<Box<[u8]>>,
    /// What had been said of the form when it became another one or went.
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
            object: form.map(|form| Object::decode(form.as_ref()).expect("it was encoded before")),
            said: self.said.as_ref().map(|said| LastApplies {
                said: said::decoded(said),
            }),
        }
    }
}

/// Who, when and by what.
pub(crate) struct Change<'a> {
    pub(crate) revision: u64,
    pub(crate) time: Option<Timestamp>,
    pub(crate) actor: &'a str,
    pub(crate) verb: &'a str,
    /// It was not there before.
    pub(crate) created: bool,
}

impl History {
    /// What is known of an object, oldest first.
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

    /// Of every form that is kept, in their order.
    pub(crate) fn revisions(&self) -> Vec<u64> {
        self.entries.keys().copied().collect()
    }

    /// Notes a change of an object from `before` to `after`, unless both are the same but for what the cluster sets. `said`: of
    /// `before`; none below the schema level at which it is kept.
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
        // Somebody deleted it, and the cluster made it again: what is known is of another one.
        let is_another = said.is_some() && before.is_some() && last.is_some_and(|last| last.form.is_none());
        // Mostly the last form is another one, and what there was before need not be looked at.
        if is_another || last.is_none_or(|last| last.form == new) {
            let known = last.is_some() && !is_another;
            let old = before.as_ref().map(form);
            if old == new {
                return;
            }
            // Of what was there before anybody was noted, at least the last form is known then.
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

    /// An object is no longer what its last form says: what had been said of it is kept with that.
    pub(crate) fn left(&mut self, key: &ObjectKey, said: Words) {
        // Mostly nothing is known of it, and a map that is touched is copied.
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
        // See `recount`. Once it was left, whatever is there now is another one.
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

    /// Forgets what was in a namespace of this name before a revision.
    pub(crate) fn forget_namespace(&mut self, namespace: &str, before: u64) {
        let former = self.entries.range(..before);
        let former = former.filter(|(_, entry)| entry.key.namespace() == namespace);
        let former: Vec<u64> = former.map(|(revision, _)| *revision).collect();
        for revision in former {
            self.drop(Some(revision));
        }
    }

    /// Takes an entry of a snapshot; false when it does not fit.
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

    /// Lets go what is too much of one object.
    fn keep_bounds_of(&mut self, key: &ObjectKey) {
        while let Some(forms) = self.by_key.get(key).filter(|forms| forms.too_many()) {
            let first = forms.revisions.first().copied();
            let entry = first.and_then(|first| self.entries.get(&first));
            let own = entry.is_some_and(|entry| entry.key == *key);
            // Either makes the list shorter.
            if own {
                self.drop(first);
            } else {
                self.recount(key);
            }
        }
    }

    /// Lets go what is too much in all.
    fn keep_bounds(&mut self) {
        while self.entries.len() > ALL_FORMS_MAX || self.bytes > ALL_BYTES_MAX {
            let oldest = self.entries.get_min().map(|(revision, _)| *revision);
            if oldest.is_none() {
                // What is left of the bytes is of forms that `recount` has not come to.
                *self = History::default();
            }
            self.drop(oldest);
        }
    }

    /// Takes out of an object's list what is another's by now. An object that is being deleted already can be deleted again so
    /// that what it owns stays: only that is written, yet a change of the object is noted, and an earlier form of what it
    /// owned may take its place later.
    ///
    /// No schema level tells members apart here: a version without this never came out of the loop that calls it.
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

    /// Whether it is within its bounds and its two maps agree.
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

/// How many, not what: the forms of Secrets are among them.
impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "History({} forms, {} bytes)", self.entries.len(), self.bytes)
    }
}

/// An object without what the cluster sets.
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

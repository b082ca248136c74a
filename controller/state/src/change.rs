//! The change of one object: its old and new value, shared with the states that hold them.

use std::sync::{Arc, OnceLock};

use model::{Kind, object};
use proto::Message;
use proto::v1::Object;

use crate::fields::conditions;
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record, millis};

/// The type of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeType {
    /// The object was created.
    Added,
    /// The object was modified.
    Modified,
    /// The object was removed.
    Deleted,
}

impl ChangeType {
    /// Returns the watch event type.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

/// The start times of a pod, for metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodStartTimes {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its uid.
    pub uid: String,
    /// Its node.
    pub node: String,
    /// Its creation time, in milliseconds since 1970.
    pub created_ms: i64,
    /// The time of its binding.
    pub scheduled_ms: i64,
}

/// One revision, as a watch shows it. It shares most of its memory with the state.
#[derive(Clone, Debug)]
pub struct Change {
    /// The revision of the change.
    pub revision: u64,
    /// The type of the change.
    pub change_type: ChangeType,
    object: ObjectVersion,
    before: Option<ObjectVersion>,
}

/// The old and new value of a change; `None` where the object does not exist.
pub enum BeforeAfter<'a> {
    /// A pod, in its compact form.
    Pod {
        /// The pod's key.
        key: &'a ObjectKey,
        /// The old value.
        before: Option<&'a PodRecord>,
        /// The new value.
        after: Option<&'a PodRecord>,
    },
    /// An object of any other kind.
    Whole {
        /// The old value.
        before: Option<&'a Object>,
        /// The new value.
        after: Option<&'a Object>,
    },
}

/// One version of an object.
#[derive(Clone, Debug)]
enum ObjectVersion {
    Whole(Arc<Object>),
    Pod(Arc<Pod>),
}

/// A pod that is assembled on first access; most never are.
#[derive(Debug)]
struct Pod {
    key: ObjectKey,
    record: Arc<PodRecord>,
    whole: OnceLock<Object>,
}

impl ObjectVersion {
    fn new(key: &ObjectKey, record: Record) -> ObjectVersion {
        match record {
            Record::Whole(object) => ObjectVersion::Whole(object),
            Record::Pod(record) => ObjectVersion::Pod(Arc::new(Pod {
                key: key.clone(),
                record,
                whole: OnceLock::new(),
            })),
        }
    }

    fn get(&self) -> &Object {
        match self {
            ObjectVersion::Whole(object) => object,
            ObjectVersion::Pod(pod) => pod
                .whole
                .get_or_init(|| object::from(pod.record.assemble(&pod.key))),
        }
    }

    fn record(&self) -> Record {
        match self {
            ObjectVersion::Whole(object) => Record::Whole(object.clone()),
            ObjectVersion::Pod(pod) => Record::Pod(pod.record.clone()),
        }
    }

    fn pod(&self) -> Option<&PodRecord> {
        match self {
            ObjectVersion::Whole(_) => None,
            ObjectVersion::Pod(pod) => Some(&pod.record),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            ObjectVersion::Whole(object) => object.encoded_len(),
            ObjectVersion::Pod(pod) => pod.record.bytes(),
        }
    }
}

impl Change {
    /// Creates the change for a stored record.
    pub(crate) fn put(revision: u64, key: &ObjectKey, before: Option<Record>, after: Record) -> Change {
        let before = before.map(|before| ObjectVersion::new(key, before));
        Change {
            revision,
            change_type: match before {
                Some(_) => ChangeType::Modified,
                None => ChangeType::Added,
            },
            object: ObjectVersion::new(key, after),
            before,
        }
    }

    /// Creates the change for a removed record.
    pub(crate) fn erased(revision: u64, key: &ObjectKey, record: Record) -> Change {
        let stamped = match record {
            Record::Whole(object) => Record::Whole(with_revision(object, revision)),
            Record::Pod(mut pod) => {
                Arc::make_mut(&mut pod).resource_version = revision;
                Record::Pod(pod)
            }
        };
        Change {
            revision,
            change_type: ChangeType::Deleted,
            object: ObjectVersion::new(key, stamped),
            before: None,
        }
    }

    /// Creates the change for a written object that is not part of the state. `after` must already have this revision.
    pub fn for_external_put(revision: u64, before: Option<Arc<Object>>, after: Arc<Object>) -> Change {
        Change {
            revision,
            change_type: match before {
                Some(_) => ChangeType::Modified,
                None => ChangeType::Added,
            },
            object: ObjectVersion::Whole(after),
            before: before.map(ObjectVersion::Whole),
        }
    }

    /// Creates the change for a removed object that was not part of the state.
    pub fn for_external_delete(revision: u64, before: Arc<Object>) -> Change {
        Change {
            revision,
            change_type: ChangeType::Deleted,
            object: ObjectVersion::Whole(with_revision(before, revision)),
            before: None,
        }
    }

    /// Returns the new object. For a deletion it is the last version, with the revision of the deletion.
    pub fn object(&self) -> &Object {
        self.object.get()
    }

    /// Returns the old version of a modified object.
    pub fn before(&self) -> Option<&Object> {
        self.before.as_ref().map(ObjectVersion::get)
    }

    /// Returns the old and new value in their stored form.
    pub fn before_after(&self) -> BeforeAfter<'_> {
        let (before, after) = match self.change_type {
            ChangeType::Deleted => (Some(&self.object), None),
            ChangeType::Added | ChangeType::Modified => (self.before.as_ref(), Some(&self.object)),
        };
        match &self.object {
            ObjectVersion::Pod(pod) => BeforeAfter::Pod {
                key: &pod.key,
                before: before.and_then(ObjectVersion::pod),
                after: after.and_then(ObjectVersion::pod),
            },
            ObjectVersion::Whole(_) => BeforeAfter::Whole {
                before: before.map(ObjectVersion::get),
                after: after.map(ObjectVersion::get),
            },
        }
    }

    /// Returns the key and the old and new record; `None` for an empty object.
    pub(crate) fn records(&self) -> Option<(ObjectKey, Option<Record>, Option<Record>)> {
        let key = match &self.object {
            ObjectVersion::Whole(object) => ObjectKey::from_object(object)?,
            ObjectVersion::Pod(pod) => pod.key.clone(),
        };
        let (before, after) = match self.change_type {
            ChangeType::Deleted => (Some(&self.object), None),
            ChangeType::Added | ChangeType::Modified => (self.before.as_ref(), Some(&self.object)),
        };
        Some((
            key,
            before.map(ObjectVersion::record),
            after.map(ObjectVersion::record),
        ))
    }

    /// Returns the object's namespace; empty if it is cluster-scoped.
    pub(crate) fn namespace(&self) -> &str {
        match &self.object {
            ObjectVersion::Whole(object) => &object::meta(object).namespace,
            ObjectVersion::Pod(pod) => pod.key.namespace(),
        }
    }

    /// The kind of the object; `None` for an empty object.
    pub fn kind(&self) -> Option<Kind> {
        match &self.object {
            ObjectVersion::Whole(object) => object::try_kind(object),
            ObjectVersion::Pod(_) => Some(Kind::Pod),
        }
    }

    /// The node that a pod is bound to; empty for other kinds, and before it is bound.
    pub fn node_of_pod(&self) -> &str {
        match &self.object {
            ObjectVersion::Whole(_) => "",
            ObjectVersion::Pod(pod) => &pod.record.node,
        }
    }

    /// Returns a pod's key and its old and new record; `None` for other kinds.
    pub(crate) fn pod(&self) -> Option<(&ObjectKey, Option<&PodRecord>, Option<&PodRecord>)> {
        let ObjectVersion::Pod(pod) = &self.object else {
            return None;
        };
        let before = match &self.before {
            Some(ObjectVersion::Pod(before)) => Some(before.record.as_ref()),
            _ => None,
        };
        let record = pod.record.as_ref();
        Some(match self.change_type {
            ChangeType::Added | ChangeType::Modified => (&pod.key, before, Some(record)),
            ChangeType::Deleted => (&pod.key, Some(record), None),
        })
    }

    /// Returns a pod's start times if this change moves it from Pending to Running.
    pub fn pod_start_times(&self) -> Option<PodStartTimes> {
        let (ObjectVersion::Pod(before), ObjectVersion::Pod(pod)) = (self.before.as_ref()?, &self.object)
        else {
            return None;
        };
        let (was, is) = (&before.record.status, &pod.record.status);
        if !before.record.is_bound() || was.finished || was == is || was.decoded().phase != "Pending" {
            return None;
        }
        let status = is.decoded();
        if status.phase != "Running" {
            return None;
        }
        let scheduled = conditions::get(&status.conditions, "PodScheduled")?;
        Some(PodStartTimes {
            namespace: pod.key.namespace().to_owned(),
            name: pod.key.name().to_owned(),
            uid: pod.record.uid.as_ref().to_owned(),
            node: pod.record.node.as_str().to_owned(),
            created_ms: millis(pod.record.created.as_ref()),
            scheduled_ms: millis(scheduled.last_transition_time.as_ref()),
        })
    }

    /// Returns the encoded size of both versions.
    pub fn bytes(&self) -> usize {
        self.object.bytes() + self.before.as_ref().map_or(0, ObjectVersion::bytes)
    }
}

impl PartialEq for Change {
    fn eq(&self, other: &Change) -> bool {
        (self.revision, self.change_type) == (other.revision, other.change_type)
            && self.object() == other.object()
            && self.before() == other.before()
    }
}

fn with_revision(object: Arc<Object>, revision: u64) -> Arc<Object> {
    let mut object = object;
    object::meta_mut(Arc::make_mut(&mut object)).resource_version = revision.to_string();
    object
}

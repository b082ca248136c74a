//! Keys of the maps: ordered by kind, namespace, name, so that a list is a range.

use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;

/// A map that is only searched, never walked where order counts. A search touches a few lines of memory, where that of an ordered one
/// follows a dozen pointers to names. Nothing in it is random: a seed replays it.
pub(crate) type Lookup<K, V> =
    imbl::GenericHashMap<K, V, BuildHasherDefault<DefaultHasher>, imbl::shared_ptr::DefaultSharedPtr>;

/// Where an object is stored. Maps are searched through it all the time: one allocation holds both names, and one comparison
/// tells two keys apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectKey {
    pub(crate) kind: Kind,
    /// The namespace, empty for kinds that are cluster-wide; a zero byte; the name.
    text: Arc<str>,
    /// Length of the namespace.
    split: u32,
}

impl ObjectKey {
    pub(crate) fn new(kind: Kind, namespace: &str, name: &str) -> ObjectKey {
        let namespace = if kind.namespaced() { namespace } else { "" };
        let mut text = String::with_capacity(namespace.len() + 1 + name.len());
        text.push_str(namespace);
        text.push('\0'); // below every other byte: keys are in the order of their namespaces, then of their names
        text.push_str(name);
        ObjectKey {
            kind,
            text: text.into(),
            split: u32::try_from(namespace.len()).expect("no message has names of 4 GiB"),
        }
    }

    /// Empty for kinds that are cluster-wide.
    pub(crate) fn namespace(&self) -> &str {
        &self.text[..self.split as usize]
    }

    pub(crate) fn name(&self) -> &str {
        &self.text[self.split as usize + 1..]
    }

    /// `None` when the kind is none of ours.
    pub(crate) fn from_proto(key: &Key) -> Option<ObjectKey> {
        let kind = Kind::named(&key.kind)?;
        Some(ObjectKey::new(kind, &key.namespace, &key.name))
    }

    /// `None` for an empty `Object`.
    pub(crate) fn of(object: &Object) -> Option<ObjectKey> {
        let kind = object::try_kind(object)?;
        let meta = object::meta(object);
        Some(ObjectKey::new(kind, &meta.namespace, &meta.name))
    }

    pub(crate) fn to_proto(&self) -> Key {
        Key {
            kind: self.kind.as_str().to_owned(),
            namespace: self.namespace().to_owned(),
            name: self.name().to_owned(),
        }
    }
}

/// As people name objects: `deployment default/web`, `node n1`.
impl std::fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = self.kind.as_str();
        if self.kind.namespaced() {
            write!(f, "{kind} {}/{}", self.namespace(), self.name())
        } else {
            write!(f, "{kind} {}", self.name())
        }
    }
}

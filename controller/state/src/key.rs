//! Object keys, ordered by kind, namespace and name, so that a list is a range.

use std::cmp::Ordering;
use std::hash::{BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Object;

/// A hash map for lookups whose iteration order does not matter. A lookup touches a few cache lines, while an ordered map follows a dozen
/// pointers. The hasher has no random seed, so simulations are reproducible.
pub(crate) type DeterministicHashMap<K, V> =
    imbl::GenericHashMap<K, V, BuildHasherDefault<DefaultHasher>, imbl::shared_ptr::DefaultSharedPtr>;

/// Bytes of a key's string that are stored inline. They fit the namespace and name of most pods, and make the key 48 bytes.
const HEAD_BYTES: usize = 37;

/// The key of a stored object. Its string is the namespace (empty for cluster-scoped kinds), a zero byte and the name. The zero byte sorts
/// first, so keys are ordered by namespace and then by name.
///
/// Keys are compared constantly, and following a pointer in each comparison would miss the cache. So most keys are entirely inline, and
/// are built, copied and compared as a few integers.
#[derive(Clone, PartialEq, Eq)]
pub struct ObjectKey {
    /// The object's kind.
    pub kind: Kind,
    /// The first bytes of the string, padded with zeros.
    head: [u8; HEAD_BYTES],
    /// The length of an inline string; `split` is that of its namespace.
    length: u8,
    split: u8,
    long: Option<Arc<LongKey>>,
}

/// A string that does not fit inline.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LongKey {
    text: String,
    /// Length of the namespace.
    split: usize,
}

impl Hash for ObjectKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.kind.hash(hasher);
        hasher.write(match &self.long {
            Some(long) => long.text.as_bytes(),
            None => &self.head[..self.length.into()],
        });
    }
}

impl Ord for ObjectKey {
    // Without the attribute, the compiler emits a call at each step of a search.
    #[inline(always)]
    fn cmp(&self, other: &ObjectKey) -> Ordering {
        let word = |at: usize| self.word(at).cmp(&other.word(at));
        let heads = self.kind.cmp(&other.kind).then_with(|| word(0));
        let heads = heads.then_with(|| word(8)).then_with(|| word(16));
        let heads = heads.then_with(|| word(24)).then_with(|| word(HEAD_BYTES - 8));
        heads.then_with(|| self.cmp_rest(other))
    }
}

impl PartialOrd for ObjectKey {
    #[inline]
    fn partial_cmp(&self, other: &ObjectKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl ObjectKey {
    /// Creates a key. The namespace is ignored for cluster-scoped kinds.
    pub fn new(kind: Kind, namespace: &str, name: &str) -> ObjectKey {
        let namespace = if kind.namespaced() { namespace } else { "" };
        let (split, length) = (namespace.len(), namespace.len() + 1 + name.len());
        let mut key = ObjectKey {
            kind,
            head: [0; HEAD_BYTES],
            length: 0,
            split: 0,
            long: None,
        };
        if length <= HEAD_BYTES {
            key.head[..split].copy_from_slice(namespace.as_bytes());
            key.head[split + 1..length].copy_from_slice(name.as_bytes());
            (key.length, key.split) = (length as u8, split as u8);
        } else {
            let text = [namespace, "\0", name].concat();
            key.head.copy_from_slice(&text.as_bytes()[..HEAD_BYTES]);
            key.long = Some(Arc::new(LongKey { text, split }));
        }
        key
    }

    /// Compares keys with equal heads. An inline key is then a prefix of the other.
    #[inline(never)]
    fn cmp_rest(&self, other: &ObjectKey) -> Ordering {
        (&self.long, self.length, self.split).cmp(&(&other.long, other.length, other.split))
    }

    /// Returns eight bytes of the head as a number that sorts like the string.
    #[inline]
    fn word(&self, at: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.head[at..at + 8]);
        u64::from_be_bytes(bytes)
    }

    #[inline]
    fn inline_str(&self, from: u8, to: u8) -> &str {
        str::from_utf8(&self.head[from.into()..to.into()]).expect("`new` copied valid UTF-8")
    }

    /// Returns the namespace; empty for cluster-scoped kinds.
    #[inline]
    pub fn namespace(&self) -> &str {
        match &self.long {
            Some(long) => &long.text[..long.split],
            None => self.inline_str(0, self.split),
        }
    }

    /// Returns the name.
    #[inline]
    pub fn name(&self) -> &str {
        match &self.long {
            Some(long) => &long.text[long.split + 1..],
            None => self.inline_str(self.split + 1, self.length),
        }
    }

    /// Returns `None` for an unknown kind.
    pub fn from_proto(key: &Key) -> Option<ObjectKey> {
        let kind = Kind::from_name(&key.kind)?;
        Some(ObjectKey::new(kind, &key.namespace, &key.name))
    }

    /// Returns an object's key; `None` for an empty `Object`.
    pub fn from_object(object: &Object) -> Option<ObjectKey> {
        let kind = object::try_kind(object)?;
        let meta = object::meta(object);
        Some(ObjectKey::new(kind, &meta.namespace, &meta.name))
    }

    /// Converts the key to its protobuf form.
    pub fn to_proto(&self) -> Key {
        Key {
            kind: self.kind.as_str().to_owned(),
            namespace: self.namespace().to_owned(),
            name: self.name().to_owned(),
        }
    }
}

/// Formats the key for messages: `Deployment default/web`, `Node n1`.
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

impl std::fmt::Debug for ObjectKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The strings share a long prefix and end before, at or after the end of the inline part, also within a character.
        #[test]
        fn keys_of_any_length_sort_like_strings(
            sides in prop::array::uniform2((any::<bool>(), "a{7,8}", "a{24,30}[ab\u{0}ü]{0,5}")),
        ) {
            let [one, other] = sides.each_ref().map(|(is_pod, namespace, name)| {
                let kind = if *is_pod { Kind::Pod } else { Kind::Service };
                (ObjectKey::new(kind, namespace, name), (kind, namespace.as_str(), name.as_str()))
            });
            prop_assert_eq!((one.0.kind, one.0.namespace(), one.0.name()), one.1);
            prop_assert_eq!(one.0.cmp(&other.0), one.1.cmp(&other.1));
            prop_assert_eq!(one.0 == other.0, one.1 == other.1);
        }
    }
}

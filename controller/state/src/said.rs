//! Each field manager's last applied configuration of an object, which its next apply is compared with. It is stored beside the object, so
//! watches do not show it. Objects that workloads create have none.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use proto::Message;
use proto::state::v1::LastApply;
use proto::v1::Object;

use crate::key::{Lookup, ObjectKey};

/// Most field managers of one object: enough for a user's tool, a pipeline and a few more. More indicate a client that invents a name for
/// each apply.
pub const MANAGERS_MAX: usize = 8;
/// Longest field manager name, as in Kubernetes.
pub const MANAGER_BYTES_MAX: usize = 128;

/// The last applied configurations of all objects.
#[derive(Clone, Default)]
pub(crate) struct Said {
    by_key: Lookup<ObjectKey, Words>,
}

/// The configurations of one object, in the order of their managers' first apply.
pub(crate) type Words = Arc<[One]>;

/// A manager and its encoded manifest, which is a tenth of the decoded size.
type One = (Arc<str>, Arc<[u8]>);

pub(crate) fn encoded(all: &[LastApply]) -> Words {
    let one = |one: &LastApply| -> One {
        let said = one.said.as_ref().map(Message::encode_to_vec);
        (one.manager.as_str().into(), said.unwrap_or_default().into())
    };
    all.iter().map(one).collect()
}

pub(crate) fn decoded(words: &Words) -> Vec<LastApply> {
    let one = |(manager, bytes): &One| LastApply {
        manager: manager.as_ref().to_owned(),
        said: Some(Object::decode(bytes.as_ref()).expect("it was encoded before")),
    };
    words.iter().map(one).collect()
}

impl Said {
    /// Returns each manager's configuration of an object.
    pub(crate) fn of<'a>(&'a self, key: &ObjectKey) -> impl Iterator<Item = (&'a str, Object)> + 'a {
        let all = self.by_key.get(key).map_or(&[][..], AsRef::as_ref);
        all.iter().map(|(manager, bytes)| {
            let said = Object::decode(bytes.as_ref()).expect("encoded by `set`");
            (manager.as_ref(), said)
        })
    }

    /// Whether `set` would accept this manager.
    pub(crate) fn has_room(&self, key: &ObjectKey, manager: &str) -> bool {
        let all = self.by_key.get(key);
        all.is_none_or(|all| all.len() < MANAGERS_MAX || all.iter().any(|(name, _)| **name == *manager))
    }

    /// Stores a manager's configuration. Returns false if the object has too many managers.
    pub(crate) fn set(&mut self, key: &ObjectKey, manager: &str, said: &Object) -> bool {
        let bytes: Arc<[u8]> = said.encode_to_vec().into();
        let mut all = self.by_key.get(key).map_or_else(Vec::new, |all| all.to_vec());
        match all.iter().position(|(name, _)| **name == *manager) {
            Some(place) => all[place].1 = bytes,
            None if all.len() >= MANAGERS_MAX => return false,
            None => all.push((manager.into(), bytes)),
        }
        self.by_key.insert(key.clone(), all.into());
        true
    }

    /// Returns all encoded configurations of an object.
    pub(crate) fn words(&self, key: &ObjectKey) -> Words {
        self.by_key.get(key).cloned().unwrap_or_default()
    }

    /// Replaces all configurations of an object.
    pub(crate) fn replace(&mut self, key: &ObjectKey, words: Words) {
        if words.is_empty() {
            self.by_key.remove(key);
        } else {
            self.by_key.insert(key.clone(), words);
        }
    }

    /// Removes and returns the configurations of a deleted object.
    pub(crate) fn forget(&mut self, key: &ObjectKey) -> Words {
        // Most objects have none, and `remove` would copy part of the map.
        match self.by_key.contains_key(key) {
            true => self.by_key.remove(key).unwrap_or_default(),
            false => Words::default(),
        }
    }

    /// Returns the keys in ascending order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.by_key.keys().collect::<BTreeSet<_>>().into_iter()
    }
}

/// Prints only a count, because manifests may contain Secrets.
impl fmt::Debug for Said {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Said({} objects)", self.by_key.len())
    }
}

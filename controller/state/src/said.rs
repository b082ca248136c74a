//! What each manager's last apply said of an object, beside the object: its next apply compares with it. Nobody else ever
//! looks at it, no watch shows it, and what a workload makes has none.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use proto::Message;
use proto::state::v1::LastApply;
use proto::v1::Object;

use crate::key::{Lookup, ObjectKey};

/// Managers of one object: a person's tool, a pipeline and some more; past that somebody makes up a new name each time.
pub const MANAGERS_MAX: usize = 8;
/// Longest name of a manager, as Kubernetes'.
pub const MANAGER_BYTES_MAX: usize = 128;

/// By object.
#[derive(Clone, Default)]
pub(crate) struct Said {
    by_key: Lookup<ObjectKey, Words>,
}

/// Each manager's word on one object, in the order in which the managers came.
pub(crate) type Words = Arc<[One]>;

/// A manager, and its manifest encoded: a tenth of the size of the decoded form.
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
    /// Each manager's word on an object.
    pub(crate) fn of<'a>(&'a self, key: &ObjectKey) -> impl Iterator<Item = (&'a str, Object)> + 'a {
        let all = self.by_key.get(key).map_or(&[][..], AsRef::as_ref);
        all.iter().map(|(manager, bytes)| {
            let said = Object::decode(bytes.as_ref()).expect("encoded by `set`");
            (manager.as_ref(), said)
        })
    }

    /// Whether a manager's word on an object would be taken.
    pub(crate) fn has_room(&self, key: &ObjectKey, manager: &str) -> bool {
        let all = self.by_key.get(key);
        all.is_none_or(|all| all.len() < MANAGERS_MAX || all.iter().any(|(name, _)| **name == *manager))
    }

    /// Takes a manager's newest word; false when the object has too many managers.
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

    /// All that is said of an object now.
    pub(crate) fn words(&self, key: &ObjectKey) -> Words {
        self.by_key.get(key).cloned().unwrap_or_default()
    }

    /// Takes the place of all that was said of an object.
    pub(crate) fn replace(&mut self, key: &ObjectKey, words: Words) {
        if words.is_empty() {
            self.by_key.remove(key);
        } else {
            self.by_key.insert(key.clone(), words);
        }
    }

    /// The object is gone; what was said of it.
    pub(crate) fn forget(&mut self, key: &ObjectKey) -> Words {
        // Mostly nothing was said, and a map that is touched is copied.
        match self.by_key.contains_key(key) {
            true => self.by_key.remove(key).unwrap_or_default(),
            false => Words::default(),
        }
    }

    /// In their order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.by_key.keys().collect::<BTreeSet<_>>().into_iter()
    }
}

/// How many, not what.
impl fmt::Debug for Said {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Said({} objects)", self.by_key.len())
    }
}

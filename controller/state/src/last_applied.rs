//! Each field manager's last applied configuration of an object, which its next apply is compared with. It is stored beside the object, so
//! watches do not show it. Objects that workloads create have none. From schema level 17 on, the next write of an object converts its
//! configurations to `managedFields`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use proto::Message;
use proto::state::v1::LastApply;
use proto::v1::Object;

use crate::key::{DeterministicHashMap, ObjectKey};

/// Most field managers of one object: enough for a user's tool, a pipeline and a few more. More indicate a client that invents a name for
/// each apply.
pub const MANAGERS_MAX: usize = 8;
/// Longest field manager name, as in Kubernetes.
pub const MANAGER_BYTES_MAX: usize = 128;

/// The last applied configurations of all objects.
#[derive(Clone, Default)]
pub(crate) struct LastAppliedStore {
    by_key: DeterministicHashMap<ObjectKey, AppliedConfigs>,
}

/// The configurations of one object, in the order of their managers' first apply.
pub(crate) type AppliedConfigs = Arc<[ManagerConfig]>;

/// A manager and its encoded manifest, which is a tenth of the decoded size.
type ManagerConfig = (Arc<str>, Arc<[u8]>);

pub(crate) fn encode_configs(all: &[LastApply]) -> AppliedConfigs {
    let one = |one: &LastApply| -> ManagerConfig {
        let config = one.said.as_ref().map(Message::encode_to_vec);
        (one.manager.as_str().into(), config.unwrap_or_default().into())
    };
    all.iter().map(one).collect()
}

pub(crate) fn decode_configs(configs: &AppliedConfigs) -> Vec<LastApply> {
    let one = |(manager, bytes): &ManagerConfig| LastApply {
        manager: manager.as_ref().to_owned(),
        said: Some(Object::decode(bytes.as_ref()).expect("it was encoded before")),
    };
    configs.iter().map(one).collect()
}

impl LastAppliedStore {
    /// Returns each manager's configuration of an object.
    pub(crate) fn get_decoded<'a>(&'a self, key: &ObjectKey) -> impl Iterator<Item = (&'a str, Object)> + 'a {
        let all = self.by_key.get(key).map_or(&[][..], AsRef::as_ref);
        all.iter().map(|(manager, bytes)| {
            let config = Object::decode(bytes.as_ref()).expect("encoded by `set`");
            (manager.as_ref(), config)
        })
    }

    /// Whether `set` would accept this manager.
    pub(crate) fn accepts_manager(&self, key: &ObjectKey, manager: &str) -> bool {
        let all = self.by_key.get(key);
        all.is_none_or(|all| all.len() < MANAGERS_MAX || all.iter().any(|(name, _)| **name == *manager))
    }

    /// Stores a manager's configuration. Returns false if the object has too many managers.
    pub(crate) fn set(&mut self, key: &ObjectKey, manager: &str, config: &Object) -> bool {
        let bytes: Arc<[u8]> = config.encode_to_vec().into();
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
    pub(crate) fn get_encoded(&self, key: &ObjectKey) -> AppliedConfigs {
        self.by_key.get(key).cloned().unwrap_or_default()
    }

    /// Replaces all configurations of an object.
    pub(crate) fn replace(&mut self, key: &ObjectKey, configs: AppliedConfigs) {
        if configs.is_empty() {
            self.by_key.remove(key);
        } else {
            self.by_key.insert(key.clone(), configs);
        }
    }

    /// Removes and returns the configurations of a deleted object.
    pub(crate) fn forget(&mut self, key: &ObjectKey) -> AppliedConfigs {
        // Most objects have none, and `remove` would copy part of the map.
        match self.by_key.contains_key(key) {
            true => self.by_key.remove(key).unwrap_or_default(),
            false => AppliedConfigs::default(),
        }
    }

    /// Returns the keys in ascending order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &ObjectKey> {
        self.by_key.keys().collect::<BTreeSet<_>>().into_iter()
    }
}

/// Prints only a count, because manifests may contain Secrets.
impl fmt::Debug for LastAppliedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Said({} objects)", self.by_key.len())
    }
}

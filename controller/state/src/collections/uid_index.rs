//! The index from uids to object keys.
//!
//! Uids are random, so each insertion touches a part of the tree that is not in the CPU cache. The tree therefore stores only a uid's first
//! bytes and a pointer: a search reads, and an insertion moves, a fifth of the memory.
//!
//! An insertion compares the uid and the key, and a lookup only the uid. The tree keeps removed entries as separators, so an object that
//! returns under a lower key can enter a leaf that lookups do not visit. [`UidIndex::rebuild`] repairs that. The order itself must stay,
//! because logs from below `Feature::RenamedUids` replay to the same revisions only if the same lookups fail.

use std::ops::Deref;
use std::sync::Arc;

use crate::collections::string_map::StringMap;
use crate::key::ObjectKey;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UidIndex(StringMap<(), Entry>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry(Arc<(Arc<str>, ObjectKey)>);

impl Deref for Entry {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.0
    }
}

impl UidIndex {
    pub(crate) fn get(&self, uid: &str) -> Option<&ObjectKey> {
        self.0.key(uid).map(|entry| &entry.0.1)
    }

    pub(crate) fn contains_key(&self, uid: &str) -> bool {
        self.0.contains_key(uid)
    }

    /// The uid must not be in the index.
    pub(crate) fn insert(&mut self, uid: Arc<str>, key: ObjectKey) {
        self.0.insert(Entry(Arc::new((uid, key))), ());
    }

    /// Builds a new tree from the entries that `keep` accepts.
    pub(crate) fn rebuild(&mut self, keep: impl Fn(&str, &ObjectKey) -> bool) {
        let old = std::mem::take(&mut self.0);
        for entry in old.keys().filter(|entry| keep(&entry.0.0, &entry.0.1)) {
            self.0.insert(entry.clone(), ());
        }
    }

    /// Removes an entry and returns its stored uid.
    pub(crate) fn remove(&mut self, uid: &str) -> Option<Arc<str>> {
        self.0.remove(uid).map(|entry| entry.0.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use model::{Kind, object};
    use proto::Feature;
    use proto::state::v1::command::Kind as Body;
    use proto::state::v1::{Command, RaiseLevel};

    use super::*;
    use crate::record::Record;
    use crate::store::State;

    /// Enough for several leaves, so that some entries become separators.
    const VOLUMES: usize = 200;

    fn uids() -> impl Iterator<Item = String> {
        (0..VOLUMES).map(|number| format!("{number:03}"))
    }

    fn key(prefix: &str, uid: &str) -> ObjectKey {
        ObjectKey::new(Kind::PersistentVolume, "", &[prefix, uid].concat())
    }

    fn with_renamed_volumes(level: u32) -> State {
        let mut state = State::new();
        state.level = level;
        for (old, new) in [("", "staged-"), ("staged-", "retired-")] {
            for uid in uids() {
                let mut volume = object::with_key(Kind::PersistentVolume, "", key(new, &uid).name());
                object::meta_mut(&mut volume).uid.clone_from(&uid);
                state.remove(&key(old, &uid));
                state.insert(key(new, &uid), Record::Whole(Arc::new(volume)));
            }
        }
        state
    }

    fn lost_uids(state: &State) -> Vec<String> {
        uids()
            .filter(|uid| state.by_uid.get(uid) != Some(&key("retired-", uid)))
            .collect()
    }

    #[test]
    fn renamed_volume_is_found_by_its_uid() {
        assert_eq!(
            lost_uids(&with_renamed_volumes(Feature::RenamedUids.level())),
            [""; 0]
        );
    }

    #[test]
    fn upgrade_recovers_the_lost_uids_of_existing_volumes() {
        let mut state = with_renamed_volumes(Feature::RenamedUids.level() - 1);
        let lost = lost_uids(&state);
        assert!(lost.len() > 1, "an older log must replay with its failed lookups");
        state.remove(&key("retired-", &lost[0]));
        let raise = Command {
            time: Some(proto::Timestamp::default()),
            kind: Some(Body::RaiseLevel(RaiseLevel {
                level: Feature::RenamedUids.level(),
            })),
            ..Command::default()
        };
        assert!(state.apply(&raise).is_applied());
        assert_eq!(lost_uids(&state), lost[..1]);
    }
}

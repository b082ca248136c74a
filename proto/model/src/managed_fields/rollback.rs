//! The owners after `ctl undo` and `ctl rollout undo`. The restored fields return to their earlier owners. Otherwise a manager's next apply
//! would never remove them.

use proto::state::v1::LastApply;
use proto::v1::{ManagedFieldsEntry, Object};

use super::Write;
use super::compare::compare;
use super::document::Subresource;
use super::entries::{Entries, Entry, Operation};
use crate::object;

/// The ownership of an earlier revision. A revision from before schema level 17 has last applied configurations instead of entries.
#[derive(Clone, Copy, Debug)]
pub struct EarlierOwnership<'a> {
    /// The object at that revision.
    pub object: &'a Object,
    /// Its entries.
    pub entries: &'a [ManagedFieldsEntry],
    /// Its last applied configurations, by manager.
    pub last_applied: &'a [(String, Object)],
}

impl EarlierOwnership<'_> {
    /// Converts the last applied configurations from the history.
    pub fn by_manager(configs: &[LastApply]) -> Vec<(String, Object)> {
        let pair = |one: &LastApply| Some((one.manager.clone(), one.said.clone()?));
        configs.iter().filter_map(pair).collect()
    }
}

impl Write<'_> {
    /// Returns the entries of a restored revision. An undo does not restore the status, so its owners stay.
    pub fn restore(&self, earlier: EarlierOwnership<'_>) -> Vec<ManagedFieldsEntry> {
        let status = Subresource::Status.as_str();
        let stored = self
            .live
            .iter()
            .flat_map(|live| &object::meta(live).managed_fields);
        let restored = self.earlier_entries(earlier).encode().into_iter();
        let restored = restored.filter(|entry| entry.subresource != status);
        restored
            .chain(stored.filter(|entry| entry.subresource == status).cloned())
            .collect()
    }

    /// Returns the entries of a workload whose pod template is rolled back. `earlier` is a revision with that template, if the history
    /// has one.
    pub fn roll_back_template(
        &self,
        object: &Object,
        earlier: Option<EarlierOwnership<'_>>,
    ) -> Vec<ManagedFieldsEntry> {
        let (Some(mut entries), Some(live)) = (self.stored_entries(), self.live) else {
            return Vec::new();
        };
        let path = object::kind(live).template_path();
        if let Some(earlier) = earlier
            .map(|earlier| self.earlier_entries(earlier))
            .filter(|it| !it.is_empty())
        {
            entries.release(&entries.union(|_| true).within(path));
            for entry in earlier.iter() {
                entries
                    .entry(entry.manager.clone())
                    .fields
                    .add(&entry.fields.within(path));
            }
            return entries.encode();
        }
        let [old, new] = [live, object].map(|object| self.object_type.document(object, Subresource::None));
        let difference = compare(self.object_type.shape(), &old, &new);
        let applies_template =
            |entry: &&Entry| entry.manager.operation == Operation::Apply && entry.fields.at(path).is_some();
        let owner = match entries.iter().find(applies_template) {
            Some(entry) => entry.manager.clone(),
            None => self.manager_for(Operation::Update),
        };
        entries.record_update(
            owner,
            difference.changed,
            &difference.removed,
            Some(self.seconds()),
        );
        entries.encode()
    }

    fn earlier_entries(&self, earlier: EarlierOwnership<'_>) -> Entries {
        let entries = Entries::parse(earlier.entries).filter(|entries| !entries.is_empty());
        entries.unwrap_or_else(|| self.migrate(earlier.object, earlier.last_applied))
    }
}

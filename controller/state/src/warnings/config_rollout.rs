//! Warns that an applied ConfigMap or Secret does not reach a workload, because a rollback has pinned earlier values.

use model::config_rollout::{self, Workload};
use model::object;
use proto::v1::Object;

use super::{FieldWarning, WarningContext};
use crate::key::ObjectKey;
use crate::record::Record;

impl WarningContext<'_> {
    /// Returns a warning for each workload that stays pinned after this object was applied.
    pub(super) fn pin_warnings(&self, applied: &Object) -> Vec<FieldWarning> {
        let index = &self.state.indices.config_users;
        if index.is_empty() {
            return Vec::new();
        }
        let Some(key) = ObjectKey::from_object(applied) else {
            return Vec::new();
        };
        let warning = |user: &ObjectKey| {
            let Record::Whole(object) = self.state.records.get(user)? else {
                return None;
            };
            let mut entries = Workload::from_object(object)?.entries();
            let (source, entry) =
                entries.find(|(source, _)| (source.kind, source.name.as_str()) == (key.kind, key.name()))?;
            // The pin is about to be removed if the apply has changed the values.
            let latest = ObjectKey::new(
                key.kind,
                key.namespace(),
                &source.copy_name(&entry.latest_version),
            );
            let Record::Whole(latest) = self.state.records.get(&latest)? else {
                return None;
            };
            let is_pinned = entry.current_version != entry.latest_version
                && config_rollout::has_same_values(latest, applied);
            (is_pinned && self.can_read(user)).then(|| {
                let workload = object::display(object);
                let message = format!("{workload} was rolled back to earlier values, and keeps them until these or its pod template change");
                ("data".to_owned(), message)
            })
        };
        index.users_of(&key).filter_map(warning).collect()
    }
}

//! Applies below schema level 17, where the state stores each manager's last-applied configuration instead of `managedFields`.

use std::collections::BTreeSet;

use model::apply::conflicts;
use model::apply::merge::{self, LastApplied};
use model::{default, object};
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;

use super::{Admission, PreparedItem};
use crate::refusal::Reason;

impl Admission<'_> {
    pub(super) fn apply_with_last_applied(&mut self, prepared: &mut PreparedItem, given: &ApplyItem) {
        let live = prepared.live.as_ref();
        let key = live.map(object::key).unwrap_or_default();
        if let (ApplyMode::ApplyWithoutForce, Some(live)) = (prepared.mode, live) {
            self.check_field_conflicts(prepared.item, &key, &prepared.object, live);
        }
        prepared.last_applied = self.merge(&key, given, &mut prepared.object, live);
    }

    /// Merges the manifest into the stored object. Returns the new last-applied configuration if it changed.
    fn merge(
        &self,
        key: &Key,
        given: &ApplyItem,
        object: &mut Object,
        live: Option<&Object>,
    ) -> Option<Object> {
        default::merge_string_data(object);
        let now = merge::to_last_applied(object);
        let Some(live) = live else { return Some(now) };
        let (mine, others): (Vec<_>, Vec<_>) = self
            .state
            .last_applied(key)
            .into_iter()
            .partition(|(manager, _)| manager == self.manager);
        let before = mine.into_iter().next().map(|(_, applied)| applied);
        let others: Vec<Object> = others.into_iter().map(|(_, applied)| applied).collect();
        let known = LastApplied {
            own: before.as_ref(),
            others: &others,
        };
        let empty: BTreeSet<String> = given.empty.iter().cloned().collect();
        let merged = merge::apply(live, object, &empty, known);
        let given = std::mem::replace(object, merged);
        if object::kind(&given).is_custom() {
            self.merge_custom_resource(object, &given, live, before.as_ref(), &others);
        }
        (before.as_ref() != Some(&now)).then_some(now)
    }

    /// Rejects changes to fields that another field manager owns. A forced apply skips this check.
    fn check_field_conflicts(&mut self, item: usize, key: &Key, object: &Object, live: &Object) {
        let mut wanted = object.clone();
        default::merge_string_data(&mut wanted);
        for (manager, applied) in self.state.last_applied(key) {
            if manager == self.manager {
                continue;
            }
            let mut paths = conflicts::conflicting_paths(live, &wanted, &applied);
            if object::kind(live).is_custom() {
                paths.retain(|path| path.starts_with("metadata"));
                paths.extend(self.custom_resource_conflicts(live, &wanted, &applied));
            }
            for path in paths {
                let message = format!("conflict with {manager:?}, which applied a different value");
                let mut conflict = crate::refusal::refusal(item, &path, Reason::Conflict, message);
                "FieldManagerConflict".clone_into(&mut conflict.cause);
                self.refusals.push(conflict);
            }
        }
    }
}

//! Follows the Services that have a property, at a cost proportional to the changes of all Services.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use rpc::v1::ServiceView;

/// Services by their keys.
pub(super) type Views = OrdMap<String, Arc<ServiceView>>;

/// Some of the Services.
#[derive(Debug, Default)]
pub(super) struct ViewSubset {
    pub(super) all: Views,
    pub(super) selected: BTreeMap<String, Arc<ServiceView>>,
}

impl ViewSubset {
    /// Applies the changes since the last call. Returns whether a selected Service has changed.
    pub(super) fn update(&mut self, views: &Views, selects: &dyn Fn(&ServiceView) -> bool) -> bool {
        let before = std::mem::replace(&mut self.all, views.clone());
        let mut has_changed = false;
        for change in before.diff(views) {
            match change {
                DiffItem::Add(key, view) | DiffItem::Update { new: (key, view), .. } if selects(view) => {
                    self.selected.insert(key.clone(), view.clone());
                    has_changed = true;
                }
                DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } | DiffItem::Remove(key, _) => {
                    has_changed |= self.selected.remove(key).is_some();
                }
            }
        }
        has_changed
    }
}

//! The items for the ACME challenges of orders in progress.

use std::collections::BTreeSet;

use model::Kind;
use proto::node::v1::{AcmeChallenges, Item, item};
use proto::v1::AcmeCertificate;

use super::{Items, item_key};
use crate::change::Change;
use crate::key::ObjectKey;
use crate::store::State;

/// Tracks AcmeCertificates.
#[derive(Debug)]
pub(super) struct ChallengeTracker {
    /// Certificates whose items must be recomputed.
    due: BTreeSet<ObjectKey>,
}

impl ChallengeTracker {
    pub(super) fn from_state(state: &State) -> Self {
        let certificates = state.entries(Kind::AcmeCertificate, None, None);
        Self {
            due: certificates.map(|(key, _)| key.clone()).collect(),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(super) fn observe(&mut self, change: &Change) {
        if change.kind() == Some(Kind::AcmeCertificate) {
            self.due.extend(ObjectKey::from_object(change.object()));
        }
    }

    /// Updates the items and returns whether any changed.
    pub(super) fn refresh(&mut self, state: &State, items: &mut Items) -> bool {
        let mut has_changed = false;
        for key in std::mem::take(&mut self.due) {
            has_changed |= items.put(&item_key(&key), challenges_item(state, &key));
        }
        has_changed
    }
}

fn challenges_item(state: &State, key: &ObjectKey) -> Option<Item> {
    let record = state.records.get(key)?;
    let order = record
        .typed::<AcmeCertificate>()?
        .status
        .as_ref()?
        .order
        .as_ref()?;
    (!order.challenges.is_empty()).then(|| Item {
        key: item_key(key),
        uid: record.uid().to_owned(),
        // The leader waits until all nodes have reached this revision, and nodes report only revisions that change an item.
        version: record.resource_version().to_string(),
        item: Some(item::Item::Challenges(AcmeChallenges {
            challenges: order.challenges.clone(),
        })),
    })
}

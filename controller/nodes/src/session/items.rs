//! Computes the changes of the items that an agent needs. Items are everything that nodes know besides their pods. Pure.

use proto::Message;
use rpc::v1::{Desired, Item};
use state::State;
use state::node_view::{Items, policies_after};

use super::desired::PART_BYTES_MAX;

/// The items that an agent has, according to its Hello and the messages sent since.
#[derive(Clone, Copy, Debug)]
pub(super) struct AgentItems {
    /// The agent has all items up to this revision; 0 means none.
    revision: u64,
}

impl AgentItems {
    /// Starts from the revision in the agent's Hello.
    pub(super) fn new(revision: u64) -> Self {
        Self { revision }
    }

    /// Returns the NetworkPolicies that are newer than the agent's items. They are sent before the agent's pods, which would otherwise be
    /// unprotected until the items are computed. `revision` has the same meaning as in `diff`.
    pub(super) fn policies(&self, state: &State, revision: u64) -> Vec<Desired> {
        let mut parts = MessageSplitter::default();
        policies_after(state, self.revision)
            .iter()
            .for_each(|item| parts.add(item));
        if parts.is_empty() {
            return Vec::new();
        }
        let mut parts = parts.finish(Desired::default());
        parts.iter_mut().for_each(|part| part.revision = revision);
        parts
    }

    /// Returns the messages that bring the agent up to `items`; none if it is up to date. `revision` is the agent's revision of its pods,
    /// which these messages keep.
    pub(super) fn diff(&mut self, items: &Items, revision: u64) -> Vec<Desired> {
        if items.revision() == 0 {
            return Vec::new(); // the items are not computed yet, which differs from an empty list
        }
        let complete = self.revision == 0 || !items.covers_changes_since(self.revision);
        let mut last = Desired {
            items_revision: items.revision(),
            items_complete: complete,
            ..Desired::default()
        };
        let mut parts = MessageSplitter::default();
        if complete {
            for item in items.all() {
                last.item_keys.push(item.key.clone());
                parts.add(item);
            }
        } else {
            for (key, item) in items.changes_after(self.revision) {
                match item {
                    Some(item) => parts.add(item),
                    None => last.removed_items.push(key.to_owned()),
                }
            }
        }
        if !complete && parts.is_empty() && last.removed_items.is_empty() {
            return Vec::new();
        }
        self.revision = items.revision();
        let mut parts = parts.finish(last);
        for part in &mut parts {
            part.revision = revision;
        }
        parts
    }
}

/// Splits items into messages below the size limit.
#[derive(Default)]
struct MessageSplitter {
    full: Vec<Desired>,
    part: Vec<Item>,
    bytes: usize,
}

impl MessageSplitter {
    fn is_empty(&self) -> bool {
        self.part.is_empty() && self.full.is_empty()
    }

    fn add(&mut self, item: &Item) {
        let bytes = item.encoded_len();
        self.make_space(bytes);
        self.bytes += bytes;
        self.part.push(item.clone());
    }

    /// Starts a new message if `bytes` more do not fit in the current one.
    fn make_space(&mut self, bytes: usize) {
        if self.bytes > 0 && self.bytes + bytes > PART_BYTES_MAX {
            self.bytes = 0;
            self.full.push(Desired {
                items: std::mem::take(&mut self.part),
                ..Desired::default()
            });
        }
    }

    /// Returns all messages, with the fields of `last` added to the final one. The keys in `last` cover all items, and fit in one message.
    fn finish(mut self, last: Desired) -> Vec<Desired> {
        self.make_space(last.encoded_len());
        self.full.push(Desired {
            items: self.part,
            ..last
        });
        self.full
    }
}

#[cfg(test)]
mod tests {
    use proto::node::v1::{ServiceView, item};

    use super::*;
    use crate::session::MESSAGE_BYTES_MAX;

    fn large(number: u32) -> Item {
        Item {
            key: format!("Service/default/{number}"),
            item: Some(item::Item::Service(ServiceView {
                external_name: "x".repeat(300 << 10),
                ..ServiceView::default()
            })),
            ..Item::default()
        }
    }

    #[test]
    fn items_are_split_and_only_the_last_message_has_the_revision() {
        let mut parts = MessageSplitter::default();
        let items: Vec<Item> = (0..20).map(large).collect();
        items.iter().for_each(|item| parts.add(item));
        let last = Desired {
            items_revision: 7,
            item_keys: items.iter().map(|item| item.key.clone()).collect(),
            ..Desired::default()
        };
        let parts = parts.finish(last);
        assert!(parts.len() > 1);
        assert!(parts.iter().all(|part| part.encoded_len() < MESSAGE_BYTES_MAX));
        let told: Vec<Item> = parts.iter().flat_map(|part| part.items.clone()).collect();
        assert_eq!(told, items);
        let (last, before) = parts.split_last().unwrap();
        assert!(
            before
                .iter()
                .all(|part| part.items_revision == 0 && part.item_keys.is_empty())
        );
        assert_eq!((last.items_revision, last.item_keys.len()), (7, 20));
    }

    #[test]
    fn nothing_is_sent_before_items_are_computed() {
        for revision in [0, 5] {
            assert!(AgentItems::new(revision).diff(&Items::default(), 3).is_empty());
        }
    }
}

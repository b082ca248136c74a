//! Counts the values that serde-saphyr copies for the anchors, aliases and merge keys of a YAML text. Its own limits miss nested merges,
//! for which it buffers the merged value once at each level.

use std::collections::HashMap;

use granit_parser::{Event, Options, Parser};

/// A string counts as one more value for each such length.
const STRING_BYTES_PER_VALUE: usize = 64;

/// Whether a text may have an anchor or a merge key. A tag can turn any key into a merge key.
pub fn may_copy(text: &str) -> bool {
    text.contains(['&', '!']) || text.contains("<<")
}

/// Returns the number of copied values without copying any, or `None` above `limit`. Invalid YAML is counted up to its first error.
pub fn count(text: &str, limit: usize) -> Option<usize> {
    if !may_copy(text) {
        return Some(0);
    }
    let mut options = Options::default();
    options.emit_comments = false;
    let mut parser =
        Parser::new_from_str_with_options(text.strip_prefix('\u{feff}').unwrap_or(text), options);
    let mut counter = Counter::default();
    while counter.total <= limit
        && let Some(Ok((event, _))) = parser.next_event()
    {
        match event {
            Event::StreamEnd => break,
            Event::Scalar(value, _, anchor, tag) => {
                let tag_bytes = tag.as_ref().map_or(0, |tag| tag.to_string().len());
                let values = 1 + (value.len() + tag_bytes) / STRING_BYTES_PER_VALUE;
                let is_merge_key = value == "<<" || tag.is_some();
                counter.add(
                    Subtree {
                        values,
                        is_merge_key,
                        ..Subtree::default()
                    },
                    anchor,
                );
            }
            Event::Alias(anchor) => {
                let subtree = counter.anchors.get(&anchor).copied().unwrap_or_default();
                counter.total += subtree.values + subtree.merge_copies;
                counter.add(subtree, 0);
            }
            Event::SequenceStart(_, anchor, _) => counter.begin(anchor, Slot::Item),
            Event::MappingStart(_, anchor, _) => counter.begin(anchor, Slot::Key),
            Event::SequenceEnd | Event::MappingEnd => counter.end(),
            _ => {}
        }
    }
    while !counter.open.is_empty() {
        counter.end();
    }
    (counter.total <= limit).then_some(counter.total)
}

#[derive(Clone, Copy, Default)]
struct Subtree {
    /// Its keys and values, with aliases expanded.
    values: usize,
    /// The copies for the merge keys inside it.
    merge_copies: usize,
    /// The further copies if it is a merged list, whose items are buffered again.
    item_copies: usize,
    is_merge_key: bool,
}

/// The role of the next child of a collection.
#[derive(Clone, Copy)]
enum Slot {
    Item,
    Key,
    Value,
    MergedValue,
}

struct OpenCollection {
    subtree: Subtree,
    anchor: usize,
    next: Slot,
}

#[derive(Default)]
struct Counter {
    open: Vec<OpenCollection>,
    anchors: HashMap<usize, Subtree>,
    total: usize,
}

impl Counter {
    fn begin(&mut self, anchor: usize, next: Slot) {
        // The start and the end are buffered separately.
        let subtree = Subtree {
            values: 2,
            ..Subtree::default()
        };
        self.open.push(OpenCollection {
            subtree,
            anchor,
            next,
        });
    }

    fn end(&mut self) {
        if let Some(closed) = self.open.pop() {
            self.add(closed.subtree, closed.anchor);
        }
    }

    /// Adds a complete value to its parent. The anchor 0 means none.
    fn add(&mut self, child: Subtree, anchor: usize) {
        if anchor != 0 {
            self.total += child.values;
            self.anchors.insert(anchor, child);
        }
        let Some(parent) = self.open.last_mut() else {
            return;
        };
        parent.subtree.values += child.values;
        parent.subtree.merge_copies += child.merge_copies;
        let buffered = child.values + child.item_copies;
        match parent.next {
            Slot::Item => parent.subtree.item_copies += buffered,
            Slot::Key if child.is_merge_key => parent.next = Slot::MergedValue,
            Slot::Key => parent.next = Slot::Value,
            Slot::Value => parent.next = Slot::Key,
            Slot::MergedValue => {
                parent.subtree.merge_copies += buffered;
                self.total += buffered;
                parent.next = Slot::Key;
            }
        }
    }
}

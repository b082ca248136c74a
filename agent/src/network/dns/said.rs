//! Caches encoded responses for cluster names. Pods repeat the same queries every few seconds, mostly for names that their search
//! lists generate, and building a response is a third of its total cost. Pure.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::zone::Zone;

/// Size of the cache: about 20,000 names. A full cache is cleared.
const BYTES_MAX: usize = 4 << 20;
/// Overhead of an entry, besides its query and response.
const ENTRY_BYTES: usize = 96;

/// The id at the start of a message (RFC 1035, section 4.1.1). Queries and responses are cached without it.
type Id = [u8; 2];

/// The cache of one socket.
#[derive(Debug, Default)]
pub(super) struct Said {
    /// The zone from which all entries were built.
    zone: Weak<Zone>,
    answers: HashMap<Box<[u8]>, Box<[u8]>>,
    bytes: usize,
}

impl Said {
    /// Clears the cache if the zone has changed.
    pub(super) fn follow(&mut self, zone: &Arc<Zone>) {
        if self.zone.as_ptr() != Arc::as_ptr(zone) {
            *self = Self {
                zone: Arc::downgrade(zone),
                ..Self::default()
            };
        }
    }

    /// Returns the cached response to a query that is identical except for its id.
    pub(super) fn again(&self, question: &[u8]) -> Option<Bytes> {
        let (id, question): (&Id, _) = question.split_first_chunk()?;
        Some([id, &**self.answers.get(question)?].concat().into())
    }

    pub(super) fn keep(&mut self, question: &[u8], answer: &[u8]) {
        let (Some(question), Some(answer)) = (question.get(size_of::<Id>()..), answer.get(size_of::<Id>()..))
        else {
            return;
        };
        let bytes = question.len() + answer.len() + ENTRY_BYTES;
        if self.bytes + bytes > BYTES_MAX {
            (self.answers, self.bytes) = (HashMap::new(), 0);
        }
        self.bytes += bytes;
        self.answers.insert(question.into(), answer.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::dns::zone::ZoneFacts;

    fn zone() -> Arc<Zone> {
        let facts = ZoneFacts {
            domain: "cluster.local".to_owned(),
            server: [10, 96, 0, 10].into(),
            ranges: Vec::new(),
        };
        Arc::new(Zone::new(facts, Arc::default()))
    }

    #[test]
    fn the_same_question_has_the_same_answer_under_its_own_id_until_the_zone_is_another() {
        let (mut said, first) = (Said::default(), zone());
        said.follow(&first);
        said.keep(b"01shop", b"01there");
        said.follow(&first);
        assert_eq!(said.again(b"02shop").as_deref(), Some(&b"02there"[..]));
        assert_eq!((said.again(b"02Shop"), said.again(b"0")), (None, None));
        // The next zone is not mistaken for the first, although the allocator could reuse its address.
        drop(first);
        said.follow(&zone());
        assert_eq!(said.again(b"02shop"), None);
    }

    #[test]
    fn who_asks_for_ever_new_names_fills_no_memory() {
        let (mut said, answer) = (Said::default(), [0; 1_000]);
        for number in 0..10_000_u64 {
            said.keep(&number.to_be_bytes(), &answer);
            assert!(said.again(&number.to_be_bytes()).is_some());
            assert!(said.answers.len() * answer.len() <= BYTES_MAX);
        }
    }
}

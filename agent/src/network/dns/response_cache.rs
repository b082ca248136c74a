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
pub(super) struct ResponseCache {
    /// The zone from which all entries were built.
    zone: Weak<Zone>,
    responses: HashMap<Box<[u8]>, Box<[u8]>>,
    bytes: usize,
}

impl ResponseCache {
    /// Clears the cache if the zone has changed.
    pub(super) fn set_zone(&mut self, zone: &Arc<Zone>) {
        if self.zone.as_ptr() != Arc::as_ptr(zone) {
            *self = Self {
                zone: Arc::downgrade(zone),
                ..Self::default()
            };
        }
    }

    /// Returns the cached response to a query that is identical except for its id.
    pub(super) fn get(&self, query: &[u8]) -> Option<Bytes> {
        let (id, query): (&Id, _) = query.split_first_chunk()?;
        Some([id, &**self.responses.get(query)?].concat().into())
    }

    pub(super) fn insert(&mut self, query: &[u8], response: &[u8]) {
        let (Some(query), Some(response)) = (query.get(size_of::<Id>()..), response.get(size_of::<Id>()..))
        else {
            return;
        };
        let bytes = query.len() + response.len() + ENTRY_BYTES;
        if self.bytes + bytes > BYTES_MAX {
            (self.responses, self.bytes) = (HashMap::new(), 0);
        }
        self.bytes += bytes;
        self.responses.insert(query.into(), response.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::dns::zone::ZoneConfig;

    fn zone() -> Arc<Zone> {
        let facts = ZoneConfig {
            domain: "cluster.local".to_owned(),
            server: [10, 96, 0, 10].into(),
            ranges: Vec::new(),
        };
        Arc::new(Zone::new(facts, Arc::default()))
    }

    #[test]
    fn cached_response_is_reused_until_the_zone_changes() {
        let (mut cache, first) = (ResponseCache::default(), zone());
        cache.set_zone(&first);
        cache.insert(b"01shop", b"01there");
        cache.set_zone(&first);
        assert_eq!(cache.get(b"02shop").as_deref(), Some(&b"02there"[..]));
        assert_eq!((cache.get(b"02Shop"), cache.get(b"0")), (None, None));
        // The next zone is not mistaken for the first, although the allocator could reuse its address.
        drop(first);
        cache.set_zone(&zone());
        assert_eq!(cache.get(b"02shop"), None);
    }

    #[test]
    fn cache_size_is_bounded() {
        let (mut cache, response) = (ResponseCache::default(), [0; 1_000]);
        for number in 0..10_000_u64 {
            cache.insert(&number.to_be_bytes(), &response);
            assert!(cache.get(&number.to_be_bytes()).is_some());
            assert!(cache.responses.len() * response.len() <= BYTES_MAX);
        }
    }
}

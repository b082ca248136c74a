//! Caches the encoded events of recent changes, so that a change is copied and encoded once for all watches.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use model::Kind;
use state::ChangeType;

/// The number of recent revisions with one cached frame each. A watch that lags further encodes its own events.
const FRAMES_MAX: usize = 64;

/// Identifies an event. The kind is needed because Events have revisions of their own. The type is needed because a selector can turn a
/// modification into an addition or a deletion.
pub(super) type EventKey = (u64, Option<Kind>, ChangeType);

pub(super) struct FrameCache([Mutex<Option<(EventKey, Bytes)>>; FRAMES_MAX]);

impl Default for FrameCache {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl FrameCache {
    /// The caller limits the size of the frames.
    pub(super) fn get_or_insert(&self, key: EventKey, encode: impl FnOnce() -> Bytes) -> Bytes {
        let slot = &self.0[key.0 as usize % FRAMES_MAX];
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        match &*slot {
            Some((cached, frame)) if *cached == key => frame.clone(),
            _ => slot.insert((key, encode())).1.clone(),
        }
    }
}

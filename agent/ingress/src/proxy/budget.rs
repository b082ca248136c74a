//! Limits the memory that all threads together use for one purpose.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The number of bytes that are not reserved.
pub(crate) struct Budget(Arc<AtomicUsize>);

/// A part of a budget. Dropping it returns the bytes.
pub(crate) struct Reservation {
    free: Arc<AtomicUsize>,
    bytes: usize,
}

impl Budget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(bytes.into()))
    }

    pub(crate) fn empty_reservation(&self) -> Reservation {
        Reservation {
            free: self.0.clone(),
            bytes: 0,
        }
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves at least this many bytes in total. Returns false, and changes nothing, if the budget lacks them.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.bytes);
        let fits = missing == 0
            || self
                .free
                .fetch_update(Relaxed, Relaxed, |free| free.checked_sub(missing))
                .is_ok();
        if fits {
            self.bytes += missing;
        }
        fits
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.free.fetch_add(self.bytes, Relaxed);
    }
}

//! Sizes the flow-control window of a client's connection (RFC 9113, 5.2).
//!
//! The window bounds the request data that the proxy holds, whether a stream waits for a guard or for its backend. It grows to cover the
//! windows of all uploads, so that stalled ones cannot block the others. Credit cannot be revoked, so the window never shrinks.

use std::rc::Rc;

use crate::proxy::budget::{Budget, Reservation};

/// The request data that the proxy holds for one stream.
pub(super) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The initial window of a connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// The growth of all windows together. It is credit, which uses memory only while uploads stall.
pub(crate) const WINDOW_GROWTH_BYTES_MAX: usize = 1 << 30;

/// The window of one connection.
pub(super) struct Window {
    /// Each stream with a request body has a clone, so the reference count gives their number.
    uploads: Rc<()>,
    growth: Reservation,
}

impl Window {
    pub(super) fn new(budget: &Budget) -> Self {
        Self {
            uploads: Rc::default(),
            growth: budget.empty_reservation(),
        }
    }

    /// Counts an upload until the result is dropped.
    pub(super) fn begin_upload(&self) -> Rc<()> {
        self.uploads.clone()
    }

    /// Returns the new size, if the uploads need a larger window and the budget allows it.
    pub(super) fn grow(&mut self) -> Option<u32> {
        // The window's own reference leaves credit for the next upload.
        let size = u32::try_from(Rc::strong_count(&self.uploads))
            .ok()?
            .checked_mul(STREAM_WINDOW_BYTES)?;
        let growth = size.saturating_sub(CONNECTION_WINDOW_BYTES) as usize;
        (growth > self.growth.bytes() && self.growth.grow_to(growth)).then_some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_grows_within_the_budget_and_returns_it_with_the_connection() {
        let budget = Budget::new(STREAM_WINDOW_BYTES as usize);
        for _ in 0..2 {
            let mut window = Window::new(&budget);
            drop(window.begin_upload());
            let uploads = [(); 5].map(|()| (window.begin_upload(), window.grow()));
            assert_eq!(
                uploads.map(|(_, size)| size),
                [None, None, None, Some(5 * STREAM_WINDOW_BYTES), None]
            );
        }
    }
}

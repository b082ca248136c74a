//! Lends buffers to the connections of a thread.
//!
//! A connection has a buffer only while it has data. An idle connection and a request that waits for its backend have none, so a thread
//! uses the same few buffers again and again, and they stay in the CPU's cache.

use std::cell::RefCell;
use std::mem;

use bytes::BytesMut;

/// The size of a buffer, and so the most that one system call reads.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// The maximum number of unused buffers of a thread. Beyond it, the oldest is freed.
const UNUSED_MAX: usize = 32;
/// A connection that waits with at most this much data copies the data and returns its buffer.
const PARKED_BYTES_MAX: usize = 4 << 10;

thread_local! {
    static UNUSED: RefCell<Vec<BytesMut>> = const { RefCell::new(Vec::new()) };
}

/// Bytes that were read but not consumed, or queued but not written.
#[derive(Default)]
pub(super) struct Buffer {
    pub(super) bytes: BytesMut,
    is_borrowed: bool,
}

impl Buffer {
    /// Returns the bytes with space to append more.
    pub(super) fn writable(&mut self) -> &mut BytesMut {
        if !self.is_borrowed {
            let parked = mem::replace(&mut self.bytes, borrow());
            self.bytes.extend_from_slice(&parked);
            self.is_borrowed = true;
        } else if self.bytes.is_empty() && !self.bytes.try_reclaim(BUFFER_BYTES) {
            give_back(mem::replace(&mut self.bytes, borrow()));
        } else if self.bytes.len() == self.bytes.capacity() {
            self.bytes.reserve(PARKED_BYTES_MAX);
        }
        &mut self.bytes
    }

    /// Returns the buffer to the thread, unless it has much data.
    pub(super) fn park(&mut self) {
        if self.is_borrowed && self.bytes.len() <= PARKED_BYTES_MAX {
            let parked = BytesMut::from(&self.bytes[..]);
            give_back(mem::replace(&mut self.bytes, parked));
            self.is_borrowed = false;
        }
    }
}

fn borrow() -> BytesMut {
    UNUSED.with_borrow_mut(|unused| {
        // A buffer cannot be reclaimed while a part of it waits in the queue of another connection.
        let free = unused
            .iter_mut()
            .rposition(|buffer| buffer.try_reclaim(BUFFER_BYTES));
        match free {
            Some(index) => unused.remove(index),
            None => BytesMut::with_capacity(BUFFER_BYTES),
        }
    })
}

fn give_back(mut buffer: BytesMut) {
    buffer.clear();
    UNUSED.with_borrow_mut(|unused| {
        if unused.len() == UNUSED_MAX {
            unused.remove(0);
        }
        unused.push(buffer);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parked_buffer_keeps_its_data_and_lends_its_memory_to_the_next() {
        let [mut first, mut second] = [Buffer::default(), Buffer::default()];
        first.writable().extend_from_slice(b"GET /");
        let memory = first.bytes.as_ptr();
        first.park();
        assert!(first.bytes.capacity() <= PARKED_BYTES_MAX);
        assert_eq!(second.writable().as_ptr(), memory);
        assert!(second.bytes.is_empty());
        assert_eq!(&first.writable()[..], b"GET /");
    }

    #[test]
    fn buffer_is_not_lent_while_a_part_of_it_is_queued() {
        let mut buffer = Buffer::default();
        buffer.writable().extend_from_slice(b"queued");
        let queued = buffer.bytes.split().freeze();
        buffer.writable().extend_from_slice(b"other data");
        assert_eq!(queued, "queued");
        assert_eq!(buffer.bytes.capacity(), BUFFER_BYTES);
    }

    #[test]
    fn unused_buffers_are_limited() {
        let mut buffers: Vec<Buffer> = (0..2 * UNUSED_MAX).map(|_| Buffer::default()).collect();
        for buffer in &mut buffers {
            buffer.writable();
        }
        buffers.iter_mut().for_each(Buffer::park);
        assert_eq!(UNUSED.with_borrow(Vec::len), UNUSED_MAX);
    }
}

//! Moves the work of a reader, such as decompression, to another thread.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

const CHUNK_BYTES: usize = 256 << 10;
/// Chunks in the queue. Bounds the memory of one stream to about 1.5 MiB.
const CHUNKS_MAX: usize = 4;

/// An empty chunk marks the end of the stream.
type Chunk = io::Result<Vec<u8>>;

/// Creates the two ends of a stream.
pub(super) fn channel() -> (Producer, Consumer) {
    let (sender, receiver) = sync_channel(CHUNKS_MAX);
    let consumer = Consumer {
        receiver,
        chunk: Cursor::default(),
        is_at_end: false,
    };
    (Producer(sender), consumer)
}

pub(super) struct Producer(SyncSender<Chunk>);

impl Producer {
    /// Forwards the content or the error of `source`. Returns true if the consumer received the whole stream.
    pub(super) fn forward(self, source: io::Result<impl Read>) -> bool {
        let error = match source.and_then(|source| self.copy(source)) {
            Ok(is_complete) => return is_complete,
            Err(error) => error,
        };
        // The send fails if the consumer has stopped. The consumer then reports its own error.
        drop(self.0.send(Err(error)));
        false
    }

    fn copy(&self, mut source: impl Read) -> io::Result<bool> {
        loop {
            let mut chunk: Vec<u8> = vec![0; CHUNK_BYTES];
            let count = source.read(&mut chunk)?;
            chunk.truncate(count);
            let is_sent = self.0.send(Ok(chunk)).is_ok();
            if !is_sent || count == 0 {
                return Ok(is_sent);
            }
        }
    }
}

pub(super) struct Consumer {
    receiver: Receiver<Chunk>,
    chunk: Cursor<Vec<u8>>,
    is_at_end: bool,
}

impl Read for Consumer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 && !self.is_at_end {
            let chunk = self.receiver.recv().map_err(io::Error::other)??;
            self.is_at_end = chunk.is_empty();
            self.chunk = Cursor::new(chunk);
        }
        self.chunk.read(buffer)
    }
}

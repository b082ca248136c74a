//! Divides files into blocks, and hashes them.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::Advice;

use super::record::Chunk;
use crate::tree::{is_zero, next_data};

/// The unit of change. It is the smallest input for which BLAKE3 uses 16 SIMD lanes, and the page size of InnoDB.
pub(super) const BLOCK_BYTES: usize = 16 << 10;
/// A chunk has one block for each bit of `Chunk::changed`.
pub(super) const CHUNK_BYTES: usize = 64 * BLOCK_BYTES;
/// The length of a block's hash, a truncated BLAKE3.
const HASH_BYTES: usize = 16;
/// The hash that stands for a block of zeros of any length.
const ZERO_HASH: [u8; HASH_BYTES] = [0; HASH_BYTES];
/// The number of chunks that are hashed together, which is the size of the source's buffers in MiB.
const BATCH_CHUNKS_MAX: usize = 8;
/// The most threads that hash a batch. Hashing is most of the final pass, during which the pod is down.
const THREADS_MAX: usize = 4;

pub(super) fn hash(block: &[u8]) -> [u8; HASH_BYTES] {
    let mut hash = ZERO_HASH;
    if !is_zero(block) {
        hash.copy_from_slice(&blake3::hash(block).as_bytes()[..HASH_BYTES]);
    }
    hash
}

/// Consecutive changed blocks of a chunk.
pub(super) struct Run {
    /// The number of the first block in the chunk.
    pub(super) first_block: usize,
    /// The position in the file.
    pub(super) offset: u64,
    pub(super) length: usize,
    /// The blocks are zeros, so no data is sent for them.
    pub(super) is_hole: bool,
}

impl Chunk {
    /// A chunk of zeros.
    pub(super) fn hole(index: u64) -> Self {
        Self {
            index,
            ..Self::default()
        }
    }

    pub(super) fn hash(&self, block: usize) -> &[u8] {
        let hash = self.hashes.get(block * HASH_BYTES..(block + 1) * HASH_BYTES);
        hash.unwrap_or(&ZERO_HASH)
    }

    /// The chunk's part of a file of this size.
    pub(super) fn range(&self, size: u64) -> Range<u64> {
        let start = self.index.saturating_mul(CHUNK_BYTES as u64).min(size);
        start..start.saturating_add(CHUNK_BYTES as u64).min(size)
    }

    fn length(&self, size: u64) -> usize {
        let range = self.range(size);
        (range.end - range.start) as usize // at most CHUNK_BYTES
    }

    fn blocks(&self, size: u64) -> Range<usize> {
        0..self.length(size).div_ceil(BLOCK_BYTES)
    }

    fn block_length(&self, block: usize, size: u64) -> usize {
        BLOCK_BYTES.min(self.length(size) - block * BLOCK_BYTES)
    }

    /// The bytes in the blocks that are not zeros.
    pub(super) fn data_bytes(&self, size: u64) -> u64 {
        let blocks = self.blocks(size).filter(|block| self.hash(*block) != ZERO_HASH);
        blocks.map(|block| self.block_length(block, size) as u64).sum()
    }

    /// Marks the blocks that differ from the target's.
    pub(super) fn mark_changes(&mut self, old: &Self, size: u64) {
        let changed = self
            .blocks(size)
            .filter(|block| self.hash(*block) != old.hash(*block));
        self.changed = changed.fold(0, |bits, block| bits | 1 << block);
    }

    pub(super) fn changed_runs(&self, size: u64) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for block in self.blocks(size).filter(|block| self.changed >> block & 1 == 1) {
            let run = Run {
                first_block: block,
                offset: self.range(size).start + (block * BLOCK_BYTES) as u64,
                length: self.block_length(block, size),
                is_hole: self.hash(block) == ZERO_HASH,
            };
            match runs.last_mut() {
                Some(last)
                    if last.is_hole == run.is_hole && last.offset + last.length as u64 == run.offset =>
                {
                    last.length += run.length;
                }
                _ => runs.push(run),
            }
        }
        runs
    }
}

/// A chunk with its data.
#[derive(Default)]
pub(super) struct LoadedChunk {
    pub(super) chunk: Chunk,
    pub(super) data: Vec<u8>,
}

impl LoadedChunk {
    /// Reads and hashes the chunk. If the file has shrunk, the missing part counts as zeros.
    fn load(&mut self, file: &File, size: u64) -> io::Result<()> {
        let (start, length) = (self.chunk.range(size).start, self.chunk.length(size));
        if self.data.len() < length {
            self.data.resize(length, 0);
        }
        let mut filled = 0;
        while filled < length {
            match file.read_at(&mut self.data[filled..length], start + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.data[filled..length].fill(0);
        self.chunk.hashes = self.data[..length].chunks(BLOCK_BYTES).flat_map(hash).collect();
        Ok(())
    }
}

/// Reads files in batches of chunks, and reuses its buffers.
pub(super) struct ChunkLoader {
    batch: [LoadedChunk; BATCH_CHUNKS_MAX],
    threads: usize,
}

impl ChunkLoader {
    pub(super) fn new() -> Self {
        Self {
            batch: Default::default(),
            threads: std::thread::available_parallelism()
                .map_or(1, NonZero::get)
                .min(THREADS_MAX),
        }
    }

    /// Loads the next chunks that are not entirely holes, or none at the end of the file. `cursor` starts as `0..0`, and holds the
    /// remaining chunks of the current run of data.
    pub(super) fn load(
        &mut self,
        file: &File,
        size: u64,
        cursor: &mut Range<u64>,
    ) -> io::Result<&mut [LoadedChunk]> {
        let offset = cursor.start.saturating_mul(CHUNK_BYTES as u64);
        // The seek also waits for a write(2) that has set the ctime but not yet copied its data: both take the inode's lock.
        if cursor.is_empty()
            && offset < size
            && let Some(data) = next_data(file, offset)?.filter(|data| data.start < size)
        {
            *cursor = data.start / CHUNK_BYTES as u64..data.end.min(size).div_ceil(CHUNK_BYTES as u64);
        }
        let mut count = 0;
        for (loaded, index) in self.batch.iter_mut().zip(cursor) {
            loaded.chunk = Chunk::hole(index);
            count += 1;
        }
        let batch = &mut self.batch[..count];
        let load_all = |part: &mut [LoadedChunk]| part.iter_mut().try_for_each(|one| one.load(file, size));
        std::thread::scope(|scope| {
            let mut parts = batch.chunks_mut(count.div_ceil(self.threads).max(1));
            let own = parts.next().unwrap_or_default();
            let spawn = |part| std::thread::Builder::new().spawn_scoped(scope, move || load_all(part));
            let threads = parts.map(spawn).collect::<io::Result<Vec<_>>>()?;
            load_all(own)?;
            let mut results = threads.into_iter().map(|thread| thread.join());
            results.try_for_each(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })?;
        Ok(batch)
    }
}

/// Evicts a synced file from the page cache, so that the next read comes from the disk. For dirty pages, it starts the writeback.
pub(super) fn drop_cache(file: &File) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?)
}

//! A copy of a large file that is created while the pods run, so that a freeze needs to write only the blocks that differ.
//!
//! An update compares the bytes of both files. Its result therefore depends neither on timestamps nor on the copy's earlier content.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent_transfer::tree;

use crate::budget::Budget;
use crate::error::Error;

/// The unit of comparison. Two blocks fit into a CPU's second-level cache.
const BLOCK_BYTES: u64 = 128 << 10;
/// The threads of one update.
const THREADS_MAX: usize = 4;
static ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

pub(crate) struct Mirror {
    pub(crate) path: PathBuf,
    /// The blocks that were written. All others are holes.
    allocated: BTreeSet<u64>,
}

impl Mirror {
    /// `path` is an empty file.
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            allocated: BTreeSet::new(),
        }
    }

    /// Makes the copy equal to the first `size` bytes of `source`. After a failure, the mirror must be discarded.
    pub(crate) fn update(&mut self, source: &File, size: u64, budget: &Budget) -> Result<(), Error> {
        let copy = File::options()
            .read(true)
            .write(true)
            .open(&self.path)
            .map_err(|error| self.error(error))?;
        copy.set_len(size).map_err(|error| self.error(error))?;
        self.allocated.retain(|block| block * BLOCK_BYTES < size);
        let (blocks, next) = (self.list_blocks(source, size, budget)?, AtomicUsize::new(0));
        let work = || {
            // One queue for all threads keeps the reads sequential.
            let queue = std::iter::from_fn(|| blocks.get(next.fetch_add(1, Ordering::Relaxed)).copied());
            self.update_blocks(source, &copy, size, queue, budget)
        };
        let threads = std::thread::available_parallelism()
            .map_or(1, NonZero::get)
            .min(THREADS_MAX);
        let results = std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..threads).map(|_| scope.spawn(work)));
            Vec::from_iter(workers.into_iter().map(|worker| worker.join()))
        });
        for result in results {
            self.allocated
                .extend(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(())
    }

    /// Returns the blocks that have data in either file.
    fn list_blocks(&self, source: &File, size: u64, budget: &Budget) -> Result<Vec<u64>, Error> {
        let (mut blocks, mut offset) = (Vec::from_iter(self.allocated.iter().copied()), 0);
        while let Some(data) = tree::next_data(source, offset).map_err(|error| self.error(error))?
            && data.start < size
        {
            budget.check_time()?;
            let end = data.end.clamp(data.start + 1, size).div_ceil(BLOCK_BYTES);
            blocks.extend(data.start / BLOCK_BYTES..end);
            offset = end * BLOCK_BYTES;
        }
        blocks.sort();
        blocks.dedup();
        Ok(blocks)
    }

    /// Returns the newly allocated blocks.
    fn update_blocks(
        &self,
        source: &File,
        copy: &File,
        size: u64,
        blocks: impl Iterator<Item = u64>,
        budget: &Budget,
    ) -> Result<Vec<u64>, Error> {
        let failed = |error| self.error(error);
        let (mut new, mut old, mut added) = (ZEROS.to_vec(), ZEROS.to_vec(), Vec::new());
        for block in blocks {
            budget.check_time()?;
            let offset = block * BLOCK_BYTES;
            let length = (size - offset).min(BLOCK_BYTES) as usize;
            let (new, old) = (&mut new[..length], &mut old[..length]);
            read_padded(source, new, offset).map_err(failed)?;
            if self.allocated.contains(&block) {
                copy.read_exact_at(old, offset).map_err(failed)?;
                if new == old {
                    continue;
                }
            } else if *new == ZEROS[..length] {
                continue;
            } else {
                budget.allocate(BLOCK_BYTES)?;
                added.push(block);
            }
            copy.write_all_at(new, offset).map_err(failed)?;
        }
        Ok(added)
    }

    fn error(&self, error: io::Error) -> Error {
        Error::file("copy a file to", &self.path, error)
    }
}

/// Reads zeros beyond the end of the file, which a running pod may have truncated.
fn read_padded(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        match file.read_at(&mut buffer[done..], offset + done as u64)? {
            0 => break,
            count => done += count,
        }
    }
    buffer[done..].fill(0);
    Ok(())
}

//! Compares a synced tree with its index.
//!
//! All names, types and sizes are compared. The attributes and blocks that the pass wrote are read back, the blocks from the disk. Earlier
//! passes have verified the rest.

use std::fs::File;
use std::io::{self, Read};
use std::num::NonZero;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::Advice;

use super::CopyError;
use super::blocks::{BLOCK_BYTES, CHUNK_BYTES, drop_cache, hash};
use super::hard_links::HardLinks;
use super::record::{Action, Chunk, Head, RecordReader, Type};
use crate::Progress;
use crate::tree::{Attributes, Entry, Reader, file_error};

/// The number of changed chunks whose reads are started together, so that the disk serves scattered blocks concurrently.
const READ_AHEAD_CHUNKS: usize = 32;

pub(super) fn verify(
    root: BorrowedFd<'_>,
    index: &mut dyn Read,
    progress: &Progress,
) -> Result<(), CopyError> {
    let mut index = RecordReader::begin(index, CopyError::Index)?;
    let mut links = HardLinks::default();
    let mut buffer = vec![0; CHUNK_BYTES];
    for entry in Reader::new(root)? {
        let entry = entry?;
        progress.check()?;
        let head = index.next_head_if(|head| head.path() == entry.path)?;
        let head = head.ok_or_else(|| mismatch(&entry.path, "name"))?;
        if !head.has_shape_of(&Head::new(&entry, links.first_path(&entry))) {
            return Err(mismatch(&entry.path, "type, link or size"));
        }
        links.add(&entry)?;
        if head.action() == Action::Keep || head.r#type() == Type::HardLink {
            continue;
        }
        // The target's file system may round or clamp a time.
        let expected = Attributes {
            mtime: entry.stat.mtime,
            ..head.attributes()
        };
        if entry.attributes()? != expected {
            return Err(mismatch(&entry.path, "owner, mode or extended attributes"));
        }
        if head.r#type() == Type::File {
            verify_data(&entry, &mut index, &mut buffer, progress)?;
        }
    }
    match index.next_head_if(|_| true)? {
        Some(missing) => Err(mismatch(missing.path(), "name")),
        None => Ok(()),
    }
}

fn verify_data(
    entry: &Entry,
    index: &mut RecordReader<'_>,
    buffer: &mut [u8],
    progress: &Progress,
) -> Result<(), CopyError> {
    let failed = |error| file_error::<io::Error>("read back", &entry.path)(error);
    let file = entry.open()?.ok_or_else(|| mismatch(&entry.path, "type"))?;
    drop_cache(&file).map_err(failed)?;
    loop {
        progress.check()?;
        let mut chunks = Vec::new();
        while chunks.len() < READ_AHEAD_CHUNKS
            && let Some(chunk) = index.next_chunk_if(|_| true)?
        {
            chunks.extend((chunk.changed != 0).then_some(chunk));
        }
        if chunks.is_empty() {
            // Otherwise the final pass would spend its time on evicting the whole file.
            return Ok(drop_cache(&file).map_err(failed)?);
        }
        if !blocks_match(&file, entry.stat.size, &chunks, buffer).map_err(failed)? {
            return Err(mismatch(&entry.path, "data"));
        }
    }
}

fn blocks_match(file: &File, size: u64, chunks: &[Chunk], buffer: &mut [u8]) -> io::Result<bool> {
    for run in chunks.iter().flat_map(|chunk| chunk.changed_runs(size)) {
        rustix::fs::fadvise(
            file,
            run.offset,
            NonZero::new(run.length as u64),
            Advice::WillNeed,
        )?;
    }
    for chunk in chunks {
        for run in chunk.changed_runs(size) {
            let data = &mut buffer[..run.length];
            file.read_exact_at(data, run.offset)?;
            let mut blocks = data.chunks(BLOCK_BYTES).zip(run.first_block..);
            if blocks.any(|(data, block)| hash(data) != chunk.hash(block)) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

fn mismatch(path: &Path, aspect: &'static str) -> CopyError {
    let path = Path::new(".").join(path);
    CopyError::Mismatch { path, aspect }
}

//! The source's side of a pass: compares the tree with the target's index.
//!
//! A file is not read again if its inode, size and ctime (its *stamp*) are as in the index. That is valid only if every later write changes
//! the ctime, and two kinds of write do not: one in the same tick of the file system's clock, and one to a mapped page that is dirty
//! already. So a live pass first syncs the file system, which write-protects all mapped pages, and then records only stamps that are older
//! than that sync by more than a tick.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::CopyError;
use super::blocks::{BLOCK_BYTES, CHUNK_BYTES, ChunkLoader, drop_cache};
use super::hard_links::HardLinks;
use super::record::{Action, Chunk, Head, Record, RecordReader, RecordWriter, Stamp, Type, path_bytes};
use crate::Progress;
use crate::tree::{Entry, Reader, Time, file_error};

/// The coarsest timestamps are those of ext4 with 128-byte inodes: one second, taken from a clock that lags by a timer tick.
const CLOCK_TICK_MAX: Duration = Duration::from_millis(1100);
/// ext4, XFS and btrfs (statfs(2)), which update the ctime when a clean mapped page is written. tmpfs, for example, does not.
const TRUSTED_FILE_SYSTEMS: [rustix::fs::FsWord; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// The role of a pass in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// The tree may change meanwhile.
    Live,
    /// Nothing writes to the tree. The pass saves the sync that only benefits later passes.
    Final,
}

/// Reads the target's `index`, and writes the changes of the tree to `output`. `total_bytes` estimates the tree's size for the target.
pub fn send(
    root: BorrowedFd<'_>,
    pass: Pass,
    total_bytes: u64,
    index: &mut dyn Read,
    output: &mut dyn Write,
    progress: &Progress,
) -> Result<(), CopyError> {
    let settled_before = match pass {
        Pass::Live => settle(root).map_err(file_error("sync", Path::new("")))?,
        Pass::Final => None,
    };
    send_settled(root, settled_before, total_bytes, index, output, progress)
}

/// Runs a pass that records the stamps with a ctime before `settled_before`.
pub(super) fn send_settled(
    root: BorrowedFd<'_>,
    settled_before: Option<Time>,
    total_bytes: u64,
    index: &mut dyn Read,
    output: &mut dyn Write,
    progress: &Progress,
) -> Result<(), CopyError> {
    let output = RecordWriter::begin(output, CopyError::Stream, total_bytes)?;
    let index = RecordReader::begin(index, CopyError::Stream)?;
    Scan::new(Purpose::Send { settled_before }, index, output, progress).run(root)
}

/// Writes the index of a synced tree, with hashes of the data on the disk.
pub(super) fn write_index(
    root: BorrowedFd<'_>,
    output: &mut dyn Write,
    progress: &Progress,
) -> Result<(), CopyError> {
    let mut empty = Vec::new();
    RecordWriter::begin(&mut empty, CopyError::Index, 0)?.end()?;
    let mut empty = &empty[..];
    let index = RecordReader::begin(&mut empty, CopyError::Index)?;
    let output = RecordWriter::begin(output, CopyError::Index, 0)?;
    Scan::new(Purpose::Index, index, output, progress).run(root)
}

/// Syncs the file system. Returns a time such that every later write gives a file a ctime at or after it.
fn settle(root: BorrowedFd<'_>) -> rustix::io::Result<Option<Time>> {
    if !TRUSTED_FILE_SYSTEMS.contains(&rustix::fs::fstatfs(root)?.f_type) {
        return Ok(None);
    }
    let settled = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + CLOCK_TICK_MAX);
    rustix::fs::syncfs(root)?;
    Ok(settled.ok().map(|time| Time {
        seconds: time.as_secs().cast_signed(),
        nanos: time.subsec_nanos(),
    }))
}

#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Send {
        /// Only a ctime before this time makes a stamp.
        settled_before: Option<Time>,
    },
    Index,
}

/// A merge of a walk with an index. Both are in the order of `Path::cmp`.
struct Scan<'a, 'b> {
    purpose: Purpose,
    index: RecordReader<'a>,
    output: RecordWriter<'b>,
    links: HardLinks,
    progress: &'a Progress,
}

impl<'a, 'b> Scan<'a, 'b> {
    fn new(
        purpose: Purpose,
        index: RecordReader<'a>,
        output: RecordWriter<'b>,
        progress: &'a Progress,
    ) -> Self {
        Self {
            purpose,
            index,
            output,
            links: HardLinks::default(),
            progress,
        }
    }

    fn run(mut self, root: BorrowedFd<'_>) -> Result<(), CopyError> {
        let mut loader = ChunkLoader::new();
        for entry in Reader::new(root)? {
            let entry = entry?;
            self.progress.add_file()?;
            self.remove_old(|old| old.path() < entry.path.as_path())?;
            let old = self.index.next_head_if(|old| old.path() == entry.path)?;
            self.visit(&entry, old, &mut loader)?;
        }
        self.remove_old(|_| true)?;
        self.output.end()
    }

    /// Removes the next entries of the index, as long as they are obsolete.
    fn remove_old(&mut self, is_obsolete: impl Fn(&Head) -> bool) -> Result<(), CopyError> {
        while let Some(old) = self.index.next_head_if(&is_obsolete)? {
            self.remove(&old)?;
        }
        Ok(())
    }

    fn remove(&mut self, old: &Head) -> Result<(), CopyError> {
        let is_inside = |next: &Head| next.path().starts_with(old.path());
        while self.index.next_head_if(is_inside)?.is_some() {}
        self.output.write(Record::Remove(path_bytes(old.path())))
    }

    fn visit(
        &mut self,
        entry: &Entry,
        mut old: Option<Head>,
        loader: &mut ChunkLoader,
    ) -> Result<(), CopyError> {
        let mut head = Head::new(entry, self.links.first_path(entry));
        if let Some(replaced) = old.take_if(|old| old.r#type() != head.r#type()) {
            self.remove(&replaced)?;
        }
        // A hard link needs no stamp, because the target keeps the inode of the first path as long as that is a regular file.
        let is_current = |old: &mut Head| {
            old.has_shape_of(&head)
                && (head.r#type() == Type::HardLink || old.stamp == Some(Stamp::new(entry)))
        };
        if let Some(old) = old.take_if(is_current) {
            self.links.add(entry)?;
            return self.keep(old);
        }
        if head.r#type() != Type::HardLink {
            head.set_attributes(entry.attributes()?);
            head.stamp = self.is_settled(entry).then(|| Stamp::new(entry));
        }
        head.set_action(Action::Create);
        if head.r#type() != Type::File {
            return self.output.write(Record::Head(head));
        }
        let Some(file) = entry.open()? else {
            return old.map_or(Ok(()), |old| self.remove(&old));
        };
        self.links.add(entry)?;
        if old.is_some() {
            head.set_action(Action::Patch);
        }
        self.output.write(Record::Head(head))?;
        self.scan_file(entry, &file, loader)
    }

    fn is_settled(&self, entry: &Entry) -> bool {
        matches!(self.purpose, Purpose::Send { settled_before: Some(time) } if entry.stat.ctime < time)
    }

    /// Repeats an unchanged entry of the index.
    fn keep(&mut self, mut head: Head) -> Result<(), CopyError> {
        let size = head.size;
        head.set_action(Action::Keep);
        self.output.write(Record::Head(head))?;
        while let Some(chunk) = self.index.next_chunk_if(|_| true)? {
            self.write_chunk(Chunk { changed: 0, ..chunk }, &[], size)?;
        }
        Ok(())
    }

    /// Compares a file with the next chunks of the index. If the index has no such file, a head follows there, so all blocks are new.
    fn scan_file(&mut self, entry: &Entry, file: &File, loader: &mut ChunkLoader) -> Result<(), CopyError> {
        let (size, mut cursor) = (entry.stat.size, 0..0);
        if self.purpose == Purpose::Index {
            drop_cache(file).map_err(file_error("read", &entry.path))?;
        }
        loop {
            let batch = loader
                .load(file, size, &mut cursor)
                .map_err(file_error("read", &entry.path))?;
            if batch.is_empty() {
                return self.clear_chunks_before(size.div_ceil(CHUNK_BYTES as u64), size);
            }
            for loaded in batch {
                let mut chunk = std::mem::take(&mut loaded.chunk);
                self.clear_chunks_before(chunk.index, size)?;
                let old = self.index.next_chunk_if(|old| old.index == chunk.index)?;
                chunk.mark_changes(&old.unwrap_or_default(), size);
                self.write_chunk(chunk, &loaded.data, size)?;
            }
        }
    }

    /// Sends holes for the next chunks of the index, which the file no longer has.
    fn clear_chunks_before(&mut self, end: u64, size: u64) -> Result<(), CopyError> {
        while let Some(old) = self.index.next_chunk_if(|old| old.index < end)? {
            let mut hole = Chunk::hole(old.index);
            hole.mark_changes(&old, size);
            self.write_chunk(hole, &[], size)?;
        }
        Ok(())
    }

    /// Writes a chunk, and the changed parts of its data.
    fn write_chunk(&mut self, chunk: Chunk, data: &[u8], size: u64) -> Result<(), CopyError> {
        let (bytes, runs, mut sent) = (chunk.data_bytes(size), chunk.changed_runs(size), 0);
        if bytes > 0 || !runs.is_empty() {
            self.output.write(Record::Chunk(chunk))?;
        }
        for run in runs
            .iter()
            .filter(|run| !run.is_hole && self.purpose != Purpose::Index)
        {
            self.output
                .write_data(&data[run.first_block * BLOCK_BYTES..][..run.length])?;
            sent += run.length as u64;
        }
        Ok(self.progress.add_bytes(bytes, sent)?)
    }
}

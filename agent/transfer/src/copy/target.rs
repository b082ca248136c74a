//! The target's side of a pass: applies the changes, and keeps the index.
//!
//! The file `index` exists only while it describes the tree on the disk. A pass deletes it durably before the first change, and renames the
//! new one into place after it has synced and verified the tree. After a crash or a failure in between, the next pass rebuilds the index
//! from the tree, so the data that arrived is not sent again.
//!
//! Changes arrive in the order of their paths, so the new name of a renamed file can arrive before the removal of the old one. A pass that
//! runs out of space therefore still applies the remaining changes that free space. If there are any, the next pass can succeed.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::blocks::{BLOCK_BYTES, CHUNK_BYTES, Run, drop_cache};
use super::record::{Action, Head, Record, RecordReader, RecordWriter, as_path, damaged};
use super::{CopyError, source, verify};
use crate::Progress;
use crate::tree::{Kind, Origin, Writer, file_error};

const INDEX: &str = "index";
const NEW_INDEX: &str = "index.new";
/// The data between two checks of the available space. A check takes several system calls.
const SPACE_CHECK_BYTES: usize = 1 << 20;

/// A copy that is ready for one pass.
#[derive(Debug)]
pub struct Target {
    root: OwnedFd,
    state: PathBuf,
    /// The tree had no data when the pass began.
    is_empty: bool,
}

impl Target {
    /// Prepares a pass into the tree `root`, whose index is kept in the directory `state`. Returns the index to send to the source.
    pub fn open(root: OwnedFd, state: &Path, progress: &Progress) -> Result<(Self, File), CopyError> {
        let mut target = Self {
            root,
            state: state.to_owned(),
            is_empty: false,
        };
        let (index, name) = match File::open(state.join(INDEX)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut index = target.create_index()?;
                target.sync_tree()?;
                source::write_index(target.root.as_fd(), &mut index, progress)?;
                target.is_empty = progress.take_counts().bytes == 0;
                index.rewind().map_err(CopyError::Index)?;
                (index, NEW_INDEX)
            }
            index => (index.map_err(CopyError::Index)?, INDEX),
        };
        let removed = fs::remove_file(state.join(name)).and_then(|()| File::open(state)?.sync_all());
        removed.map_err(CopyError::Index)?;
        Ok((target, index))
    }

    /// Applies the source's response, makes the tree durable and verifies it. The first pass fails at once if the source has more data
    /// than `available_bytes` returns, and every pass stops writing when that is 0.
    pub fn receive(
        self,
        input: &mut dyn Read,
        available_bytes: &dyn Fn() -> u64,
        progress: &Progress,
    ) -> Result<(), CopyError> {
        let input = RecordReader::begin(input, CopyError::Stream)?;
        let available = available_bytes();
        if self.is_empty && input.total_bytes > available {
            return Err(CopyError::TooLarge {
                needed: input.total_bytes,
                available,
            });
        }
        let mut index = self.create_index()?;
        let update = Update {
            input,
            index: RecordWriter::begin(&mut index, CopyError::Index, 0)?,
            writer: Writer::new(self.root.as_fd(), Origin::Node)?,
            buffer: vec![0; CHUNK_BYTES],
            progress,
            available_bytes,
            unchecked_bytes: SPACE_CHECK_BYTES,
            has_old_data: !self.is_empty,
        };
        update.run()?;
        self.sync_tree()?;
        index
            .sync_all()
            .and_then(|()| index.rewind())
            .map_err(CopyError::Index)?;
        verify::verify(self.root.as_fd(), &mut index, progress)?;
        // If a crash undoes the rename, the index is rebuilt.
        fs::rename(self.state.join(NEW_INDEX), self.state.join(INDEX)).map_err(CopyError::Index)
    }

    /// Deletes the index of a copy that is complete.
    pub fn remove_index(state: &Path) -> Result<(), CopyError> {
        fs::remove_file(state.join(INDEX)).map_err(CopyError::Index)
    }

    fn create_index(&self) -> Result<File, CopyError> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(true);
        options.open(self.state.join(NEW_INDEX)).map_err(CopyError::Index)
    }

    fn sync_tree(&self) -> Result<(), CopyError> {
        Ok(rustix::fs::syncfs(&self.root).map_err(file_error("sync", Path::new("")))?)
    }
}

/// Applies records to the tree, and copies them to the new index.
struct Update<'a, 'b> {
    input: RecordReader<'a>,
    index: RecordWriter<'b>,
    writer: Writer,
    buffer: Vec<u8>,
    progress: &'b Progress,
    available_bytes: &'b dyn Fn() -> u64,
    /// The data since the last check of the available space.
    unchecked_bytes: usize,
    has_old_data: bool,
}

impl Update<'_, '_> {
    fn run(mut self) -> Result<(), CopyError> {
        while let Some(record) = self.input.next()? {
            match record {
                Record::Head(head) => match self.apply(&head) {
                    Err(shortage) if shortage.is_out_of_space() && self.has_old_data => {
                        return Err(match self.free_space(&head)? {
                            true => CopyError::SpaceFreed,
                            false => shortage,
                        });
                    }
                    applied => applied?,
                },
                Record::Remove(path) => self.writer.remove(as_path(&path))?,
                Record::Begin(_) | Record::Chunk(_) | Record::End(_) => {
                    return Err(damaged("a record is out of order"));
                }
            }
        }
        self.writer.finish()?;
        self.index.end()
    }

    /// Reads the rest of the stream after a failure in the entry `failed`, and applies only the changes that free space. Returns whether
    /// there were any.
    fn free_space(&mut self, failed: &Head) -> Result<bool, CopyError> {
        let mut has_freed = self.shrink(failed)?;
        while let Some(record) = self.input.next()? {
            has_freed |= match record {
                Record::Head(head) => self.shrink(&head)?,
                Record::Remove(path) => self.writer.remove(as_path(&path)).map(|()| true)?,
                Record::Begin(_) | Record::Chunk(_) | Record::End(_) => {
                    return Err(damaged("a record is out of order"));
                }
            };
        }
        Ok(has_freed)
    }

    /// Discards the new data of an entry, and deletes its obsolete data. Returns whether there was any.
    fn shrink(&mut self, head: &Head) -> Result<bool, CopyError> {
        self.progress.add_file()?;
        let path = head.path();
        let file = match (head.action(), head.kind()) {
            (Action::Patch, _) => Some(self.writer.open_file(path)?),
            // A hard link that changes may be the last name of a removed file.
            (Action::Create, None) => {
                return match self.writer.contains(path)? {
                    true => Ok(self.writer.remove(path).map(|()| true)?),
                    false => Ok(false),
                };
            }
            (Action::Create | Action::Keep, _) => None,
        };
        let mut has_freed = false;
        if let Some(file) = &file
            && file.metadata().map_err(file_error("inspect", path))?.len() > head.size
        {
            file.set_len(head.size)
                .map_err(file_error("set the size of", path))?;
            has_freed = true;
        }
        while let Some(chunk) = self.input.next_chunk_if(|_| true)? {
            for run in chunk.changed_runs(head.size) {
                let data = &mut self.buffer[..run.length];
                if !run.is_hole {
                    self.input.read_data(data)?;
                } else if let Some(file) = &file {
                    punch_hole(file, &run, data).map_err(file_error("write", path))?;
                    has_freed = true;
                }
            }
            self.progress.add_bytes(chunk.data_bytes(head.size), 0)?;
        }
        Ok(has_freed)
    }

    /// Counts written data, and fails if no space is available.
    fn check_space(&mut self, written: usize) -> Result<(), CopyError> {
        self.unchecked_bytes += written;
        if self.unchecked_bytes < SPACE_CHECK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        match (self.available_bytes)() {
            0 => Err(CopyError::NoSpace),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, head: &Head) -> Result<(), CopyError> {
        self.check_space(BLOCK_BYTES)?; // an estimate for the inode and its attributes
        self.progress.add_file()?;
        self.index.write(Record::Head(head.clone()))?;
        let path = head.path();
        let file = match (head.action(), head.kind()) {
            (Action::Keep, _) => return self.apply_chunks(head, None),
            (Action::Create, Some(Kind::File)) => self.writer.create_file(path)?,
            (Action::Create, Some(kind)) => {
                return Ok(self.writer.create(path, &kind, &head.attributes())?);
            }
            (Action::Create, None) => return Ok(self.writer.hard_link(path, head.link())?),
            (Action::Patch, _) => self.writer.open_file(path)?,
        };
        self.apply_chunks(head, Some(&file))?;
        if head.action() == Action::Patch {
            // This starts the writeback, so the disk works while the source hashes the next file.
            drop_cache(&file).map_err(file_error("write", path))?;
        }
        Ok(self
            .writer
            .finish_file(path, &file, head.size, &head.attributes())?)
    }

    fn apply_chunks(&mut self, head: &Head, file: Option<&File>) -> Result<(), CopyError> {
        while let Some(chunk) = self.input.next_chunk_if(|_| true)? {
            // All data of the chunk is read even after a failed write, so that the stream stays usable.
            let (mut written, mut outcome) = (0, Ok(()));
            for run in chunk.changed_runs(head.size) {
                let file = file.ok_or_else(|| damaged("an unchanged file has changed blocks"))?;
                let data = &mut self.buffer[..run.length];
                let applied = if run.is_hole {
                    punch_hole(file, &run, data)
                } else {
                    self.input.read_data(data)?;
                    written += run.length;
                    file.write_all_at(data, run.offset)
                };
                outcome = outcome.and(applied);
            }
            outcome.map_err(file_error("write", head.path()))?;
            self.check_space(written)?;
            self.progress
                .add_bytes(chunk.data_bytes(head.size), written as u64)?;
            self.index.write(Record::Chunk(chunk))?;
        }
        Ok(())
    }
}

/// `buffer` has the length of the run.
fn punch_hole(file: &File, run: &Run, buffer: &mut [u8]) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let length = run.length.next_multiple_of(BLOCK_BYTES) as u64;
    match rustix::fs::fallocate(file, flags, run.offset, length) {
        Err(Errno::OPNOTSUPP) => {
            buffer.fill(0);
            file.write_all_at(buffer, run.offset)
        }
        punched => Ok(punched?),
    }
}

//! The target's side of a pass: applies the changes, and keeps the index.
//!
//! The file `index` exists only while it describes the tree on the disk. A pass deletes it durably before the first change, and renames the
//! new one into place after it has synced and verified the tree. After a crash or a failure in between, the next pass rebuilds the index
//! from the tree, so the data that arrived is not sent again.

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
    /// than `available_bytes`.
    pub fn receive(
        self,
        input: &mut dyn Read,
        available_bytes: u64,
        progress: &Progress,
    ) -> Result<(), CopyError> {
        let input = RecordReader::begin(input, CopyError::Stream)?;
        if self.is_empty && input.total_bytes > available_bytes {
            return Err(CopyError::TooLarge {
                needed: input.total_bytes,
                available: available_bytes,
            });
        }
        let mut index = self.create_index()?;
        let update = Update {
            input,
            index: RecordWriter::begin(&mut index, CopyError::Index, 0)?,
            writer: Writer::new(self.root.as_fd(), Origin::Node)?,
            buffer: vec![0; CHUNK_BYTES],
            progress,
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
}

impl Update<'_, '_> {
    fn run(mut self) -> Result<(), CopyError> {
        while let Some(record) = self.input.next()? {
            match record {
                Record::Head(head) => self.apply(head)?,
                Record::Remove(path) => self.writer.remove(as_path(&path))?,
                Record::Begin(_) | Record::Chunk(_) | Record::End(_) => {
                    return Err(damaged("a record is out of order"));
                }
            }
        }
        self.writer.finish()?;
        self.index.end()
    }

    fn apply(&mut self, head: Head) -> Result<(), CopyError> {
        self.progress.add_file()?;
        self.index.write(Record::Head(head.clone()))?;
        let path = head.path();
        let file = match (head.action(), head.kind()) {
            (Action::Keep, _) => return self.apply_chunks(&head, None),
            (Action::Create, Some(Kind::File)) => self.writer.create_file(path)?,
            (Action::Create, Some(kind)) => {
                return Ok(self.writer.create(path, &kind, &head.attributes())?);
            }
            (Action::Create, None) => return Ok(self.writer.hard_link(path, head.link())?),
            (Action::Patch, _) => self.writer.open_file(path)?,
        };
        self.apply_chunks(&head, Some(&file))?;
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
            let mut written = 0;
            for run in chunk.changed_runs(head.size) {
                let file = file.ok_or_else(|| damaged("an unchanged file has changed blocks"))?;
                let data = &mut self.buffer[..run.length];
                let applied = if run.is_hole {
                    punch_hole(file, &run, data)
                } else {
                    self.input.read_data(data)?;
                    written += run.length as u64;
                    file.write_all_at(data, run.offset)
                };
                applied.map_err(file_error("write", head.path()))?;
            }
            self.progress.add_bytes(chunk.data_bytes(head.size), written)?;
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

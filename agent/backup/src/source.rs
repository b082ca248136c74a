//! Feeds entries to rustic's archiver, and records every failure that rustic would skip.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use agent_transfer::tree::{Entry, Kind, Reader};
use rustic_core::repofile::Node;
use rustic_core::{ErrorKind, ReadSource, ReadSourceEntry, ReadSourceOpen, RusticError, RusticResult};

use crate::error::Error;
use crate::node::VOLUME_PATH;
use crate::tracker::{Tracker, lock};

/// rustic's chunker reads 4 KiB at a time.
const BUFFER_BYTES_MAX: u64 = 256 << 10;

/// An entry to back up.
pub(crate) struct Item {
    /// The path below the volume's root.
    pub(crate) path: PathBuf,
    pub(crate) node: Node,
    pub(crate) content: Content,
}

/// Where the content of a regular file is. rustic reads it only if the node differs from that in the parent snapshot.
pub(crate) enum Content {
    Volume(Box<Entry>),
    Copy(PathBuf),
    ParentSnapshot,
}

pub(crate) type Items = Box<dyn Iterator<Item = Result<Item, Error>> + Send>;

/// The input of one pass.
pub(crate) struct Source {
    items: Mutex<Option<Items>>,
    /// The volume, whose size is the total of the progress.
    root: Arc<OwnedFd>,
    tracker: Tracker,
}

pub(crate) struct UnopenedFile {
    path: PathBuf,
    content: Content,
    tracker: Tracker,
}

pub(crate) struct OpenFile {
    path: PathBuf,
    reader: io::BufReader<io::Take<File>>,
    tracker: Tracker,
}

impl Source {
    pub(crate) fn new(items: Items, root: Arc<OwnedFd>, tracker: Tracker) -> Self {
        let items = Mutex::new(Some(items));
        Self { items, root, tracker }
    }
}

impl ReadSource for Source {
    type Open = UnopenedFile;
    type Iter = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<UnopenedFile>>> + Send>;

    /// An estimate. The pass itself reports the failures of the walk.
    fn size(&self) -> RusticResult<Option<u64>> {
        let entries = Reader::new(self.root.as_fd()).into_iter().flatten();
        let entries = entries.map_while(|entry| self.tracker.check().ok().and(entry.ok()));
        let sizes = entries
            .filter(|entry| entry.kind == Kind::File)
            .map(|entry| entry.stat.size);
        Ok(Some(sizes.fold(0, u64::saturating_add)))
    }

    /// The entries end at the job's first failure.
    fn entries(&self) -> Self::Iter {
        let tracker = self.tracker.clone();
        let items = lock(&self.items).take().into_iter().flatten();
        Box::new(items.map_while(move |item| {
            let item = tracker
                .check()
                .and(item)
                .map_err(|error| tracker.fail(error))
                .ok()?;
            let path = Path::new(VOLUME_PATH).join(&item.path);
            let file = UnopenedFile {
                path: item.path,
                content: item.content,
                tracker: tracker.clone(),
            };
            let (node, open) = (item.node, Some(file));
            Some(Ok(ReadSourceEntry { path, node, open }))
        }))
    }
}

impl UnopenedFile {
    /// Returns `None` if the file was deleted after the listing.
    fn open_content(&self) -> Result<Option<io::BufReader<io::Take<File>>>, Error> {
        let failed = |error| Error::file("open", &self.path, error);
        let file = match &self.content {
            Content::Volume(entry) => entry.open()?,
            Content::Copy(path) => Some(File::open(path).map_err(failed)?),
            Content::ParentSnapshot => {
                return Err(Error::damaged(format!(
                    "the data of {:?} was lost during the backup",
                    self.path
                )));
            }
        };
        let Some(file) = file else { return Ok(None) };
        // Without the limit, a file that grows fast enough would never end.
        let size = file.metadata().map_err(failed)?.len();
        Ok(Some(io::BufReader::with_capacity(
            size.min(BUFFER_BYTES_MAX) as usize,
            file.take(size),
        )))
    }
}

impl ReadSourceOpen for UnopenedFile {
    type Reader = OpenFile;

    fn open(self) -> RusticResult<OpenFile> {
        let reader = self
            .open_content()
            .map_err(|error| self.tracker.fail_in_rustic(error))?;
        // After this error, rustic leaves the file out.
        let reader =
            reader.ok_or_else(|| RusticError::new(ErrorKind::InputOutput, "the file was deleted"))?;
        let (path, tracker) = (self.path, self.tracker);
        Ok(OpenFile {
            path,
            reader,
            tracker,
        })
    }
}

impl Read for OpenFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.tracker.check().map_err(io::Error::other)?;
        let read = self.reader.read(buffer);
        read.map_err(|error| io::Error::other(self.tracker.fail(Error::file("read", &self.path, error))))
    }
}

//! The directory and file abstraction used by the log and snapshots. It has an operating system implementation and a simulated disk with
//! crashes, torn writes, exhaustion and I/O errors. Sealed files (crate `seal`) are unreadable without this member's key.

pub mod blocks;
mod disk;
pub mod os;
pub mod sim;
mod space;

use std::io;
use std::time::Duration;

pub use disk::{Disk, DiskFile};
pub(crate) use space::SpaceTracker;
pub use space::{DiskSpace, NearlyFull};

/// One flat directory that this process owns.
pub trait Dir: Clone + Send + Sync + 'static {
    /// The type of an open file.
    type File: File;
    /// Creates an empty file, replacing one of this name.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Opens for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Names of the regular files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Renames within the directory, replacing the target.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable.
    fn sync(&self) -> io::Result<()>;
    /// Returns the disk's free and total space.
    fn space(&self) -> io::Result<DiskSpace>;
    /// Returns the path for error messages.
    fn display(&self) -> String;
    /// Returns the simulated latency of the next batch of writes. It is zero for a real disk.
    fn latency(&self) -> Duration {
        Duration::ZERO
    }
}

/// An open file, shared by its readers and its single writer.
pub trait File: Send + Sync + 'static {
    /// Reads exactly `buf.len()` bytes.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes`, growing the file if need be.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Makes the written data and the file length durable.
    fn sync(&self) -> io::Result<()>;
}

/// Atomically replaces `name`. After a crash at any point, the file has either the old or the new content.
///
/// | crash         | on disk                      | a later open                  |
/// |---------------|------------------------------|-------------------------------|
/// | before 3      | old; any part of `.tmp`      | reads the old file            |
/// | before 4 ends | the old entry or the new one | reads either (unacknowledged) |
/// | after 4       | new                          | reads the new file            |
pub fn replace<D: Dir>(dir: &D, name: &str, bytes: &[u8]) -> io::Result<()> {
    let tmp = format!("{name}.tmp"); // beside its target: rename(2) works within one file system only
    let file = dir.create(&tmp)?;
    file.write_at(bytes, 0)?; // step 1
    file.sync()?; // step 2: otherwise the rename could reach the disk before the data
    dir.rename(&tmp, name)?; // step 3
    dir.sync() // step 4: syncing a file does not sync its directory entry (fsync(2))
}

/// Reads a whole file of at most `limit` bytes. Returns `None` if it does not exist.
pub fn read<D: Dir>(dir: &D, name: &str, limit: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match dir.open(name) {
        Ok(file) => file,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(cause) => return Err(cause),
    };
    let len = file.len()?;
    if len > limit {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{name} has {len} bytes, more than {limit}"),
        ));
    }
    let mut bytes = vec![0; len as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

//! The format of the index and of the source's response.
//!
//! Both are a sequence of records: `Begin`, the entries in the order of the walk, and `End`. The `Chunk`s of a file follow its `Head`.
//! Each record is a Protocol Buffers message after its length in four bytes. `End` has the hash of all earlier records. Only the response
//! has `Remove` records, and the data of the changed blocks after each `Chunk`.

use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use prost::{Enumeration, Message, Oneof};

use super::CopyError;
use crate::tree::{Attributes, Entry, Kind, Time};

/// The version of the format, which includes the block size and the hash function.
const VERSION: u32 = 1;
/// The largest record: a head with two paths and the most extended attributes that the reader accepts.
const RECORD_BYTES_MAX: usize = 2 << 20;
/// The size of reads and writes. Records are small and numerous.
const BUFFER_BYTES: usize = 128 << 10;

#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(oneof = "Record", tags = "1, 2, 3, 4, 5")]
    record: Option<Record>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Record {
    #[prost(message, tag = "1")]
    Begin(Begin),
    #[prost(message, tag = "2")]
    Head(Head),
    #[prost(message, tag = "3")]
    Chunk(Chunk),
    /// The path of an entry to delete, with its content.
    #[prost(bytes, tag = "4")]
    Remove(Vec<u8>),
    #[prost(bytes, tag = "5")]
    End(Vec<u8>),
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Begin {
    #[prost(uint32, tag = "1")]
    version: u32,
    /// An estimate of the tree's disk usage. 0: unknown.
    #[prost(uint64, tag = "2")]
    total_bytes: u64,
}

/// An entry, without the data of a file.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Head {
    #[prost(bytes, tag = "1")]
    path: Vec<u8>,
    #[prost(enumeration = "Type", tag = "2")]
    r#type: i32,
    /// The content of a symbolic link, or the first path of a hard link.
    #[prost(bytes, tag = "3")]
    link: Vec<u8>,
    /// The size of a file, or the number of a device.
    #[prost(uint64, tag = "4")]
    pub(super) size: u64,
    #[prost(uint32, tag = "5")]
    uid: u32,
    #[prost(uint32, tag = "6")]
    gid: u32,
    #[prost(uint32, tag = "7")]
    mode: u32,
    #[prost(int64, tag = "8")]
    mtime_seconds: i64,
    #[prost(uint32, tag = "9")]
    mtime_nanos: u32,
    #[prost(bytes, repeated, tag = "10")]
    xattr_names: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "11")]
    xattr_values: Vec<Vec<u8>>,
    /// Set if the entry is known to be unchanged for as long as the source's inode has this stamp.
    #[prost(message, optional, tag = "12")]
    pub(super) stamp: Option<Stamp>,
    #[prost(enumeration = "Action", tag = "13")]
    action: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(super) enum Type {
    File = 0,
    Directory = 1,
    HardLink = 2,
    Symlink = 3,
    Fifo = 4,
    Socket = 5,
    CharDevice = 6,
    BlockDevice = 7,
}

/// The target's work for an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(super) enum Action {
    Keep = 0,
    /// Replace any existing entry. A directory keeps its content.
    Create = 1,
    /// Change a regular file in place.
    Patch = 2,
}

/// The parts of an inode's status of which at least one changes with every write.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Stamp {
    #[prost(uint64, tag = "1")]
    inode: u64,
    #[prost(uint64, tag = "2")]
    size: u64,
    #[prost(int64, tag = "3")]
    ctime_seconds: i64,
    #[prost(uint32, tag = "4")]
    ctime_nanos: u32,
}

/// The hashes of up to 64 consecutive blocks of a file. A part of a file that has no chunk is a hole.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Chunk {
    /// The position in the file, in chunks.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(bytes, tag = "2")]
    pub(super) hashes: Vec<u8>,
    /// One bit for each block that the pass changes.
    #[prost(uint64, tag = "3")]
    pub(super) changed: u64,
}

impl Stamp {
    pub(super) fn new(entry: &Entry) -> Self {
        Self {
            inode: entry.stat.inode,
            size: entry.stat.size,
            ctime_seconds: entry.stat.ctime.seconds,
            ctime_nanos: entry.stat.ctime.nanos,
        }
    }
}

impl Head {
    /// Describes an entry without its attributes. `first` is the earlier path of the same inode.
    pub(super) fn new(entry: &Entry, first: Option<&Path>) -> Self {
        let (r#type, link, size) = match (&entry.kind, first) {
            (_, Some(first)) => (Type::HardLink, Some(first), 0),
            (Kind::File, None) => (Type::File, None, entry.stat.size),
            (Kind::Directory, None) => (Type::Directory, None, 0),
            (Kind::Symlink(target), None) => (Type::Symlink, Some(target.as_path()), 0),
            (Kind::Fifo, None) => (Type::Fifo, None, 0),
            (Kind::Socket, None) => (Type::Socket, None, 0),
            (Kind::CharDevice(device), None) => (Type::CharDevice, None, *device),
            (Kind::BlockDevice(device), None) => (Type::BlockDevice, None, *device),
        };
        Self {
            path: path_bytes(&entry.path),
            r#type: r#type.into(),
            link: link.map(path_bytes).unwrap_or_default(),
            size,
            ..Self::default()
        }
    }

    pub(super) fn path(&self) -> &Path {
        as_path(&self.path)
    }

    pub(super) fn link(&self) -> &Path {
        as_path(&self.link)
    }

    /// Whether the type, the link and the size are equal.
    pub(super) fn has_shape_of(&self, other: &Self) -> bool {
        (self.r#type, &self.link, self.size) == (other.r#type, &other.link, other.size)
    }

    /// Returns `None` for a hard link.
    pub(super) fn kind(&self) -> Option<Kind> {
        Some(match self.r#type() {
            Type::File => Kind::File,
            Type::Directory => Kind::Directory,
            Type::HardLink => return None,
            Type::Symlink => Kind::Symlink(PathBuf::from(self.link())),
            Type::Fifo => Kind::Fifo,
            Type::Socket => Kind::Socket,
            Type::CharDevice => Kind::CharDevice(self.size),
            Type::BlockDevice => Kind::BlockDevice(self.size),
        })
    }

    pub(super) fn attributes(&self) -> Attributes {
        let names = self.xattr_names.iter().cloned();
        Attributes {
            uid: self.uid,
            gid: self.gid,
            mode: self.mode,
            mtime: Time {
                seconds: self.mtime_seconds,
                nanos: self.mtime_nanos,
            },
            xattrs: names.zip(self.xattr_values.iter().cloned()).collect(),
        }
    }

    pub(super) fn set_attributes(&mut self, attributes: Attributes) {
        (self.uid, self.gid, self.mode) = (attributes.uid, attributes.gid, attributes.mode);
        (self.mtime_seconds, self.mtime_nanos) = (attributes.mtime.seconds, attributes.mtime.nanos);
        (self.xattr_names, self.xattr_values) = attributes.xattrs.into_iter().unzip();
    }
}

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(super) fn path_bytes(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().to_vec()
}

/// Converts the errors of the file or stream that carries records.
pub(super) type IoFailure = fn(io::Error) -> CopyError;

pub(super) struct RecordWriter<'a> {
    output: BufWriter<&'a mut dyn Write>,
    failed: IoFailure,
    hasher: blake3::Hasher,
}

impl<'a> RecordWriter<'a> {
    pub(super) fn begin(
        output: &'a mut dyn Write,
        failed: IoFailure,
        total_bytes: u64,
    ) -> Result<Self, CopyError> {
        let mut writer = Self {
            output: BufWriter::with_capacity(BUFFER_BYTES, output),
            failed,
            hasher: blake3::Hasher::new(),
        };
        writer.write(Record::Begin(Begin {
            version: VERSION,
            total_bytes,
        }))?;
        Ok(writer)
    }

    pub(super) fn write(&mut self, record: Record) -> Result<(), CopyError> {
        let bytes = Envelope { record: Some(record) }.encode_to_vec();
        self.hasher.update(&bytes);
        let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX); // the reader rejects that length
        self.write_data(&length.to_le_bytes())?;
        self.write_data(&bytes)
    }

    pub(super) fn write_data(&mut self, data: &[u8]) -> Result<(), CopyError> {
        self.output.write_all(data).map_err(self.failed)
    }

    pub(super) fn end(mut self) -> Result<(), CopyError> {
        self.write(Record::End(self.hasher.finalize().as_bytes().to_vec()))?;
        self.output.flush().map_err(self.failed)
    }
}

/// Reads the records between `Begin` and `End`. It never reads beyond `End`, so a stream may stay open.
pub(super) struct RecordReader<'a> {
    input: BufReader<&'a mut dyn Read>,
    failed: IoFailure,
    hasher: blake3::Hasher,
    peeked: Option<Record>,
    has_ended: bool,
    /// The estimate in `Begin`.
    pub(super) total_bytes: u64,
}

impl<'a> RecordReader<'a> {
    pub(super) fn begin(input: &'a mut dyn Read, failed: IoFailure) -> Result<Self, CopyError> {
        let mut reader = Self {
            input: BufReader::with_capacity(BUFFER_BYTES, input),
            failed,
            hasher: blake3::Hasher::new(),
            peeked: None,
            has_ended: false,
            total_bytes: 0,
        };
        match reader.next()? {
            Some(Record::Begin(begin)) if begin.version == VERSION => reader.total_bytes = begin.total_bytes,
            Some(Record::Begin(Begin { version, .. })) => return Err(CopyError::Version { version }),
            _ => return Err(damaged("it has no header")),
        }
        Ok(reader)
    }

    pub(super) fn next(&mut self) -> Result<Option<Record>, CopyError> {
        if self.peeked.is_some() || self.has_ended {
            return Ok(self.peeked.take());
        }
        let mut length = [0; 4];
        self.read_data(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > RECORD_BYTES_MAX {
            return Err(damaged("a record is too large"));
        }
        let mut bytes = vec![0; length];
        self.read_data(&mut bytes)?;
        match Envelope::decode(&bytes[..])
            .ok()
            .and_then(|envelope| envelope.record)
        {
            Some(Record::End(hash)) if hash == self.hasher.finalize().as_bytes() => {
                self.has_ended = true;
                Ok(None)
            }
            Some(Record::End(_)) => Err(damaged("its checksum is wrong")),
            Some(record) => {
                self.hasher.update(&bytes);
                Ok(Some(record))
            }
            None => Err(damaged("a record is malformed")),
        }
    }

    /// Returns the next head if it is accepted. Chunks before it are skipped.
    pub(super) fn next_head_if(&mut self, accept: impl Fn(&Head) -> bool) -> Result<Option<Head>, CopyError> {
        while self.next_chunk_if(|_| true)?.is_some() {}
        match self.next()? {
            Some(Record::Head(head)) if accept(&head) => return Ok(Some(head)),
            head @ (Some(Record::Head(_)) | None) => self.peeked = head,
            Some(_) => return Err(damaged("a record is out of order")),
        }
        Ok(None)
    }

    /// Returns the next record if it is a chunk and is accepted.
    pub(super) fn next_chunk_if(
        &mut self,
        accept: impl Fn(&Chunk) -> bool,
    ) -> Result<Option<Chunk>, CopyError> {
        match self.next()? {
            Some(Record::Chunk(chunk)) if accept(&chunk) => return Ok(Some(chunk)),
            other => self.peeked = other,
        }
        Ok(None)
    }

    /// Reads the data that follows the chunk that was returned last.
    pub(super) fn read_data(&mut self, data: &mut [u8]) -> Result<(), CopyError> {
        self.input.read_exact(data).map_err(self.failed)
    }
}

pub(super) fn damaged(reason: &'static str) -> CopyError {
    CopyError::Damaged { reason }
}

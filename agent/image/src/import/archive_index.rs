//! Random access to the files in an image archive, without extracting it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::ImportError;
use crate::manifest::Descriptor;
use crate::{DOCUMENT_BYTES_MAX, Digest, ImageError, archive, parse_document};

/// Maximum number of indexed files in an archive. The largest images have a few hundred.
const FILES_MAX: usize = 100_000;
/// Maximum length of an indexed file name. Names in an OCI layout have about 80 bytes, and files of a root file system are never
/// looked up.
const FILE_NAME_BYTES_MAX: usize = 512;

/// The offset and size of each file in an archive.
pub(crate) struct ArchiveIndex {
    archive: File,
    pub(crate) files: BTreeMap<PathBuf, (u64, u64)>,
    /// Older versions of `docker save` store a duplicate layer as a link to another layer's file.
    links: BTreeMap<PathBuf, PathBuf>,
}

/// One file of an archive.
pub(crate) struct ArchiveFile {
    archive: File,
    offset: u64,
    pub(crate) size: u64,
}

impl ArchiveFile {
    /// Returns a reader for the file that is independent of other readers of the archive.
    pub(crate) fn open(&self) -> io::Result<impl Read + Send> {
        Ok(OffsetReader {
            file: self.archive.try_clone()?,
            offset: self.offset,
        }
        .take(self.size))
    }
}

/// A reader with its own file offset.
struct OffsetReader {
    file: File,
    offset: u64,
}

impl Read for OffsetReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        use std::os::unix::fs::FileExt;
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl ArchiveIndex {
    pub(crate) fn read(archive: &File) -> Result<Self, ImportError> {
        let failed = |source| ImportError::Archive { source };
        let mut files = BTreeMap::new();
        let mut links = BTreeMap::new();
        let reader = BufReader::new(clone_and_rewind(archive).map_err(failed)?);
        archive::walk(reader, failed, |entry| {
            if files.len() + links.len() >= FILES_MAX {
                return Ok(ControlFlow::Break(())); // a root file system: no OCI layout has this many files
            }
            let path = clean_path(entry.path());
            if path.as_os_str().len() > FILE_NAME_BYTES_MAX {
                return Ok(ControlFlow::Continue(()));
            }
            match entry.kind() {
                tar::EntryType::Regular => {
                    files.insert(path, (entry.position, entry.size));
                }
                tar::EntryType::Symlink | tar::EntryType::Link => {
                    let target = entry.link();
                    if let Some(target) = target.filter(|target| target.len() <= FILE_NAME_BYTES_MAX) {
                        let base = path.parent().unwrap_or(Path::new(""));
                        links.insert(path.clone(), clean_path(&base.join(target)));
                    }
                }
                _ => {}
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if files.is_empty() {
            let source = io::Error::new(io::ErrorKind::InvalidData, "no files in it; is it a tar archive?");
            return Err(ImportError::Archive { source });
        }
        Ok(Self {
            archive: archive.try_clone().map_err(failed)?,
            files,
            links,
        })
    }

    pub(crate) fn file(&self, path: &Path) -> Result<ArchiveFile, ImportError> {
        let path = self.links.get(path).map_or(path, PathBuf::as_path);
        let missing = || ImportError::Missing {
            part: path.display().to_string(),
        };
        let (offset, size) = *self.files.get(path).ok_or_else(missing)?;
        let archive = self
            .archive
            .try_clone()
            .map_err(|source| ImportError::Archive { source })?;
        Ok(ArchiveFile {
            archive,
            offset,
            size,
        })
    }

    pub(crate) fn read_file(&self, path: &str) -> Result<Vec<u8>, ImportError> {
        let part = self.file(Path::new(path))?;
        if part.size > DOCUMENT_BYTES_MAX {
            let reason = format!("larger than {DOCUMENT_BYTES_MAX} bytes");
            return Err(ImageError::Invalid {
                what: path.to_owned(),
                reason,
            }
            .into());
        }
        let mut bytes = Vec::new();
        let read = part.open().and_then(|mut reader| reader.read_to_end(&mut bytes));
        read.map_err(|source| ImportError::Archive { source })?;
        Ok(bytes)
    }

    pub(crate) fn read_json<T: for<'a> Deserialize<'a>>(&self, path: &str) -> Result<T, ImportError> {
        Ok(parse_document(&self.read_file(path)?, || path.to_owned())?)
    }

    /// Reads a blob and verifies its digest.
    pub(crate) fn read_blob(&self, descriptor: &Descriptor) -> Result<Vec<u8>, ImportError> {
        let path = blob_path(&descriptor.digest);
        let bytes = self.read_file(&path.display().to_string())?;
        let found = Digest::sha256(&bytes);
        if found != descriptor.digest {
            let (what, expected) = (path.display().to_string(), descriptor.digest.to_string());
            return Err(ImageError::Mismatch {
                what,
                found: found.to_string(),
                expected,
            }
            .into());
        }
        Ok(bytes)
    }
}

pub(crate) fn blob_path(digest: &Digest) -> PathBuf {
    Path::new("blobs/sha256").join(digest.hex())
}

fn clean_path(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            std::path::Component::Normal(name) => clean.push(name),
            std::path::Component::ParentDir => {
                clean.pop();
            }
            _ => {}
        }
    }
    clean
}

pub(crate) fn clone_and_rewind(file: &File) -> io::Result<File> {
    let mut file = file.try_clone()?;
    file.seek(SeekFrom::Start(0))?;
    Ok(file)
}

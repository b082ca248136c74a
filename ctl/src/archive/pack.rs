//! Packs local files into an archive that every tar can read.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header, HeaderMode};

/// Archives a file or a directory tree under another name. Symlinks are stored as symlinks. Owners are not preserved, because uids differ
/// in the container. Entries of other file types are skipped, and their names are returned.
pub(crate) fn pack(path: &Path, name: &str, to: impl Write) -> io::Result<Vec<String>> {
    let mut builder = Builder::new(to);
    let mut skipped = Vec::new();
    let mut rest = vec![(path.to_owned(), PathBuf::from(name))];
    // The top-level path is followed even if it is a symlink, because the user named it.
    let mut top = Some(fs::metadata(path).map_err(with_path(path))?);
    while let Some((path, name)) = rest.pop() {
        let meta = match top.take() {
            Some(meta) => meta,
            None => fs::symlink_metadata(&path).map_err(with_path(&path))?,
        };
        let kind = meta.file_type();
        if kind.is_dir() {
            builder.append_data(&mut entry_header(&meta, EntryType::Directory), &name, io::empty())?;
            let inside = fs::read_dir(&path).map_err(with_path(&path))?;
            for entry in inside {
                let entry = entry.map_err(with_path(&path))?;
                rest.push((entry.path(), name.join(entry.file_name())));
            }
        } else if kind.is_symlink() {
            let link_target = fs::read_link(&path).map_err(with_path(&path))?;
            builder.append_link(&mut entry_header(&meta, EntryType::Symlink), &name, link_target)?;
        } else if kind.is_file() {
            let file = File::open(&path).map_err(with_path(&path))?;
            let content = ExactSizeReader {
                file,
                remaining: meta.len(),
            };
            let mut header = entry_header(&meta, EntryType::Regular);
            header.set_size(meta.len());
            builder
                .append_data(&mut header, &name, content)
                .map_err(with_path(&path))?;
        } else {
            skipped.push(format!(
                "{}: not a regular file, directory or link",
                path.display()
            ));
        }
    }
    builder.into_inner()?.flush()?;
    Ok(skipped)
}

fn entry_header(meta: &Metadata, kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata_in_mode(meta, HeaderMode::Complete);
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// Reads exactly the size that the tar header declares. A file that grows is truncated, and a file that shrinks is an error.
struct ExactSizeReader {
    file: File,
    remaining: u64,
}

impl Read for ExactSizeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let count = self.file.read(&mut buffer[..most])?;
        if count == 0 && most > 0 {
            return Err(io::Error::other("the file shrank while it was being read"));
        }
        self.remaining -= count as u64;
        Ok(count)
    }
}

fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let path = path.display().to_string();
    move |error| io::Error::new(error.kind(), format!("{path}: {error}"))
}

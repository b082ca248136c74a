//! The helper that `ctl cp` runs in a container, whose image may lack `tar`. It writes an archive to standard output or extracts
//! one from standard input.
//!
//! The monitor starts it like any exec process: in the container's namespaces and cgroup, with its IDs, capabilities, seccomp
//! filter and labels, and without host descriptors. The kernel therefore resolves symlinks and mounts as it does for the
//! container, and this code need not be trusted.
//!
//! | arguments | action |
//! |---|---|
//! | `is-directory PATH` | exits with 0 if the path is a directory, otherwise with 1 |
//! | `pack DIRECTORY NAME` | archives `NAME` in `DIRECTORY` recursively, without following symlinks |
//! | `unpack DIRECTORY [new]` | extracts an archive into `DIRECTORY`; with `new`, files get the current time |

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use base::error_chain;
use nix::libc;
use tar::{Archive, Builder, EntryType, Header, HeaderMode};

/// The I/O buffer size, which equals the capacity of a pipe.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum directory depth to pack. `ctl` unpacks no deeper, and each level holds a descriptor open.
const DEPTH_MAX: usize = 256;
/// The exit code of a failed copy, as in GNU tar.
const EXIT_FAILURE: u8 = 2;

/// Runs the command in `arguments` and prints errors to standard error.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let done = match arguments {
        [verb, path] if verb == "is-directory" => return ExitCode::from(u8::from(!Path::new(path).is_dir())),
        [verb, directory, name] if verb == "pack" => {
            // Bypass the standard library's stdout, which is line-buffered.
            let output = io::stdout().as_fd().try_clone_to_owned().map(File::from);
            let output = output.map(|output| io::BufWriter::with_capacity(BUFFER_BYTES, output));
            output.and_then(|output| pack(directory.as_ref(), name.as_ref(), output))
        }
        [verb, directory, rest @ ..] if verb == "unpack" && rest.iter().all(|word| word == "new") => {
            let times = if rest.is_empty() {
                MtimePolicy::Preserve
            } else {
                MtimePolicy::Now
            };
            let input = io::BufReader::with_capacity(BUFFER_BYTES, io::stdin());
            unpack(input, directory.as_ref(), times)
        }
        _ => Err(io::Error::other(
            "this node does not support the requested copy operation",
        )),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", error_chain(&error));
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MtimePolicy {
    Preserve,
    Now,
}

fn unpack(input: impl Read, directory: &Path, times: MtimePolicy) -> io::Result<()> {
    // Require an existing directory. Otherwise unpacking would create it, and a typo in the path would go unnoticed.
    if !fs::metadata(directory).map_err(with_path(directory))?.is_dir() {
        return Err(with_path(directory)(io::ErrorKind::NotADirectory.into()));
    }
    let mut archive = Archive::new(input);
    archive.set_preserve_mtime(times == MtimePolicy::Preserve);
    archive.unpack(directory)?;
    // Consume the trailing zeros; otherwise the sender would treat the early exit as a failure.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

/// Writes the archive. Like tar, skips unreadable entries and returns the first such error at the end.
fn pack(directory: &Path, name: &Path, output: impl Write) -> io::Result<()> {
    let mut builder = Builder::new(output);
    let (mut first, mut more) = (None, 0_u64);
    let mut open: Vec<(PathBuf, fs::ReadDir)> = Vec::new();
    let mut next = Some(Ok(name.to_owned()));
    while let Some(name) = next.take().or_else(|| next_entry(&mut open)) {
        let found = name.and_then(|name| Ok((read_entry(&directory.join(&name), open.len())?, name)));
        match found {
            Ok(((mut header, content), name)) => match content {
                Content::File(file) => {
                    let content = ExactReader(file.take(header.size()?));
                    let written = builder.append_data(&mut header, &name, content);
                    written.map_err(with_path(&directory.join(&name)))?;
                }
                Content::Link(leads_to) => builder.append_link(&mut header, &name, leads_to)?,
                Content::Directory(entries) => {
                    builder.append_data(&mut header, &name, io::empty())?;
                    open.push((name, entries));
                }
                Content::None => builder.append_data(&mut header, &name, io::empty())?,
            },
            Err(error) if first.is_none() => first = Some(error),
            Err(_) => more += 1,
        }
    }
    builder.into_inner()?.flush()?;
    match first {
        None => Ok(()),
        Some(error) if more == 0 => Err(error),
        Some(error) => Err(io::Error::other(format!(
            "{error}; {more} more entries were skipped"
        ))),
    }
}

/// Returns the next entry of the innermost directory that has one left.
fn next_entry(open: &mut Vec<(PathBuf, fs::ReadDir)>) -> Option<io::Result<PathBuf>> {
    loop {
        let (directory, entries) = open.last_mut()?;
        if let Some(entry) = entries.next() {
            return Some(
                entry
                    .map(|entry| directory.join(entry.file_name()))
                    .map_err(with_path(directory)),
            );
        }
        open.pop();
    }
}

enum Content {
    File(File),
    Link(PathBuf),
    Directory(fs::ReadDir),
    /// A device, socket or pipe. It gets an archive entry but is never opened.
    None,
}

fn read_entry(path: &Path, depth: usize) -> io::Result<(Header, Content)> {
    let meta = fs::symlink_metadata(path).map_err(with_path(path))?;
    let mut header = Header::new_gnu();
    header.set_metadata_in_mode(&meta, HeaderMode::Complete);
    let content = if meta.is_dir() && depth >= DEPTH_MAX {
        Err(io::Error::other(format!(
            "is more than {DEPTH_MAX} directories deep"
        )))
    } else if meta.is_dir() {
        fs::read_dir(path).map(Content::Directory)
    } else if meta.is_symlink() {
        fs::read_link(path).map(Content::Link)
    } else if meta.is_file() {
        // The file may have been replaced by a type whose open would block.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        File::options()
            .read(true)
            .custom_flags(flags)
            .open(path)
            .map(Content::File)
    } else {
        header.set_entry_type(EntryType::Fifo);
        Ok(Content::None)
    };
    Ok((header, content.map_err(with_path(path))?))
}

/// Reads exactly the size in the archive header. A file that grows is truncated, and a file that shrinks is an error.
struct ExactReader(io::Take<File>);

impl Read for ExactReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if self.0.limit() > 0 && !buffer.is_empty() => {
                Err(io::Error::other("the file shrank while it was being read"))
            }
            count => Ok(count),
        }
    }
}

fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error + '_ {
    move |error| {
        let path: PathBuf = path.components().collect(); // removes inner `./` components
        io::Error::new(error.kind(), format!("{}: {error}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;
    use std::time::{Duration, SystemTime};

    use super::*;

    fn pack_to_vec(directory: &Path, name: &str) -> (Vec<u8>, io::Result<()>) {
        let mut bytes = Vec::new();
        let done = pack(directory, name.as_ref(), &mut bytes);
        (bytes, done)
    }

    #[test]
    fn round_trip_preserves_content_mode_mtime_and_symlinks() {
        let [from, to, anew] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let long = format!("tree/{}", "n".repeat(200));
        fs::create_dir_all(from.path().join("tree/empty")).unwrap();
        fs::write(from.path().join(&long), "text").unwrap();
        let file = File::open(from.path().join(&long)).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o750)).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000))
            .unwrap();
        symlink("/etc", from.path().join("tree/out")).unwrap();
        let (bytes, done) = pack_to_vec(from.path(), "./tree");
        done.unwrap();
        unpack(bytes.as_slice(), to.path(), MtimePolicy::Preserve).unwrap();
        let meta = fs::metadata(to.path().join(&long)).unwrap();
        assert_eq!((meta.mode() & 0o777, meta.mtime(), meta.len()), (0o750, 1_000, 4));
        assert_eq!(
            fs::read_link(to.path().join("tree/out")).unwrap(),
            Path::new("/etc")
        );
        assert!(to.path().join("tree/empty").is_dir());
        unpack(bytes.as_slice(), anew.path(), MtimePolicy::Now).unwrap();
        assert!(fs::metadata(anew.path().join(&long)).unwrap().mtime() > 1_000);
    }

    #[test]
    fn socket_is_archived_and_excess_depth_is_reported() {
        let from = tempfile::tempdir().unwrap();
        let _socket = UnixListener::bind(from.path().join("socket")).unwrap();
        fs::create_dir_all(from.path().join("d/".repeat(DEPTH_MAX + 1))).unwrap();
        let (bytes, done) = pack_to_vec(from.path(), ".");
        assert!(
            done.unwrap_err()
                .to_string()
                .ends_with("is more than 256 directories deep")
        );
        let mut archive = Archive::new(bytes.as_slice());
        let entries = archive.entries().unwrap();
        let kinds: Vec<EntryType> = entries
            .map(|entry| entry.unwrap().header().entry_type())
            .collect();
        assert_eq!(kinds.iter().filter(|kind| kind.is_fifo()).count(), 1);
        assert_eq!(kinds.len(), DEPTH_MAX + 1);
    }

    #[test]
    fn missing_or_truncated_input_is_an_error() {
        let top = tempfile::tempdir().unwrap();
        assert!(
            pack_to_vec(top.path(), "./nothing")
                .1
                .unwrap_err()
                .to_string()
                .contains("/nothing: No such file")
        );
        fs::write(top.path().join("file"), [1; 4_000]).unwrap();
        let (bytes, _) = pack_to_vec(top.path(), "file");
        assert!(
            unpack(
                bytes.as_slice(),
                &top.path().join("nowhere"),
                MtimePolicy::Preserve
            )
            .is_err()
        );
        assert!(!top.path().join("nowhere").exists());
        assert!(unpack(&bytes[..2_000], top.path(), MtimePolicy::Preserve).is_err());
        let mut shrunk = ExactReader(File::open(top.path().join("file")).unwrap().take(5_000));
        assert!(io::copy(&mut shrunk, &mut io::sink()).is_err());
    }
}

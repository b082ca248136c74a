use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use proptest::prelude::*;
use tempfile::TempDir;

use super::blocks::{BLOCK_BYTES, CHUNK_BYTES};
use super::*;
use crate::test_trees::{describe, fill, list, open, set_default_acl, set_xattr, temporary};
use crate::tree::Time;
use crate::{Counts, Progress};

const SECRET: &[u8] = b"outside of the volume";

/// A source and a target, and a directory that symbolic links point to.
struct Trees {
    source: TempDir,
    target: TempDir,
    state: TempDir,
    outside: TempDir,
}

impl Trees {
    fn new() -> Self {
        let [source, target, state, outside] = [(); 4].map(|()| temporary());
        for name in ["a", "b"] {
            fs::write(outside.path().join(name), SECRET).unwrap();
        }
        Self {
            source,
            target,
            state,
            outside,
        }
    }

    /// Returns the file system's clock after it has advanced, so that all existing files are older.
    fn next_tick(&self) -> Time {
        let now = || {
            let found = tempfile::tempfile_in(self.state.path())
                .unwrap()
                .metadata()
                .unwrap();
            Time {
                seconds: found.ctime(),
                nanos: found.ctime_nsec().try_into().unwrap(),
            }
        };
        let start = now();
        std::iter::repeat_with(now).find(|time| *time > start).unwrap()
    }

    /// Runs the source's side of a pass.
    fn send(&self, output: &mut dyn Write) -> (Target, Counts) {
        let progress = Progress::default();
        let root = open(self.target.path()).into();
        let (target, mut index) = Target::open(root, self.state.path(), &progress).unwrap();
        let (source, settled) = (open(self.source.path()), Some(self.next_tick()));
        source::send_settled(source.as_fd(), settled, 1000, &mut index, output, &progress).unwrap();
        (target, progress.counts())
    }

    /// Runs a pass whose stream `interfere` can change. Returns the bytes of data that were sent.
    fn pass_with(&self, interfere: impl FnOnce(&mut Vec<u8>)) -> Result<u64, CopyError> {
        let mut stream = Vec::new();
        let (target, counts) = self.send(&mut stream);
        interfere(&mut stream);
        target.receive(&mut &stream[..], &|| u64::MAX, &Progress::default())?;
        Ok(counts.changed_bytes)
    }

    /// Runs a pass into a flat target that has space for five chunks.
    fn pass_into_small_target(&self) -> Result<(), CopyError> {
        let available = || {
            let files = fs::read_dir(self.target.path())
                .unwrap()
                .map(|it| it.unwrap().metadata().unwrap());
            let used = files.map(|file| file.blocks() * 512 / file.nlink()).sum();
            (5 * CHUNK_BYTES as u64).saturating_sub(used)
        };
        let mut stream = Vec::new();
        let (target, _) = self.send(&mut stream);
        target.receive(&mut &stream[..], &available, &Progress::default())
    }

    #[track_caller]
    fn synchronize(&self) -> u64 {
        let sent = self.pass_with(|_| {}).unwrap();
        assert_eq!(describe(self.target.path()), describe(self.source.path()));
        sent
    }

    fn write(&self, name: &str, offset: usize, data: &[u8]) {
        let path = self.source.path().join(name);
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        file.unwrap().write_all_at(data, offset as u64).unwrap();
    }
}

#[test]
fn every_kind_of_entry_is_copied() {
    let trees = Trees::new();
    fill(trees.source.path());
    set_xattr(&trees.source.path().join("empty"), "user.colour", b"blue");
    set_default_acl(trees.source.path());
    drop(std::os::unix::net::UnixListener::bind(trees.source.path().join("socket")).unwrap());
    trees.synchronize();
    let sparse = fs::metadata(trees.target.path().join("sparse")).unwrap();
    assert!(sparse.blocks() * 512 <= 30 * BLOCK_BYTES as u64);
    assert_eq!(trees.synchronize(), 0);
}

#[test]
fn renamed_file_needs_no_space_for_both_names() {
    // The old name is removed, reused for a short file, or reused for a sparse file.
    for successor_bytes in [None, Some(0), Some(3 * CHUNK_BYTES as u64)] {
        let trees = Trees::new();
        let path = |name: &str| trees.source.path().join(name);
        trees.write("current", 0, &vec![1; 3 * CHUNK_BYTES]);
        fs::hard_link(path("current"), path("link")).unwrap();
        trees.pass_into_small_target().unwrap();
        fs::rename(path("current"), path("archive")).unwrap();
        if let Some(bytes) = successor_bytes {
            File::create(path("current")).unwrap().set_len(bytes).unwrap();
        }
        let interrupted = trees.pass_into_small_target();
        assert!(
            matches!(interrupted, Err(CopyError::SpaceFreed)),
            "{interrupted:?}"
        );
        trees.pass_into_small_target().unwrap();
        assert_eq!(describe(trees.target.path()), describe(trees.source.path()));
    }
}

#[test]
fn tree_that_outgrows_the_target_fails_for_lack_of_space() {
    let trees = Trees::new();
    trees.write("b", 0, &vec![1; 3 * CHUNK_BYTES]);
    trees.pass_into_small_target().unwrap();
    trees.write("a", 0, &vec![2; 3 * CHUNK_BYTES]);
    assert!(trees.pass_into_small_target().unwrap_err().is_out_of_space());
}

#[test]
fn only_changed_blocks_are_sent() {
    let trees = Trees::new();
    trees.write("large", 0, &vec![1; 10 * CHUNK_BYTES + 5]);
    assert_eq!(trees.synchronize(), 10 * CHUNK_BYTES as u64 + 5);
    // A program can restore the mtime, but not the ctime.
    let file = open(&trees.source.path().join("large"));
    let mtime = file.metadata().unwrap().modified().unwrap();
    trees.write("large", 9 * CHUNK_BYTES - 1, b"xy");
    trees.write("large", 0, &[0; BLOCK_BYTES]);
    file.set_modified(mtime).unwrap();
    assert_eq!(trees.synchronize(), 2 * BLOCK_BYTES as u64);
}

#[test]
fn file_with_a_settled_stamp_is_not_opened_again() {
    let trees = Trees::new();
    trees.write("file", 0, b"data");
    trees.synchronize();
    let events = rustix::fs::inotify::init(rustix::fs::inotify::CreateFlags::NONBLOCK).unwrap();
    let flags = rustix::fs::inotify::WatchFlags::ACCESS;
    rustix::fs::inotify::add_watch(&events, trees.source.path().join("file"), flags).unwrap();
    let was_read = || rustix::io::read(&events, &mut [0; 1024][..]).is_ok();
    trees.pass_with(|_| {}).unwrap();
    assert!(!was_read());
    trees.write("file", 0, b"data");
    trees.pass_with(|_| {}).unwrap();
    assert!(was_read());
}

#[test]
fn interrupted_pass_continues_with_the_missing_data() {
    let trees = Trees::new();
    trees.write("large", 0, &vec![1; 4 * CHUNK_BYTES]);
    let cut = trees.pass_with(|stream| stream.truncate(3 * CHUNK_BYTES + CHUNK_BYTES / 2));
    assert!(matches!(cut, Err(CopyError::Stream(_))));
    assert_eq!(trees.synchronize(), CHUNK_BYTES as u64);
}

#[test]
fn damage_is_detected_and_repaired_by_the_next_pass() {
    let trees = Trees::new();
    trees.write("large", 0, &vec![1; CHUNK_BYTES]);
    let data = trees.pass_with(|stream| stream[CHUNK_BYTES / 2] ^= 2);
    assert!(matches!(data, Err(CopyError::Mismatch { aspect: "data", .. })));
    assert_eq!(trees.synchronize(), BLOCK_BYTES as u64);

    let hash = trees.pass_with(|stream| *stream.iter_mut().nth_back(100).unwrap() ^= 1);
    assert!(matches!(hash, Err(CopyError::Damaged { .. })));
    assert_eq!(trees.synchronize(), 0);

    fs::write(trees.target.path().join("stray"), "").unwrap();
    let name = trees.pass_with(|_| {});
    assert!(matches!(name, Err(CopyError::Mismatch { aspect: "name", .. })));
    trees.synchronize();
}

#[test]
fn source_that_does_not_fit_is_refused_before_any_write() {
    let trees = Trees::new();
    trees.write("file", 0, b"data");
    let mut stream = Vec::new();
    let (target, _) = trees.send(&mut stream);
    let received = target.receive(&mut &stream[..], &|| 999, &Progress::default());
    assert!(received.is_err_and(|error| error.is_out_of_space()));
    assert_eq!(list(trees.target.path()).len(), 1);
}

/// A change of the source. The paths come from a small set, so that changes collide.
#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, length: usize, byte: u8 },
    Resize(usize),
    Directory,
    Remove,
    LinkOutside(&'static str),
    HardLink(String),
    Rename(String),
    Mode(u32),
    Xattr(u8),
}

fn changes() -> impl Strategy<Value = Vec<(String, Change)>> {
    let path = || "[ab]|[ab]|a\\.|[ab]/[ab]|a/a/[ab]";
    let position = || {
        prop_oneof![
            0..3 * BLOCK_BYTES,
            CHUNK_BYTES - BLOCK_BYTES..CHUNK_BYTES + BLOCK_BYTES
        ]
    };
    let write = (position(), 1..10 * BLOCK_BYTES, 0..3u8);
    let change = prop_oneof![
        6 => write.prop_map(|(offset, length, byte)| Change::Write { offset, length, byte }),
        2 => position().prop_map(Change::Resize),
        2 => Just(Change::Directory),
        1 => Just(Change::Remove),
        2 => prop::sample::select(&["", "a"][..]).prop_map(Change::LinkOutside),
        3 => path().prop_map(Change::HardLink),
        2 => path().prop_map(Change::Rename),
        1 => (0..0o7777u32).prop_map(Change::Mode),
        1 => (0..3u8).prop_map(Change::Xattr),
    ];
    prop::collection::vec((path(), change), 0..8)
}

fn remove(path: &Path) {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path).unwrap(),
        Ok(_) => fs::remove_file(path).unwrap(),
        Err(_) => {}
    }
}

impl Trees {
    /// Makes the parents of a path directories.
    fn place(&self, name: &str) -> PathBuf {
        let mut path = self.source.path().to_owned();
        for part in name.split('/') {
            if path.is_symlink() || !path.is_dir() {
                remove(&path);
                fs::create_dir(&path).unwrap();
            }
            path.push(part);
        }
        path
    }

    /// Makes a path a regular file.
    fn file(&self, name: &str) -> File {
        let path = self.place(name);
        if path.is_symlink() || path.is_dir() {
            remove(&path);
        }
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .unwrap()
    }

    fn apply(&self, (name, change): &(String, Change)) {
        let path = self.place(name);
        match change {
            Change::Write { offset, length, byte } => {
                self.file(name)
                    .write_all_at(&vec![*byte; *length], *offset as u64)
                    .unwrap();
            }
            Change::Resize(size) => self.file(name).set_len(*size as u64).unwrap(),
            Change::Directory => drop(self.place(&format!("{name}/a"))),
            Change::Remove => remove(&path),
            Change::LinkOutside(target) => {
                remove(&path);
                symlink(self.outside.path().join(target), path).unwrap();
            }
            Change::HardLink(other) | Change::Rename(other)
                if name.starts_with(other) || other.starts_with(name) => {}
            Change::HardLink(other) => {
                self.file(other);
                remove(&path);
                fs::hard_link(self.place(other), path).unwrap();
            }
            Change::Rename(other) if fs::symlink_metadata(&path).is_ok() => {
                remove(&self.place(other));
                fs::rename(path, self.place(other)).unwrap();
            }
            Change::Rename(_) => {}
            Change::Mode(mode) => self
                .file(name)
                .set_permissions(fs::Permissions::from_mode(mode | 0o600))
                .unwrap(),
            Change::Xattr(value) => {
                self.file(name);
                set_xattr(&path, "user.value", &[*value]);
            }
        }
    }
}

/// Applies one change whenever the source writes to its stream, which it does in the middle of files.
struct ChangingStream<'a> {
    trees: &'a Trees,
    changes: std::slice::Iter<'a, (String, Change)>,
    bytes: Vec<u8>,
}

impl Write for ChangingStream<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.changes
            .by_ref()
            .take(2)
            .for_each(|change| self.trees.apply(change));
        self.bytes.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn trees_are_equal_after_a_quiet_pass(rounds in prop::collection::vec((changes(), changes(), any::<Option<u16>>()), 1..4)) {
        let trees = Trees::new();
        let outside = describe(trees.outside.path());
        for (round, (before, during, cut)) in rounds.iter().enumerate() {
            before.iter().for_each(|change| trees.apply(change));
            // This file is first in the walk, so changes fall between a listing and the reads of its entries.
            trees.write("0", 0, &vec![round as u8 + 1; 10 * BLOCK_BYTES]);
            let mut stream = ChangingStream { trees: &trees, changes: during.iter(), bytes: Vec::new() };
            let (target, _) = trees.send(&mut stream);
            let length = cut.map_or(stream.bytes.len(), |cut| (stream.bytes.len() * usize::from(cut)) >> 16);
            let received = target.receive(&mut &stream.bytes[..length], &|| u64::MAX, &Progress::default());
            prop_assert_eq!(received.is_ok(), cut.is_none(), "{:?}", received);
            for path in list(trees.target.path()) {
                let path = trees.target.path().join(path);
                prop_assert!(path.is_symlink() || path.is_dir() || !fs::read(path).unwrap().starts_with(&SECRET[..1]));
            }
        }
        trees.synchronize();
        prop_assert_eq!(describe(trees.outside.path()), outside);
    }
}

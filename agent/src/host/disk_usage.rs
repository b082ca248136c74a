//! Measures the disk usage of a volume. A container may change the files meanwhile, so every directory is opened beneath the volume's
//! root, without following links and without leaving its file system.
//!
//! As in the kubelet's walk, a file that is deleted but still open is not counted.

use std::collections::HashSet;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Stat, fstat, openat2, statat};
use rustix::io::Errno;

/// The unit of `st_blocks` (stat(2)), regardless of the file system's block size.
const BLOCK_BYTES: u64 = 512;
/// The maximum number of files in one walk, which keeps it within seconds. A larger volume cannot be measured.
const FILES_MAX: usize = 2_000_000;
/// The maximum total length of the queued directory paths, which bounds the memory of a walk.
const PENDING_BYTES_MAX: usize = 8 << 20;

/// The usage relative to a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitCheck {
    Within,
    Above,
    /// The files are too many or too deep to count. The counted ones are within the limit.
    Uncounted,
}

/// Bounds of a walk.
#[derive(Clone, Copy, Debug)]
struct WalkLimits {
    files: usize,
    pending_bytes: usize,
}

const BOUNDS: WalkLimits = WalkLimits {
    files: FILES_MAX,
    pending_bytes: PENDING_BYTES_MAX,
};

/// Checks whether the directories together use more than `limit` bytes. A missing directory counts as empty.
pub(crate) fn check_limit(directories: &[impl AsRef<Path>], limit: u64) -> io::Result<LimitCheck> {
    let mut left = limit;
    for directory in directories {
        let root = match File::open(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            root => root?,
        };
        match walk(root.as_fd(), left, BOUNDS)? {
            (LimitCheck::Within, taken) => left = left.saturating_sub(taken.bytes),
            (usage, _) => return Ok(usage),
        }
    }
    Ok(LimitCheck::Within)
}

/// The bytes that a volume uses, or `None` if it has too many files to count.
pub(crate) fn bytes_in(volume: &Path) -> io::Result<Option<u64>> {
    let (usage, taken) = walk(File::open(volume)?.as_fd(), u64::MAX, BOUNDS)?;
    Ok((usage != LimitCheck::Uncounted).then_some(taken.bytes))
}

/// The disk usage of files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub(crate) bytes: u64,
    /// Inodes.
    pub(crate) files: u64,
}

/// The total usage of the directories, within the bounds of a walk. A missing directory counts as empty.
pub(crate) fn total_usage(directories: &[impl AsRef<Path>]) -> io::Result<DiskUsage> {
    let mut all = DiskUsage::default();
    for directory in directories {
        let root = match File::open(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            root => root?,
        };
        let (_, taken) = walk(root.as_fd(), u64::MAX, BOUNDS)?;
        all.bytes = all.bytes.saturating_add(taken.bytes);
        all.files += taken.files;
    }
    Ok(all)
}

/// Accumulates usage. A file with several hard links counts once.
#[derive(Debug)]
struct UsageCounter {
    device: u64,
    usage: DiskUsage,
    links: HashSet<u64>,
}

impl UsageCounter {
    fn add(&mut self, stat: &Stat) {
        let directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        if !directory && stat.st_nlink > 1 && !self.links.insert(stat.st_ino) {
            return;
        }
        let blocks = u64::try_from(stat.st_blocks).unwrap_or(0);
        self.usage.files += 1;
        self.usage.bytes = self
            .usage
            .bytes
            .saturating_add(blocks.saturating_mul(BLOCK_BYTES));
    }
}

/// Returns the comparison with `limit` and the usage that was counted.
fn walk(root: BorrowedFd<'_>, limit: u64, bounds: WalkLimits) -> Result<(LimitCheck, DiskUsage), Errno> {
    let top = fstat(root)?;
    let mut count = UsageCounter {
        device: top.st_dev,
        usage: DiskUsage::default(),
        links: HashSet::new(),
    };
    count.add(&top);
    let mut files = 0;
    let mut pending = vec![c".".to_owned()];
    let mut pending_bytes = 1;
    let mut uncounted = false;
    while let Some(path) = pending.pop() {
        pending_bytes -= path.as_bytes().len();
        let mut directory = match open(root, &path) {
            Ok(directory) => directory,
            Err(error) if is_concurrent_change(error) => continue,
            // The path is longer than PATH_MAX.
            Err(Errno::NAMETOOLONG) => {
                uncounted = true;
                continue;
            }
            Err(error) => return Err(error),
        };
        while let Some(entry) = directory.read() {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            files += 1;
            if files > bounds.files {
                return Ok((LimitCheck::Uncounted, count.usage));
            }
            let stat = match statat(
                directory.fd()?,
                name,
                AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT,
            ) {
                Ok(stat) if stat.st_dev == count.device => stat,
                Ok(_) => continue, // another file system
                Err(error) if is_concurrent_change(error) => continue,
                Err(error) => return Err(error),
            };
            count.add(&stat);
            if count.usage.bytes > limit {
                return Ok((LimitCheck::Above, count.usage));
            }
            if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
                continue;
            }
            let bytes = [path.as_bytes(), b"/", name.to_bytes()].concat();
            pending_bytes += bytes.len();
            if pending_bytes > bounds.pending_bytes {
                return Ok((LimitCheck::Uncounted, count.usage));
            }
            // Names of directory entries have no NUL.
            pending.push(CString::new(bytes).map_err(|_| Errno::INVAL)?);
        }
    }
    let usage = match (count.usage.bytes > limit, uncounted) {
        (true, _) => LimitCheck::Above,
        (false, true) => LimitCheck::Uncounted,
        (false, false) => LimitCheck::Within,
    };
    Ok((usage, count.usage))
}

fn open(root: BorrowedFd<'_>, path: &CString) -> Result<Dir, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let below = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Dir::new(openat2(root, path, flags, Mode::empty(), below)?)
}

/// Whether an error means that the entry was removed or replaced during the walk. The next walk sees the change.
fn is_concurrent_change(error: Errno) -> bool {
    matches!(
        error,
        Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::AGAIN
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    const ALL: WalkLimits = WalkLimits {
        files: 1_000,
        pending_bytes: 10_000,
    };

    fn usage(volume: &Path, limit: u64, bounds: WalkLimits) -> LimitCheck {
        walk(File::open(volume).unwrap().as_fd(), limit, bounds)
            .unwrap()
            .0
    }

    #[test]
    fn nested_files_count_and_symlink_targets_do_not() {
        let temp = tempfile::tempdir().unwrap();
        let (volume, outside) = (temp.path().join("v"), temp.path().join("outside"));
        fs::create_dir_all(volume.join("a/b")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("large"), vec![1; 1 << 20]).unwrap();
        symlink(&outside, volume.join("directory")).unwrap();
        symlink(outside.join("large"), volume.join("file")).unwrap();
        assert_eq!(usage(&volume, 256 << 10, ALL), LimitCheck::Within);
        fs::write(volume.join("a/b/own"), vec![1; 512 << 10]).unwrap();
        assert_eq!(usage(&volume, 256 << 10, ALL), LimitCheck::Above);
        assert_eq!(check_limit(&[&volume], 256 << 10).unwrap(), LimitCheck::Above);
        assert_eq!(
            check_limit(&[&volume, &volume], 768 << 10).unwrap(),
            LimitCheck::Above,
            "together"
        );
        // A hard link is not counted twice.
        fs::hard_link(volume.join("a/b/own"), volume.join("again")).unwrap();
        assert_eq!(usage(&volume, 768 << 10, ALL), LimitCheck::Within);
        let bytes = bytes_in(&volume).unwrap().unwrap();
        assert!((512 << 10..768 << 10).contains(&bytes), "{bytes}");
    }

    #[test]
    fn holes_in_sparse_files_are_not_counted() {
        let temp = tempfile::tempdir().unwrap();
        let file = File::create(temp.path().join("sparse")).unwrap();
        file.set_len(1 << 30).unwrap();
        assert_eq!(usage(temp.path(), 1 << 20, ALL), LimitCheck::Within);
    }

    #[test]
    fn missing_volume_counts_as_empty() {
        let temp = tempfile::tempdir().unwrap();
        assert_eq!(
            check_limit(&[temp.path().join("none")], 0).unwrap(),
            LimitCheck::Within
        );
    }

    #[test]
    fn exceeding_the_walk_limits_reports_uncounted() {
        let temp = tempfile::tempdir().unwrap();
        for name in ["a", "b", "c"] {
            fs::create_dir(temp.path().join(name)).unwrap();
        }
        let limit = 1 << 30;
        assert_eq!(usage(temp.path(), limit, ALL), LimitCheck::Within);
        assert_eq!(
            usage(temp.path(), limit, WalkLimits { files: 2, ..ALL }),
            LimitCheck::Uncounted
        );
        let small = WalkLimits {
            pending_bytes: 5,
            ..ALL
        };
        assert_eq!(usage(temp.path(), limit, small), LimitCheck::Uncounted);
    }
}

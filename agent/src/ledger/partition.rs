//! Claims a partition of the machine's user ids and SELinux categories for a ledger.
//!
//! Several agents may run on one machine (`ctl dev up`). They share one directory, in which a symbolic link `N -> LEDGER` records the owner
//! of partition N. A claim lasts as long as its ledger exists, also while its agent is stopped, because containers keep running. Removing
//! the ledger frees the partition. Changes are made under a lock on the directory, which the kernel releases when the process exits.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};

use super::allocate::PARTITIONS;

use crate::host::durable::sync_dir;
use crate::host::files::{FileError, create_missing_dirs, file_error, remove_file};

/// The directory in which the agents of one machine claim their partitions.
pub const CLAIMS_DIR: &str = "/var/lib/bulkhead/.claims";

/// Attempts to lock the directory, which another process may remove meanwhile. That happens only when a whole cluster is removed.
const LOCK_TRIES: usize = 16;

/// The reason why no partition could be claimed.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] FileError),
    /// All partitions are claimed.
    #[error("all {PARTITIONS} partitions of this machine's user ids are claimed in {}", .directory.display())]
    Full {
        /// The directory of the claims.
        directory: PathBuf,
    },
}

/// Claims a partition for an existing ledger: its previous one unless another ledger has it, otherwise a free one.
pub(super) fn claim_partition(
    directory: &Path,
    ledger: &Path,
    before: Option<u32>,
) -> Result<u32, ClaimError> {
    let ledger = ledger.canonicalize().map_err(file_error("find", ledger))?;
    let _lock = lock(directory)?;
    let mut free = None;
    let mut first_own = None;
    for part in before
        .into_iter()
        .filter(|part| *part < PARTITIONS)
        .chain(0..PARTITIONS)
    {
        match partition_owner(directory, part)? {
            Some(holder) if holder == ledger => {
                first_own.get_or_insert(part);
            }
            Some(holder) if holder.exists() => {}
            _ if free.is_none() => free = Some(part),
            _ => {}
        }
        if first_own.is_some() || (free.is_some() && free == before) {
            break;
        }
    }
    if let Some(part) = first_own {
        return Ok(part);
    }
    let part = free.ok_or_else(|| ClaimError::Full {
        directory: directory.to_owned(),
    })?;
    let link = directory.join(part.to_string());
    remove_file(&link)?;
    symlink(&ledger, &link).map_err(file_error("create", &link))?;
    sync_dir(directory)?;
    Ok(part)
}

/// Creates and locks the directory. The lock is held only for a few file operations while an agent starts.
fn lock(directory: &Path) -> Result<Flock<File>, FileError> {
    for _ in 0..LOCK_TRIES {
        create_missing_dirs(directory, 0o700)?;
        let opened = File::open(directory).map_err(file_error("open", directory))?;
        let locked = Flock::lock(opened, FlockArg::LockExclusive)
            .map_err(|(_, error)| file_error("lock", directory)(error.into()))?;
        // `ctl dev down` removes the directory when it is empty, so the path may now refer to a different directory than the locked one.
        let inode = locked.metadata().map_err(file_error("stat", directory))?.ino();
        if fs::metadata(directory).is_ok_and(|meta| meta.ino() == inode) {
            return Ok(locked);
        }
    }
    let source = io::ErrorKind::ResourceBusy.into();
    Err(file_error("lock", directory)(source))
}

fn partition_owner(directory: &Path, part: u32) -> Result<Option<PathBuf>, FileError> {
    let link = directory.join(part.to_string());
    match fs::read_link(&link) {
        Ok(holder) => Ok(Some(holder)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", &link)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ledger_keeps_its_own_partition() {
        let top = tempfile::tempdir().unwrap();
        let claims = top.path().join("claims");
        let ledger = |name: &str| {
            let path = top.path().join(name);
            fs::write(&path, "").unwrap();
            path
        };
        let (a, b, c) = (ledger("a"), ledger("b"), ledger("c"));
        assert_eq!(claim_partition(&claims, &a, None).unwrap(), 0);
        assert_eq!(claim_partition(&claims, &b, None).unwrap(), 1);
        assert_eq!(claim_partition(&claims, &a, Some(0)).unwrap(), 0);
        // The partition of a removed ledger is free.
        fs::remove_file(&a).unwrap();
        assert_eq!(claim_partition(&claims, &b, Some(1)).unwrap(), 1);
        assert_eq!(claim_partition(&claims, &c, None).unwrap(), 0);
        // A ledger whose partition was taken meanwhile gets another one.
        let a = ledger("a");
        assert_eq!(claim_partition(&claims, &a, Some(0)).unwrap(), 2);
        // After the directory is removed, each ledger claims its previous partition again.
        fs::remove_dir_all(&claims).unwrap();
        assert_eq!(claim_partition(&claims, &b, Some(1)).unwrap(), 1);
        assert_eq!(claim_partition(&claims, &a, Some(2)).unwrap(), 2);
    }

    #[test]
    fn claim_fails_when_all_partitions_are_taken() {
        let top = tempfile::tempdir().unwrap();
        for part in 0..PARTITIONS {
            let path = top.path().join(format!("ledger-{part}"));
            fs::write(&path, "").unwrap();
            assert_eq!(
                claim_partition(&top.path().join("claims"), &path, None).unwrap(),
                part
            );
        }
        let path = top.path().join("one-more");
        fs::write(&path, "").unwrap();
        let refused = claim_partition(&top.path().join("claims"), &path, None);
        assert!(matches!(refused, Err(ClaimError::Full { .. })));
    }
}

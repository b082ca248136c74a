//! Verifies the ledger file when it is opened, and replaces a damaged file with an empty one.
//!
//! redb stores an XXH3 checksum of every page in the page's parent, but verifies checksums only after a crash. The ledger has them
//! verified at every start. This needs no format of its own, so it also covers the files of earlier releases.
//!
//! A damaged file is renamed, and then a new one is created. A crash in between leaves no ledger, which the next start treats
//! like an empty one. `pod::state::recover` refills an empty ledger.

use std::any::Any;
use std::fs;
use std::io;
use std::panic;
use std::path::{Path, PathBuf};

use redb::{Database, DatabaseError, StorageError};

use super::LedgerError;

/// The size of redb's page cache. The ledger of a node without finished pods has a few hundred kilobytes.
const CACHE_BYTES: usize = 512 << 10;

/// A ledger file that failed verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The verification error.
    pub reason: String,
    /// The new path of the damaged file. Only the most recent damaged file is kept.
    pub moved_to: PathBuf,
}

/// Opens and verifies the database. Returns an empty database and the damage if verification failed.
pub(super) fn open(path: &Path) -> Result<(Database, Option<Damage>), LedgerError> {
    // Catch panics: parts of redb's header have no checksum, and redb asserts some of their values.
    let reason = match panic::catch_unwind(|| open_verified(path)) {
        Ok(Ok(database)) => return Ok((database, None)),
        Ok(Err(DatabaseError::DatabaseAlreadyOpen)) => {
            let path = path.display().to_string();
            return Err(LedgerError::InUse { path });
        }
        Ok(Err(error)) if is_damage(&error) => error.to_string(),
        Ok(Err(error)) => return Err(error.into()),
        Err(payload) => panic_message(&*payload),
    };
    let moved_to = path.with_extension("redb.damaged");
    fs::rename(path, &moved_to).map_err(|source| LedgerError::SetAside {
        path: path.display().to_string(),
        source,
    })?;
    tracing::error!(reason, moved_to = %moved_to.display(), "the ledger is damaged; rebuilding it");
    Ok((create(path)?, Some(Damage { reason, moved_to })))
}

fn create(path: &Path) -> Result<Database, DatabaseError> {
    // `Database::check_integrity` would come too late: a plain open follows unverified pages, and can loop forever in them.
    Database::builder()
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true)
        .create(path)
}

fn open_verified(path: &Path) -> Result<Database, DatabaseError> {
    let was_empty = fs::metadata(path).is_ok_and(|file| file.len() == 0);
    // Open the database first, which takes its lock, so that a file that another agent is just creating is not reported as damaged.
    let database = create(path)?;
    if was_empty {
        return Err(StorageError::Corrupted("the file is empty".to_owned()).into());
    }
    Ok(database)
}

/// Distinguishes bad contents from conditions that a new file would not fix, such as a full disk or missing permissions.
fn is_damage(error: &DatabaseError) -> bool {
    match error {
        DatabaseError::Storage(StorageError::Io(error)) => {
            matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) || matches!(
                error.raw_os_error(),
                Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN)
            )
        }
        // Every release has written the current redb format, so an older format version is a damaged header.
        DatabaseError::Storage(StorageError::Corrupted(_)) | DatabaseError::UpgradeRequired(_) => true,
        _ => false,
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
    format!("redb cannot read the file: {}", message.unwrap_or("it panicked"))
}

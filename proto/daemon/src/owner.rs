//! Lets root run subcommands for an unprivileged service, so that the service's user owns the files that they create.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Gid, Uid, setegid, seteuid};

/// If the process is root and another user owns `directory`, runs `work` as that user. A symlink that the service has placed there then
/// cannot redirect a write to root's files.
pub async fn run_as_owner<T>(directory: &Path, work: impl Future<Output = T>) -> io::Result<T> {
    let owner = match fs::metadata(directory) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => None,
        found => Some(found?).filter(|found| found.uid() != 0),
    };
    let Some(owner) = owner.filter(|_| Uid::effective().is_root()) else {
        return Ok(work.await);
    };
    // The ids change for all threads (nptl(7)), so every thread creates files as that user.
    setegid(Gid::from_raw(owner.gid()))?;
    seteuid(Uid::from_raw(owner.uid()))?;
    let done = work.await;
    seteuid(Uid::from_raw(0))?;
    setegid(Gid::from_raw(0))?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::chown;

    #[test]
    fn files_created_by_root_belong_to_the_directory_owner() {
        if !Uid::effective().is_root() {
            return; // only root can change a directory's owner
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let directory = tempfile::tempdir().unwrap();
        chown(directory.path(), Some(12_345), Some(12_346)).unwrap();
        let file = directory.path().join("made");
        let working = run_as_owner(directory.path(), async { fs::write(&file, "") });
        runtime.block_on(working).unwrap().unwrap();
        let made = fs::metadata(&file).unwrap();
        assert_eq!((made.uid(), made.gid()), (12_345, 12_346));
        assert!(Uid::effective().is_root());
    }
}

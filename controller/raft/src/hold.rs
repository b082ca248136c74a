//! The hold on the schema level, which lets an upgraded cluster return to its previous release.
//!
//! The hold is a file on a member, and not a part of the replicated state, because an operator must set it while the previous release
//! still runs. Only the file's existence counts, so its content, owner and mode do not matter.

use std::path::Path;
use std::{fs, io};

/// Whether the hold's file exists. A failed check counts as a hold, because raising the level cannot be undone.
pub(crate) fn is_set(file: &Path) -> bool {
    match fs::symlink_metadata(file) {
        Ok(_) => true,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => false,
        Err(cause) => {
            tracing::warn!(file = %file.display(), error = %cause, "failed to check for the file; holding the schema level");
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_file_releases_the_hold() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("hold");
        assert!(!is_set(&file));
        fs::write(&file, "").unwrap();
        assert!(is_set(&file));
        assert!(is_set(&file.join("below")), "the check fails with ENOTDIR");
    }
}

//! Transient errors: the host temporarily lacks a resource, and the same call may succeed later. Callers must not base a decision
//! on such an error, especially a permanent one.

use std::io;
use std::path::Path;

use nix::libc;

/// Whether the error is transient, so that a retry may succeed.
pub fn passes(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(passes_errno)
}

pub(crate) fn passes_errno(errno: i32) -> bool {
    matches!(
        errno,
        libc::EMFILE
            | libc::ENFILE
            | libc::ENOMEM
            | libc::ENOBUFS
            | libc::EAGAIN
            | libc::EINTR
            | libc::ENOSPC
            | libc::EDQUOT
            | libc::ETXTBSY
    )
}

/// Reads a file. Returns `None` if it is missing or permanently unreadable; only transient errors are returned as errors.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if passes(&error) => Err(error),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_files_passes_and_a_missing_one_does_not() {
        let error = io::Error::from_raw_os_error;
        assert!(passes(&error(libc::EMFILE)) && !passes(&error(libc::ENOENT)));
        assert!(!passes(&io::Error::other("words")));
        assert_eq!(read("/no/such/file".as_ref()).unwrap(), None);
    }
}

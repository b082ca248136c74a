//! Transient errors: the host temporarily lacks a resource, and the same call may succeed later. Callers must not base a decision
//! on such an error, especially a permanent one.

use std::io;
use std::path::Path;

use nix::libc;

/// Whether the error is transient, so that a retry may succeed.
pub fn is_transient(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(is_transient_errno)
}

pub(crate) fn is_transient_errno(errno: i32) -> bool {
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
pub fn read_if_available(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if is_transient(&error) => Err(error),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emfile_is_transient_and_enoent_is_not() {
        let error = io::Error::from_raw_os_error;
        assert!(is_transient(&error(libc::EMFILE)) && !is_transient(&error(libc::ENOENT)));
        assert!(!is_transient(&io::Error::other("words")));
        assert_eq!(read_if_available("/no/such/file".as_ref()).unwrap(), None);
    }
}

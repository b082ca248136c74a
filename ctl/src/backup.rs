//! Backups as `ctl` reads them. The crate `backup` has the file format.

pub(crate) mod check;
pub(crate) mod credentials;
pub(crate) mod s3;
pub(crate) mod volumes;

use std::path::Path;

use backup::key::KeyFileError;
use seal::Key;

use crate::error::CtlError;
use crate::output::Output;

/// Reads a key file, and warns if other users can read it too.
pub(crate) fn read_key(path: &Path, out: &mut Output) -> Result<Key, CtlError> {
    let key = backup::key::read(path, |warning| out.note(format_args!("warning: {warning}")));
    key.map_err(key_error)
}

pub(crate) fn key_error(error: KeyFileError) -> CtlError {
    let message = error.to_string();
    match error {
        KeyFileError::Io { source, .. } => CtlError::io(message)(source),
        KeyFileError::Invalid { .. } => CtlError::rejected(message),
    }
}

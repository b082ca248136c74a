//! The errors of `ctl cluster apply`, and a size-limited read that returns them.

use std::io::{self, Read};
use std::path::Path;

use client::error::CtlError;

/// Why a cluster file cannot be applied. Each line of the message is a separate error.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum ProvisionError {
    /// The file or the release is invalid, or the change would be unsafe.
    #[error("{}", .0.join("\n"))]
    Refused(Vec<String>),
    /// The SSH connection could not be opened, was closed, or timed out.
    #[error("{}", prefix_lines(.host, .message))]
    Connection { host: String, message: String },
    /// An operation failed on a host. Its session is still usable.
    #[error("{}", prefix_lines(.host, .message))]
    Operation { host: String, message: String },
    #[error("the upgrade failed, and the cluster runs its previous release")]
    RolledBack,
    /// An operation failed on the workstation.
    #[error(transparent)]
    Local(#[from] CtlError),
    #[error("{}", Vec::from_iter(.0.iter().map(Self::to_string)).join("\n"))]
    Several(Vec<ProvisionError>),
}

impl ProvisionError {
    pub(crate) fn is_connection(&self) -> bool {
        match self {
            Self::Several(errors) => errors.iter().any(Self::is_connection),
            error => matches!(error, Self::Connection { .. }),
        }
    }

    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self::Refused(vec![message.into()])
    }
}

/// Returns all values, or all errors.
pub(crate) fn collect<T>(results: Vec<Result<T, ProvisionError>>) -> Result<Vec<T>, ProvisionError> {
    let mut errors = Vec::new();
    let values = results
        .into_iter()
        .filter_map(|result| result.map_err(|error| errors.push(error)).ok())
        .collect();
    match errors.is_empty() {
        true => Ok(values),
        false => Err(ProvisionError::Several(errors)),
    }
}

/// Reads a file of at most `limit` bytes.
pub(crate) fn read_file(path: &Path, limit: u64) -> Result<Vec<u8>, CtlError> {
    let read = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?
            .take(limit + 1)
            .read_to_end(&mut bytes)?;
        match bytes.len() as u64 > limit {
            true => Err(io::Error::other(format!("it is larger than {limit} bytes"))),
            false => Ok(bytes),
        }
    };
    read().map_err(CtlError::io(format!("cannot read {}", path.display())))
}

fn prefix_lines(host: &str, message: &str) -> String {
    let lines = message.lines().map(str::trim).filter(|line| !line.is_empty());
    Vec::from_iter(lines.map(|line| format!("{host}: {}", line.trim_start_matches("error: ")))).join("\n")
}

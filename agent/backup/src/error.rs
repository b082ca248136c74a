//! The failures of a job, each with the next step for the user.

use std::io;
use std::path::Path;

use agent_transfer::tree::{self, TreeError};
use base::error_chain;
use rustic_core::RusticError;
use tonic::Code;

/// A failed job. Causes are strings, because several threads may report the same failure.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    S3(#[from] s3_client::Error),
    #[error("the backup directory {path} does not exist on the node; create or mount it")]
    NoDirectory { path: String },
    #[error(
        "the symbolic link {path} leads to a system directory or to files that are not backups; correct the link, or replace it with a bind mount"
    )]
    Link { path: String },
    #[error("the backup disk is not mounted: {cause}; mount it, then try again")]
    NotMounted { cause: String },
    #[error(
        "{cause}; check that the backup disk is mounted and that the location is correct. \
         To continue without the earlier backups, delete and recreate the BackupRepository"
    )]
    UnexpectedLocation { cause: String },
    #[error("{cause}")]
    File { cause: String },
    #[error("{cause}; free space there or enlarge it, then try again")]
    NoSpace { cause: String },
    #[error("{cause}; free space there or enlarge it, then try again")]
    LocationFull { cause: String },
    #[error("the repository was repaired, because {cause}; repeat the backup")]
    Repaired { cause: String },
    #[error(
        "the password does not open the repository; set RESTIC_PASSWORD to the one that it was created with"
    )]
    Password,
    #[error(
        "the repository is damaged: {cause}; run `restic check --read-data` on it, or use another snapshot"
    )]
    Damaged { cause: String },
    #[error(
        "there is no backup at {path}; check the location, and list its snapshots with `ctl volume list`"
    )]
    NoRepository { path: String },
    #[error("the snapshot `{id}` does not exist or is ambiguous; list the snapshots with `ctl volume list`")]
    NoSnapshot { id: String },
    #[error(
        "the repository is locked by {holder}; wait for that process, or run `restic unlock` if it has exited"
    )]
    Locked { holder: String },
    #[error("the job has lost its lock on the repository; try again")]
    LockLost,
    #[error(
        "copying the recently changed files {cause}, so the pods were resumed and no snapshot was made; \
         {remedy}, keep volumes on XFS or btrfs, or use the consistency Live with hooks"
    )]
    Capture { cause: String, remedy: &'static str },
    #[error("failed to freeze or thaw a pod: {cause}; try again, or use the consistency Live")]
    Freeze { cause: String },
    #[error("the job exceeds the limit of {limit} {unit}; use restic directly for this repository")]
    Limit { limit: u64, unit: &'static str },
    #[error("{cause}")]
    Confinement { cause: String },
    #[error("invalid backup job: {cause}")]
    Invalid { cause: String },
    #[error("the job was cancelled")]
    Cancelled,
}

impl Error {
    /// The gRPC code. The controller repeats a job that fails with UNAVAILABLE, and a backup for much longer after ABORTED.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::S3(error) if error.is_transient() => Code::Unavailable,
            Self::Locked { .. } => Code::Aborted,
            Self::LockLost | Self::Freeze { .. } | Self::Repaired { .. } | Self::Cancelled => {
                Code::Unavailable
            }
            Self::Damaged { .. } => Code::DataLoss,
            Self::NoRepository { .. } | Self::NoSnapshot { .. } => Code::NotFound,
            Self::Invalid { .. } => Code::InvalidArgument,
            Self::S3(_)
            | Self::NoDirectory { .. }
            | Self::Link { .. }
            | Self::NotMounted { .. }
            | Self::UnexpectedLocation { .. }
            | Self::File { .. }
            | Self::NoSpace { .. }
            | Self::LocationFull { .. }
            | Self::Password
            | Self::Confinement { .. }
            | Self::Capture { .. }
            | Self::Limit { .. } => Code::FailedPrecondition,
        }
    }

    pub(crate) fn is_location_full(&self) -> bool {
        matches!(self, Self::LocationFull { .. }) || matches!(self, Self::S3(error) if error.is_bucket_full())
    }

    pub(crate) fn check_limit(amount: u64, limit: u64, unit: &'static str) -> Result<(), Self> {
        match amount <= limit {
            true => Ok(()),
            false => Err(Self::Limit { limit, unit }),
        }
    }

    pub(crate) fn damaged(cause: impl ToString) -> Self {
        Self::Damaged {
            cause: cause.to_string(),
        }
    }

    pub(crate) fn invalid(cause: impl ToString) -> Self {
        Self::Invalid {
            cause: cause.to_string(),
        }
    }

    pub(crate) fn file(action: &str, path: &Path, error: impl Into<io::Error>) -> Self {
        let error = error.into();
        let cause = format!("failed to {action} {}: {error}", path.display());
        match tree::is_out_of_space(&error) {
            true => Self::NoSpace { cause },
            false => Self::File { cause },
        }
    }
}

/// Separates damaged content, which a job may work around, from a failure to reach the location.
pub(crate) fn damage_as_none<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Damaged { cause }) => {
            tracing::debug!(%cause, "skipping damaged content");
            Ok(None)
        }
        result => result.map(Some),
    }
}

impl From<TreeError> for Error {
    fn from(error: TreeError) -> Self {
        let cause = error_chain(&error);
        match error.is_out_of_space() {
            true => Self::NoSpace { cause },
            false => Self::File { cause },
        }
    }
}

/// Failures of the storage and of the volume reach the `Tracker` first. The remaining ones concern the repository's content.
impl From<Box<RusticError>> for Error {
    fn from(error: Box<RusticError>) -> Self {
        // The rest of the line is meant for rustic's developers.
        let line = error.display_log();
        let message = line.split(" (kind: ").next().unwrap_or_default();
        Self::damaged(message.trim_start_matches("Error: ").trim_end_matches('.'))
    }
}

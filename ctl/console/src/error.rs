//! The error of a call or stream, as the browser receives it.

use client::cluster::format_connection_error;
use client::error::{self, CtlError};
use model::read::{ManifestError, ManifestErrors};
use serde::Serialize;
use tonic::{Code, Status};

/// Selects the state that a page shows.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ErrorCode {
    Forbidden,
    NotFound,
    Invalid,
    Conflict,
    Unavailable,
    Limit,
    Failed,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct ApiError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    pub(crate) problems: Vec<Problem>,
}

/// An error or warning at a position in a manifest.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Problem {
    pub(crate) line: u32,
    column: u32,
    path: String,
    message: String,
}

impl ApiError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            problems: Vec::new(),
        }
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        if std::error::Error::source(&status).is_some() {
            let cause = format_connection_error(&status);
            return Self::new(
                ErrorCode::Unavailable,
                format!("the connection to the cluster failed: {cause}"),
            );
        }
        let code = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => ErrorCode::Forbidden,
            Code::NotFound => ErrorCode::NotFound,
            Code::InvalidArgument => ErrorCode::Invalid,
            Code::Aborted | Code::AlreadyExists => ErrorCode::Conflict,
            Code::Unavailable | Code::DeadlineExceeded => ErrorCode::Unavailable,
            Code::ResourceExhausted => ErrorCode::Limit,
            _ => ErrorCode::Failed,
        };
        Self::new(code, error::status_messages(&status).join("\n"))
    }
}

impl From<CtlError> for ApiError {
    fn from(error: CtlError) -> Self {
        let code = match error {
            CtlError::Unreachable { .. } => ErrorCode::Unavailable,
            _ => ErrorCode::Failed,
        };
        Self::new(code, error.to_string())
    }
}

impl From<serde_json::Error> for ApiError {
    fn from(error: serde_json::Error) -> Self {
        Self::new(ErrorCode::Invalid, format!("invalid request: {error}"))
    }
}

impl From<ManifestErrors> for ApiError {
    fn from(errors: ManifestErrors) -> Self {
        let count = errors.errors.len() + errors.more;
        let plural = if count == 1 { "" } else { "s" };
        Self {
            problems: errors.errors.into_iter().map(Problem::from).collect(),
            ..Self::new(
                ErrorCode::Invalid,
                format!("the manifest has {count} error{plural}"),
            )
        }
    }
}

impl From<ManifestError> for Problem {
    fn from(error: ManifestError) -> Self {
        Self {
            line: error.line,
            column: error.column,
            path: error.path,
            message: error.message,
        }
    }
}

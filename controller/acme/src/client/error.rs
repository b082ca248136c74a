//! The failures of an exchange with a CA. Their messages become part of a status.

use http::StatusCode;
use outbound::RetryAfter;

use super::messages::Problem;

/// Why a registration, an order or a query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot reach the CA at {server}: {cause}")]
    Unreachable { server: String, cause: String },
    #[error("the CA responded with status {}: {problem}", status.as_u16())]
    Problem {
        status: StatusCode,
        problem: Problem,
        retry_after: Option<RetryAfter>,
    },
    #[error("the CA's response is not valid: {0}")]
    Malformed(String),
    /// The order or the registration cannot succeed.
    #[error("{0}")]
    Rejected(String),
    /// The work has stopped for a reason that is likely to pass, and can be continued.
    #[error("{0}")]
    Interrupted(String),
}

impl Error {
    /// Whether the same request may succeed later. The order then stays valid.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Malformed(_) | Self::Interrupted(_) => true,
            Self::Problem { status, .. } => {
                status.is_server_error() || self.is_rate_limit() || self.is_problem("badNonce")
            }
            Self::Rejected(_) => false,
        }
    }

    /// RFC 8555, section 6.6.
    pub(crate) fn is_rate_limit(&self) -> bool {
        matches!(self, Self::Problem { status, .. } if *status == StatusCode::TOO_MANY_REQUESTS)
            || self.is_problem("rateLimited")
    }

    /// Whether the CA has reported this error type of RFC 8555, section 6.7.
    pub(crate) fn is_problem(&self, name: &str) -> bool {
        matches!(self, Self::Problem { problem, .. } if problem.name() == name)
    }

    /// Returns the seconds that the CA wants the client to wait.
    pub(crate) fn retry_after(&self, now: i64) -> Option<i64> {
        match self {
            Self::Problem { retry_after, .. } => retry_after.map(|after| after.seconds_from(now)),
            _ => None,
        }
    }
}

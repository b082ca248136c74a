//! Converts Raft errors to gRPC statuses.

use tonic::Status;

use crate::raft::{ProposeError, ReadError};

/// Converts the error of a read that no quorum confirmed.
pub(crate) fn from_read_error(cause: ReadError) -> Status {
    Status::unavailable(cause.to_string())
}

/// Converts the error of a proposal that got no reply.
pub(crate) fn from_propose_error(cause: ProposeError) -> Status {
    match cause {
        ProposeError::TooLarge { .. } => Status::invalid_argument(cause.to_string()),
        ProposeError::Level { .. } => Status::failed_precondition(cause.to_string()),
        ProposeError::NearlyFull { .. } | ProposeError::Overloaded => {
            Status::resource_exhausted(cause.to_string())
        }
        ProposeError::NoLeader | ProposeError::Unknown { .. } | ProposeError::Stopped { .. } => {
            Status::unavailable(cause.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_cluster_without_a_leader_is_unavailable() {
        assert_eq!(from_read_error(ReadError::NoLeader).code(), Code::Unavailable);
        let status = from_propose_error(ProposeError::NoLeader);
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("no controller leads"));
    }
}

//! Converts Raft errors to gRPC statuses.

use tonic::Status;

use crate::{ProposeError, ReadError};

impl From<ReadError> for Status {
    fn from(cause: ReadError) -> Self {
        Status::unavailable(cause.to_string())
    }
}

impl From<ProposeError> for Status {
    fn from(cause: ProposeError) -> Self {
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
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_cluster_without_a_leader_is_unavailable() {
        assert_eq!(Status::from(ReadError::NoLeader).code(), Code::Unavailable);
        let status = Status::from(ProposeError::NoLeader);
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("no controller leads"));
    }
}

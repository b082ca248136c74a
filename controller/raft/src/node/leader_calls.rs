//! The proposals and read indexes that a member executes as the leader.

use std::sync::Arc;
use std::time::Duration;

use identity::MemberId;
use openraft::ReadPolicy;
use openraft::errors::{ChangeMembershipError, ClientWriteError, LinearizableReadError, RaftError};
use proto::state::v1::CommandReply;

use super::Node;
use crate::forward::COMMAND_BYTES_MAX;
use crate::store::Dir;
use crate::types::{LogId, Proposal, Types};

/// The leader's timeout for a proposal. After it the outcome is unknown, and the proposer retries.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// KiB of proposals in flight at the leader. Further proposals wait, and are rejected after a timeout.
pub(super) const PROPOSALS_KIB_MAX: u32 = 64 << 10;
const _: () = assert!(
    PROPOSALS_KIB_MAX as usize > COMMAND_BYTES_MAX / 1024,
    "the largest one fits"
);

/// The leader's result, or a redirect to another member.
pub(crate) enum LeaderResult<T> {
    Leader(T),
    NotLeader(Option<MemberId>),
}

/// Why the leader did not complete a call.
#[derive(Debug)]
pub(crate) enum LeaderError {
    /// The call may still take effect.
    Unknown(String),
    /// The call is invalid.
    Invalid(String),
    /// Too many proposals are in flight; the call had no effect.
    Overloaded,
    /// The disk is nearly full; the call had no effect.
    NearlyFull(String),
    /// Raft has stopped on this member.
    Stopped(String),
}

impl<D: Dir> Node<D> {
    /// On the leader, commits encoded commands as one entry and returns a reply for each.
    pub(crate) async fn propose_as_leader(
        &self,
        commands: Vec<Vec<u8>>,
    ) -> Result<LeaderResult<Vec<CommandReply>>, LeaderError> {
        if let Some(full) = self.nearly_full() {
            return Err(LeaderError::NearlyFull(full.to_string()));
        }
        if let Some(full) = self.inner.full_majority.load_full() {
            return Err(LeaderError::NearlyFull(Arc::unwrap_or_clone(full)));
        }
        let count = commands.len();
        let proposal = Proposal::from_commands(commands);
        if proposal.0.len() > COMMAND_BYTES_MAX || count == 0 {
            return Err(LeaderError::Invalid(format!(
                "an entry of {} bytes",
                proposal.0.len()
            )));
        }
        let kib = (proposal.0.len() / 1024 + 1) as u32;
        let permits = tokio::time::timeout(LEADER_TIMEOUT, self.inner.proposals.acquire_many(kib)).await;
        let Ok(Ok(_permits)) = permits else {
            return Err(LeaderError::Overloaded);
        };
        match with_leader_timeout(self.raft().client_write(proposal)).await? {
            Ok(response) if response.data.0.len() == count => Ok(LeaderResult::Leader(response.data.0)),
            Ok(response) => Err(LeaderError::Stopped(format!(
                "{count} commands were applied with {} answers",
                response.data.0.len()
            ))),
            Err(cause) => map_write_error(cause),
        }
    }

    /// On the leader, returns the index that a linearizable read must wait for.
    pub(crate) async fn read_index_as_leader(&self) -> Result<LeaderResult<u64>, LeaderError> {
        Ok(match self.read_log_id_as_leader().await? {
            LeaderResult::Leader(id) => LeaderResult::Leader(id.index),
            LeaderResult::NotLeader(leader) => LeaderResult::NotLeader(leader),
        })
    }

    async fn read_log_id_as_leader(&self) -> Result<LeaderResult<LogId>, LeaderError> {
        match with_leader_timeout(self.raft().get_read_linearizer(ReadPolicy::ReadIndex)).await? {
            Ok(linearizer) => Ok(LeaderResult::Leader(*linearizer.read_log_id().log_id())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Ok(LeaderResult::NotLeader(forward.leader_id))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(cause))) => {
                Err(LeaderError::Unknown(cause.to_string()))
            }
            Err(RaftError::Fatal(cause)) => Err(LeaderError::Stopped(cause.to_string())),
        }
    }

    /// Confirms leadership with a quorum and returns the read index. A partitioned leader cannot otherwise know that it was deposed.
    pub async fn confirm_leadership(&self) -> Option<u64> {
        match self.read_index_as_leader().await {
            Ok(LeaderResult::Leader(index)) => Some(index),
            Ok(LeaderResult::NotLeader(_)) | Err(_) => None,
        }
    }

    /// Confirms with a quorum that this member leads in `term`, so that none of its committed entries is from a later term.
    pub(crate) async fn is_leader_in_term(&self, term: u64) -> bool {
        // The read log id is always from the leader's own term, at least its initial blank entry.
        matches!(self.read_log_id_as_leader().await, Ok(LeaderResult::Leader(id)) if id.leader_id.term == term)
    }
}

pub(crate) async fn with_leader_timeout<T>(work: impl Future<Output = T>) -> Result<T, LeaderError> {
    let timed = tokio::time::timeout(LEADER_TIMEOUT, work).await;
    timed.map_err(|_| LeaderError::Unknown("the leader could not reach a quorum in time".to_owned()))
}

pub(crate) fn map_write_error<T>(
    cause: RaftError<Types, ClientWriteError<Types>>,
) -> Result<LeaderResult<T>, LeaderError> {
    match cause {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            Ok(LeaderResult::NotLeader(forward.leader_id))
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(cause)) => {
            Err(LeaderError::Unknown(cause.to_string()))
        }
        // Temporary: another change is in progress, or the leader has not committed an entry yet.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            cause @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => Err(LeaderError::Unknown(cause.to_string())),
        RaftError::APIError(cause) => Err(LeaderError::Invalid(cause.to_string())),
        RaftError::Fatal(cause) => Err(LeaderError::Stopped(cause.to_string())),
    }
}

//! Calls that the leader must execute: proposals, linearizable reads and membership changes. Any member forwards them, and retries until a
//! deadline while leadership changes.

pub(crate) mod reachability;

use std::sync::atomic::Ordering;
use std::time::Duration;

use identity::MemberId;
use proto::Message;
use proto::state::v1::command::Kind;
use proto::state::v1::{Command, CommandReply};
use rpc::v1::change_members_request::Change;
use rpc::v1::raft_client::RaftClient;
use rpc::v1::{
    ChangeMembersRequest, MemberAddress, ProgressReply, ProgressRequest, ProposeRequest, ReadIndexRequest,
    change_members_reply, propose_reply, read_index_reply,
};
use state::{State, schema_level};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::batching::EncodedCommand;
use crate::log::ENTRY_BYTES_MAX;
use crate::members::MemberChange;
use crate::network::MESSAGE_BYTES_MAX;
use crate::node::{LEADER_TIMEOUT, LeaderError, LeaderResult, Node};
use crate::peers::Channel;
use crate::store::Dir;
use crate::types::Member;

/// How long a call is retried while it searches for the leader.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// A member that does not report its progress within this time counts as unreachable.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between attempts while the leader is unknown.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// The wait before querying another member for the leader. An election takes about this long, and this member then usually knows the
/// leader.
const ELECTION_WAIT: Duration = Duration::from_millis(500);
/// The encoded size of a command's level: the field's key and a 32-bit varint.
const LEVEL_BYTES_MAX: usize = 6;
/// The largest command: the size limit of an entry, minus openraft's overhead.
pub(crate) const COMMAND_BYTES_MAX: usize = ENTRY_BYTES_MAX - 1024;

/// Why a proposal has no reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command does not fit in one entry.
    #[error("the write has {bytes} bytes, more than {COMMAND_BYTES_MAX}; split it")]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// No leader was found in time; nothing was written.
    #[error("no controller leads: most of the members can't be reached")]
    NoLeader,
    /// Proposals arrive faster than the disks can store them; nothing was written.
    #[error("too many writes wait for the controllers' disks; try again later")]
    Overloaded,
    /// The disks of the leader and the other members are nearly full; nothing was written.
    #[error("{cause}")]
    NearlyFull {
        /// A description of the disks.
        cause: String,
    },
    /// The command was sent, but no reply arrived. A command with a request id can be retried.
    #[error("it is not known whether the write happened: {cause}")]
    Unknown {
        /// The error that occurred instead.
        cause: String,
    },
    /// Not every member can apply it; nothing was written.
    #[error(
        "it needs schema level {needed}, but the cluster is at level {known}: finish the upgrade; `ctl cluster members` shows the controllers that are older or hold the level"
    )]
    Level {
        /// The level of the command.
        needed: u32,
        /// The level of the cluster.
        known: u32,
    },
    /// This member is stopping.
    #[error("this controller is stopping: {cause}")]
    Stopped {
        /// The cause.
        cause: String,
    },
}

/// Why a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No member could confirm its leadership.
    #[error("no controller leads: most of the members can't be reached")]
    NoLeader,
    /// This member is stopping.
    #[error("this controller is stopping: {cause}")]
    Stopped {
        /// The cause.
        cause: String,
    },
}

/// Why a membership change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change is invalid.
    #[error("{0}")]
    Refused(String),
    /// The change was not confirmed in time; it may still be committed.
    #[error("the change is not confirmed: {0}")]
    Unknown(String),
    /// This member is stopping.
    #[error("this controller is stopping: {0}")]
    Stopped(String),
}

/// The result of one attempt at one member.
pub(crate) enum Attempt<T> {
    Done(T),
    /// The call had no effect; another member may be the leader.
    NotLeader(Option<MemberId>),
    /// The call may have had an effect.
    Unknown(String),
    Refused(String),
    Overloaded,
    NearlyFull(String),
    Stopped(String),
}

impl<T> Attempt<T> {
    /// Copies a failure for another call of the same batch.
    pub(crate) fn clone_failure<O>(&self) -> Attempt<O> {
        match self {
            Self::Done(_) => Attempt::Unknown("the reply belongs to another call".to_owned()),
            Self::NotLeader(leader) => Attempt::NotLeader(*leader),
            Self::Unknown(cause) => Attempt::Unknown(cause.clone()),
            Self::Refused(cause) => Attempt::Refused(cause.clone()),
            Self::Overloaded => Attempt::Overloaded,
            Self::NearlyFull(cause) => Attempt::NearlyFull(cause.clone()),
            Self::Stopped(cause) => Attempt::Stopped(cause.clone()),
        }
    }
}

/// The next step after an attempt.
enum RetryDecision {
    Retry,
    DeadlineExceeded,
    Stopped(String),
}

impl<T> From<Result<LeaderResult<T>, LeaderError>> for Attempt<T> {
    fn from(result: Result<LeaderResult<T>, LeaderError>) -> Self {
        match result {
            Ok(LeaderResult::Leader(done)) => Self::Done(done),
            Ok(LeaderResult::NotLeader(leader)) => Self::NotLeader(leader),
            Err(LeaderError::Unknown(cause)) => Self::Unknown(cause),
            Err(LeaderError::Invalid(cause)) => Self::Refused(cause),
            Err(LeaderError::Overloaded) => Self::Overloaded,
            Err(LeaderError::NearlyFull(cause)) => Self::NearlyFull(cause),
            Err(LeaderError::Stopped(cause)) => Self::Stopped(cause),
        }
    }
}

fn attempt_from_status<T>(status: &Status) -> Attempt<T> {
    match status.code() {
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
            Attempt::Refused(status.message().to_owned())
        }
        Code::ResourceExhausted => Attempt::Overloaded,
        Code::FailedPrecondition => Attempt::NearlyFull(status.message().to_owned()),
        _ => Attempt::Unknown(status.message().to_owned()),
    }
}

impl<D: Dir> Node<D> {
    /// Commits a command through the leader and returns the state machine's reply. A command with a request id is retried until its outcome
    /// is known. A command without one is not retried once it may have been committed.
    pub fn propose(&self, command: Command) -> impl Future<Output = Result<CommandReply, ProposeError>> {
        self.propose_in_term(None, command)
    }

    /// As [`Node::propose`]. With a `term`, the command is a decision of that term's leader and is never forwarded to another leader. The
    /// next leader decides without knowing it, and the state machine checks capacity but not scheduling constraints.
    pub(crate) fn propose_in_term(
        &self,
        term: Option<u64>,
        command: Command,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> {
        let repeatable = !command.request_id.is_empty();
        // Encoded immediately: thousands of proposals may wait, and the encoded form needs much less memory.
        let encoded = self
            .encode_command(command)
            .map(|bytes| EncodedCommand { bytes, term });
        async move { self.commit(encoded?, repeatable).await }
    }

    /// Encodes a command with the schema level that it needs. Fails if the level or the size is too high.
    fn encode_command(&self, mut command: Command) -> Result<Vec<u8>, ProposeError> {
        command.level = 0;
        let mut encoded = Vec::with_capacity(command.encoded_len() + LEVEL_BYTES_MAX);
        command.encode_onto(&mut encoded);
        command.level = schema_level::for_encoded_command(&command, &encoded);
        let known = self.inner.published.applied.borrow().state.level();
        // The proposer of `RaiseLevel` has queried the level of every member.
        if command.level > known && !matches!(command.kind, Some(Kind::RaiseLevel(_))) {
            return Err(ProposeError::Level {
                needed: command.level,
                known,
            });
        }
        let level = Command {
            level: command.level,
            ..Command::default()
        };
        // Protobuf fields can be in any order, so the level is appended instead of encoding a large command again.
        level.encode_onto(&mut encoded);
        let bytes = encoded.len();
        if bytes > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes });
        }
        Ok(encoded)
    }

    async fn commit(&self, encoded: EncodedCommand, repeatable: bool) -> Result<CommandReply, ProposeError> {
        let began = Instant::now();
        let deadline = began + DEADLINE;
        let mut hint = None;
        let mut unknown = None;
        loop {
            match self.inner.batcher.propose(encoded.clone(), hint).await {
                Attempt::Done(reply) => {
                    let took = began.elapsed().as_secs_f64();
                    self.inner.timings.proposals.observe(took);
                    return Ok(reply);
                }
                Attempt::NotLeader(leader) => hint = leader,
                Attempt::Unknown(cause) if repeatable => {
                    hint = None;
                    unknown = Some(cause);
                }
                Attempt::Unknown(cause) | Attempt::Refused(cause) => {
                    return Err(ProposeError::Unknown { cause });
                }
                Attempt::Overloaded => return Err(ProposeError::Overloaded),
                Attempt::NearlyFull(cause) => return Err(ProposeError::NearlyFull { cause }),
                Attempt::Stopped(cause) => return Err(ProposeError::Stopped { cause }),
            }
            match Box::pin(self.wait_before_retry(deadline)).await {
                RetryDecision::Retry => {}
                RetryDecision::DeadlineExceeded => {
                    return Err(
                        unknown.map_or(ProposeError::NoLeader, |cause| ProposeError::Unknown { cause })
                    );
                }
                RetryDecision::Stopped(stopped) => {
                    let stopped = ProposeError::Stopped { cause: stopped };
                    return Err(unknown.map_or(stopped, |cause| ProposeError::Unknown { cause }));
                }
            }
        }
    }

    /// A linearizable read: returns a state with every write that was acknowledged before this call.
    pub async fn read(&self) -> Result<State, ReadError> {
        let deadline = Instant::now() + DEADLINE;
        let mut hint = None;
        loop {
            match self.inner.batcher.read_index(hint).await {
                Attempt::Done(index) => return self.wait_applied(index, deadline).await,
                Attempt::NotLeader(leader) => hint = leader,
                Attempt::Unknown(_) | Attempt::Refused(_) | Attempt::Overloaded | Attempt::NearlyFull(_) => {
                    hint = None
                }
                Attempt::Stopped(cause) => return Err(ReadError::Stopped { cause }),
            }
            match self.wait_before_retry(deadline).await {
                RetryDecision::Retry => {}
                RetryDecision::DeadlineExceeded => return Err(ReadError::NoLeader),
                RetryDecision::Stopped(cause) => return Err(ReadError::Stopped { cause }),
            }
        }
    }

    /// Returns the state once the entry at `index` is applied.
    pub async fn read_at_index(&self, index: u64) -> Result<State, ReadError> {
        self.wait_applied(index, Instant::now() + DEADLINE).await
    }

    /// Returns a member's progress, or `None` if it does not respond.
    pub async fn progress_of(&self, id: MemberId) -> Option<ProgressReply> {
        if id == self.id() {
            return Some(self.progress());
        }
        let channel = match self.peer_channel(id)? {
            Ok(channel) => channel,
            Err(cause) => {
                tracing::warn!(error = %cause, member = id, "a member's address can't be used");
                return None;
            }
        };
        let mut client = RaftClient::new(channel);
        match tokio::time::timeout(PROGRESS_TIMEOUT, client.progress(ProgressRequest {})).await {
            Ok(Ok(progress)) => Some(progress.into_inner()),
            Ok(Err(status)) => {
                tracing::debug!(member = id, %status, "failed to query a member's progress");
                None
            }
            Err(_) => None,
        }
    }

    /// Adds a non-voting member.
    pub async fn add_learner(&self, id: MemberId, member: Member) -> Result<(), ChangeError> {
        self.change_members(MemberChange::AddLearner(id, member)).await
    }

    /// Promotes a learner to a voter.
    pub async fn promote(&self, id: MemberId) -> Result<(), ChangeError> {
        self.change_members(MemberChange::Promote(id)).await
    }

    /// Removes a member.
    pub async fn remove(&self, id: MemberId) -> Result<(), ChangeError> {
        self.change_members(MemberChange::Remove(id)).await
    }

    /// Makes a voter the leader.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), ChangeError> {
        self.change_members(MemberChange::TransferTo(to)).await
    }

    /// Changes a member's addresses.
    pub async fn move_member(&self, id: MemberId, member: Member) -> Result<(), ChangeError> {
        self.change_members(MemberChange::Move(id, member)).await
    }

    /// Sends a membership change to the leader. Changes are idempotent, so each is retried until it is confirmed.
    async fn change_members(&self, change: MemberChange) -> Result<(), ChangeError> {
        let deadline = Instant::now() + DEADLINE;
        let mut last = "no controller leads".to_owned();
        let mut known = self.target(None);
        let mut others = self.other_members(known);
        let mut next = known;
        loop {
            let tried = match next {
                None => Attempt::NotLeader(None),
                Some(id) if id == self.id() => self.change_as_leader(&change).await.into(),
                Some(id) => self.change_at(id, &change).await,
            };
            let named = match tried {
                Attempt::Done(()) => return Ok(()),
                Attempt::NotLeader(leader) => leader,
                Attempt::Unknown(cause) => {
                    last = cause;
                    // A responsive member may be busy with another change, so it is retried. A silent member may have failed.
                    if let Some(id) = next
                        && self.target(None) == known
                        && self.progress_of(id).await.is_some()
                    {
                        next
                    } else {
                        None
                    }
                }
                Attempt::Overloaded | Attempt::NearlyFull(_) => next,
                Attempt::Refused(cause) => return Err(ChangeError::Refused(cause)),
                Attempt::Stopped(cause) => return Err(ChangeError::Stopped(cause)),
            };
            next = if named.is_some() {
                named
            } else if let Some(leader) = self.wait_for_new_leader(known).await {
                known = Some(leader);
                known
            } else {
                // If this member has changed its address, the leader still contacts the old one. So this member must query the others to
                // find the leader.
                others.next().or(known)
            };
            match self.wait_before_retry(deadline).await {
                RetryDecision::Retry => {}
                RetryDecision::DeadlineExceeded => return Err(ChangeError::Unknown(last)),
                RetryDecision::Stopped(cause) => return Err(ChangeError::Stopped(cause)),
            }
        }
    }

    /// Cycles through the other members. The deadline allows for only one or two silent members, so each call starts with a different
    /// member and tries the already queried leader last.
    fn other_members(&self, asked: Option<MemberId>) -> impl Iterator<Item = MemberId> {
        let members = self.members().into_iter().map(|member| member.id);
        let mut others: Vec<MemberId> = members.filter(|id| *id != self.id()).collect();
        let round = self.inner.rounds.fetch_add(1, Ordering::Relaxed);
        let first = round % others.len().max(1);
        others.rotate_left(first);
        others.sort_by_key(|id| Some(*id) == asked);
        others.into_iter().cycle()
    }

    /// Waits briefly for a leader other than `before`, and returns it.
    async fn wait_for_new_leader(&self, before: Option<MemberId>) -> Option<MemberId> {
        let mut leadership = self.leadership();
        let another = leadership.wait_for(|now| now.leader.is_some() && now.leader != before);
        match tokio::time::timeout(ELECTION_WAIT, another).await {
            Ok(Ok(now)) => now.leader,
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Returns the current term if this member considers itself the leader.
    pub(crate) fn led_term(&self) -> Option<u64> {
        let now = self.inner.leadership.borrow();
        now.is_me.then_some(now.term)
    }

    /// Returns the member to contact: the hint from the previous attempt, or else the known leader.
    pub(crate) fn target(&self, hint: Option<MemberId>) -> Option<MemberId> {
        hint.or(self.inner.leadership.borrow().leader)
    }

    /// Waits for a leadership change or for the retry pause.
    async fn wait_before_retry(&self, deadline: Instant) -> RetryDecision {
        if Instant::now() + RETRY_PAUSE >= deadline {
            return RetryDecision::DeadlineExceeded;
        }
        let mut leadership = self.leadership();
        leadership.mark_unchanged(); // a cloned receiver starts with the current value unseen
        tokio::select! {
            biased;
            // The sender is dropped when Raft stops. No leader will be known after that.
            changed = leadership.changed() => match changed {
                Ok(()) => RetryDecision::Retry,
                Err(_) => RetryDecision::Stopped("consensus has ended".to_owned()),
            },
            () = tokio::time::sleep(RETRY_PAUSE) => RetryDecision::Retry,
        }
    }

    async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<State, ReadError> {
        let mut applied = self.applied();
        let reached = applied.wait_for(|applied| applied.next_index() > index);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(applied)) => Ok(applied.state.clone()),
            Ok(Err(_)) => Err(ReadError::Stopped {
                cause: "the state machine has stopped".to_owned(),
            }),
            Err(_) => Err(ReadError::NoLeader),
        }
    }

    fn client(&self, id: MemberId) -> Option<RaftClient<Channel>> {
        match self.peer_channel(id)? {
            Ok(channel) => Some(
                RaftClient::new(channel)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            ),
            Err(cause) => {
                tracing::warn!(error = %cause, member = id, "a member's address can't be used");
                None
            }
        }
    }

    /// Forwards encoded commands to another member.
    pub(crate) async fn propose_at(
        &self,
        id: MemberId,
        commands: Vec<Vec<u8>>,
    ) -> Attempt<Vec<CommandReply>> {
        let Some(mut client) = self.client(id) else {
            return Attempt::NotLeader(None);
        };
        match with_timeout(client.propose(ProposeRequest { commands })).await {
            Ok(reply) => match reply.reply {
                Some(propose_reply::Reply::Done(done)) => Attempt::Done(done.replies),
                Some(propose_reply::Reply::NotLeader(other)) => redirect(other),
                None => Attempt::Unknown("the leader's answer is empty".to_owned()),
            },
            Err(status) => attempt_from_status(&status),
        }
    }

    pub(crate) async fn read_index_at(&self, id: MemberId) -> Attempt<u64> {
        let Some(mut client) = self.client(id) else {
            return Attempt::NotLeader(None);
        };
        match with_timeout(client.read_index(ReadIndexRequest {})).await {
            Ok(reply) => match reply.reply {
                Some(read_index_reply::Reply::Index(index)) => Attempt::Done(index),
                Some(read_index_reply::Reply::NotLeader(other)) => redirect(other),
                None => Attempt::Unknown("the leader's answer is empty".to_owned()),
            },
            Err(status) => attempt_from_status(&status),
        }
    }

    async fn change_at(&self, id: MemberId, change: &MemberChange) -> Attempt<()> {
        let Some(mut client) = self.client(id) else {
            return Attempt::NotLeader(None);
        };
        let change = match change.clone() {
            MemberChange::AddLearner(id, member) => Change::AddLearner(address_of(id, member)),
            MemberChange::Move(id, member) => Change::Move(address_of(id, member)),
            MemberChange::Promote(id) => Change::Promote(id),
            MemberChange::Remove(id) => Change::Remove(id),
            MemberChange::TransferTo(id) => Change::TransferTo(id),
        };
        match with_timeout(client.change_members(ChangeMembersRequest { change: Some(change) })).await {
            Ok(reply) => match reply.reply {
                Some(change_members_reply::Reply::Done(_)) => Attempt::Done(()),
                Some(change_members_reply::Reply::NotLeader(other)) => redirect(other),
                Some(change_members_reply::Reply::Refused(cause)) => Attempt::Refused(cause),
                None => Attempt::Unknown("the leader's answer is empty".to_owned()),
            },
            // The peer does not know this member, but its membership may be stale. The leader decides.
            Err(status) if status.code() == Code::PermissionDenied => Attempt::NotLeader(None),
            Err(status) => attempt_from_status(&status),
        }
    }
}

fn address_of(id: MemberId, member: Member) -> MemberAddress {
    MemberAddress {
        id,
        name: member.name,
        address: member.address,
        peer_address: member.peer_address,
    }
}

fn redirect<T>(other: rpc::v1::NotLeader) -> Attempt<T> {
    Attempt::NotLeader((other.leader != 0).then_some(other.leader))
}

/// Applies a timeout that is slightly longer than the leader's own.
async fn with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(LEADER_TIMEOUT + Duration::from_secs(1), call).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("the leader did not answer in time")),
    }
}

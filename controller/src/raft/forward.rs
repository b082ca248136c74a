//! Calls that the leader must execute: proposals, linearizable reads and membership changes. Any member forwards them, and retries until a
//! deadline while leadership changes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use proto::Message;
use proto::state::v1::command::Kind;
use proto::state::v1::{Command, CommandReply};
use rpc::v1::change_members_request::Change;
use rpc::v1::raft_client::RaftClient;
use rpc::v1::{
    ChangeMembersRequest, MemberAddress, ProgressReply, ProgressRequest, ProposeRequest, ReadIndexRequest,
    change_members_reply, propose_reply, read_index_reply,
};
use state::{State, level};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::gather::Encoded;
use super::log::ENTRY_BYTES_MAX;
use super::members::MemberChange;
use super::network::MESSAGE_BYTES_MAX;
use super::node::{At, LEADER_TIMEOUT, Node, Refusal};
use super::peers::Channel;
use super::types::{Member, MemberId};
use crate::store::Dir;

/// How long a call is retried while it searches for the leader.
pub const DEADLINE: Duration = Duration::from_secs(10);
/// A member that does not report its progress within this time counts as unreachable.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between attempts while the leader is unknown.
const PAUSE: Duration = Duration::from_millis(10);
/// The wait before querying another member for the leader. An election takes about this long, and this member then usually knows the
/// leader.
const ELECTION: Duration = Duration::from_millis(500);
/// The encoded size of a command's level: the field's key and a 32-bit varint.
const LEVEL_BYTES_MAX: usize = 6;
/// The largest command: the size limit of an entry, minus openraft's overhead.
pub const COMMAND_BYTES_MAX: usize = ENTRY_BYTES_MAX - 1024;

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
        "it needs schema level {needed}, but some controllers support only {known}: upgrade the controllers that `ctl cluster members` shows with a lower level"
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
pub(super) enum Try<T> {
    Done(T),
    /// The call had no effect; another member may be the leader.
    Elsewhere(Option<MemberId>),
    /// The call may have had an effect.
    Unknown(String),
    Refused(String),
    Overloaded,
    NearlyFull(String),
    Stopped(String),
}

impl<T> Try<T> {
    /// Copies a failure for another call of the same batch.
    pub(super) fn without_answer<O>(&self) -> Try<O> {
        match self {
            Self::Done(_) => Try::Unknown("the reply belongs to another call".to_owned()),
            Self::Elsewhere(leader) => Try::Elsewhere(*leader),
            Self::Unknown(cause) => Try::Unknown(cause.clone()),
            Self::Refused(cause) => Try::Refused(cause.clone()),
            Self::Overloaded => Try::Overloaded,
            Self::NearlyFull(cause) => Try::NearlyFull(cause.clone()),
            Self::Stopped(cause) => Try::Stopped(cause.clone()),
        }
    }
}

/// The next step after an attempt.
enum Pause {
    Again,
    TimeOver,
    Stopped(String),
}

impl<T> From<Result<At<T>, Refusal>> for Try<T> {
    fn from(result: Result<At<T>, Refusal>) -> Self {
        match result {
            Ok(At::Leader(done)) => Self::Done(done),
            Ok(At::Other(leader)) => Self::Elsewhere(leader),
            Err(Refusal::Unknown(cause)) => Self::Unknown(cause),
            Err(Refusal::Invalid(cause)) => Self::Refused(cause),
            Err(Refusal::Overloaded) => Self::Overloaded,
            Err(Refusal::NearlyFull(cause)) => Self::NearlyFull(cause),
            Err(Refusal::Stopped(cause)) => Self::Stopped(cause),
        }
    }
}

fn failed<T>(status: &Status) -> Try<T> {
    match status.code() {
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
            Try::Refused(status.message().to_owned())
        }
        Code::ResourceExhausted => Try::Overloaded,
        Code::FailedPrecondition => Try::NearlyFull(status.message().to_owned()),
        _ => Try::Unknown(status.message().to_owned()),
    }
}

impl<D: Dir> Node<D> {
    /// Commits a command through the leader and returns the state machine's reply. A command with a request id is retried until its outcome
    /// is known. A command without one is not retried once it may have been committed.
    pub fn propose(&self, command: Command) -> impl Future<Output = Result<CommandReply, ProposeError>> {
        self.propose_in(None, command)
    }

    /// As [`Node::propose`]. With a `term`, the command is a decision of that term's leader and is never forwarded to another leader. The
    /// next leader decides without knowing it, and the state machine checks capacity but not scheduling constraints.
    pub(crate) fn propose_in(
        &self,
        term: Option<u64>,
        command: Command,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> {
        let repeatable = !command.request_id.is_empty();
        // Encoded immediately: thousands of proposals may wait, and the encoded form needs much less memory.
        let encoded = self.encoded(command).map(|bytes| Encoded { bytes, term });
        async move { self.commit(encoded?, repeatable).await }
    }

    /// Encodes a command with the schema level that it needs. Fails if the level or the size is too high.
    fn encoded(&self, mut command: Command) -> Result<Vec<u8>, ProposeError> {
        command.level = 0;
        let mut encoded = Vec::with_capacity(command.encoded_len() + LEVEL_BYTES_MAX);
        command.encode_onto(&mut encoded);
        command.level = level::of_encoded(&command, &encoded);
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

    async fn commit(&self, encoded: Encoded, repeatable: bool) -> Result<CommandReply, ProposeError> {
        let began = Instant::now();
        let deadline = began + DEADLINE;
        let mut hint = None;
        let mut unknown = None;
        loop {
            match self.inner.gather.propose(encoded.clone(), hint).await {
                Try::Done(reply) => {
                    let took = began.elapsed().as_secs_f64();
                    self.inner.timings.proposals.observe(took);
                    return Ok(reply);
                }
                Try::Elsewhere(leader) => hint = leader,
                Try::Unknown(cause) if repeatable => {
                    hint = None;
                    unknown = Some(cause);
                }
                Try::Unknown(cause) | Try::Refused(cause) => return Err(ProposeError::Unknown { cause }),
                Try::Overloaded => return Err(ProposeError::Overloaded),
                Try::NearlyFull(cause) => return Err(ProposeError::NearlyFull { cause }),
                Try::Stopped(cause) => return Err(ProposeError::Stopped { cause }),
            }
            match Box::pin(self.pause(deadline)).await {
                Pause::Again => {}
                Pause::TimeOver => {
                    return Err(
                        unknown.map_or(ProposeError::NoLeader, |cause| ProposeError::Unknown { cause })
                    );
                }
                Pause::Stopped(stopped) => {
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
            match self.inner.gather.read_index(hint).await {
                Try::Done(index) => return self.wait_applied(index, deadline).await,
                Try::Elsewhere(leader) => hint = leader,
                Try::Unknown(_) | Try::Refused(_) | Try::Overloaded | Try::NearlyFull(_) => hint = None,
                Try::Stopped(cause) => return Err(ReadError::Stopped { cause }),
            }
            match self.pause(deadline).await {
                Pause::Again => {}
                Pause::TimeOver => return Err(ReadError::NoLeader),
                Pause::Stopped(cause) => return Err(ReadError::Stopped { cause }),
            }
        }
    }

    /// Returns the state once the entry at `index` is applied.
    pub(crate) async fn read_behind(&self, index: u64) -> Result<State, ReadError> {
        self.wait_applied(index, Instant::now() + DEADLINE).await
    }

    /// Returns a member's progress, or `None` if it does not respond.
    pub(crate) async fn progress_of(&self, id: MemberId) -> Option<ProgressReply> {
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

    /// Membership changes are idempotent, so each is retried until it is confirmed.
    async fn change_members(&self, change: MemberChange) -> Result<(), ChangeError> {
        let deadline = Instant::now() + DEADLINE;
        let mut last = "no controller leads".to_owned();
        let mut known = self.target(None);
        let mut others = self.others(known);
        let mut next = known;
        loop {
            let tried = match next {
                None => Try::Elsewhere(None),
                Some(id) if id == self.id() => self.change_here(&change).await.into(),
                Some(id) => self.change_at(id, &change).await,
            };
            let named = match tried {
                Try::Done(()) => return Ok(()),
                Try::Elsewhere(leader) => leader,
                Try::Unknown(cause) => {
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
                Try::Overloaded | Try::NearlyFull(_) => next,
                Try::Refused(cause) => return Err(ChangeError::Refused(cause)),
                Try::Stopped(cause) => return Err(ChangeError::Stopped(cause)),
            };
            next = if named.is_some() {
                named
            } else if let Some(leader) = self.learned(known).await {
                known = Some(leader);
                known
            } else {
                // The leader still contacts a moved member at its old address, so that member must query the others for the leader.
                others.next().or(known)
            };
            match self.pause(deadline).await {
                Pause::Again => {}
                Pause::TimeOver => return Err(ChangeError::Unknown(last)),
                Pause::Stopped(cause) => return Err(ChangeError::Stopped(cause)),
            }
        }
    }

    /// Cycles through the other members. The deadline allows for only one or two silent members, so each call starts with a different
    /// member and tries the already queried leader last.
    fn others(&self, asked: Option<MemberId>) -> impl Iterator<Item = MemberId> {
        let members = self.members().into_iter().map(|member| member.id);
        let mut others: Vec<MemberId> = members.filter(|id| *id != self.id()).collect();
        let round = self.inner.rounds.fetch_add(1, Ordering::Relaxed);
        let first = round % others.len().max(1);
        others.rotate_left(first);
        others.sort_by_key(|id| Some(*id) == asked);
        others.into_iter().cycle()
    }

    /// Waits briefly for a leader other than `before`, and returns it.
    async fn learned(&self, before: Option<MemberId>) -> Option<MemberId> {
        let mut leadership = self.leadership();
        let another = leadership.wait_for(|now| now.leader.is_some() && now.leader != before);
        match tokio::time::timeout(ELECTION, another).await {
            Ok(Ok(now)) => now.leader,
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Returns the current term if this member considers itself the leader.
    pub(super) fn led_term(&self) -> Option<u64> {
        let now = self.inner.leadership.borrow();
        now.is_me.then_some(now.term)
    }

    /// Returns the member to contact: the hint from the previous attempt, or else the known leader.
    pub(super) fn target(&self, hint: Option<MemberId>) -> Option<MemberId> {
        hint.or(self.inner.leadership.borrow().leader)
    }

    /// Waits for a leadership change or for the retry pause.
    async fn pause(&self, deadline: Instant) -> Pause {
        if Instant::now() + PAUSE >= deadline {
            return Pause::TimeOver;
        }
        let mut leadership = self.leadership();
        leadership.mark_unchanged(); // a cloned receiver starts with the current value unseen
        tokio::select! {
            biased;
            // The sender is dropped when Raft stops. No leader will be known after that.
            changed = leadership.changed() => match changed {
                Ok(()) => Pause::Again,
                Err(_) => Pause::Stopped("consensus has ended".to_owned()),
            },
            () = tokio::time::sleep(PAUSE) => Pause::Again,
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
    pub(super) async fn propose_at(&self, id: MemberId, commands: Vec<Vec<u8>>) -> Try<Vec<CommandReply>> {
        let Some(mut client) = self.client(id) else {
            return Try::Elsewhere(None);
        };
        match timed(client.propose(ProposeRequest { commands })).await {
            Ok(reply) => match reply.reply {
                Some(propose_reply::Reply::Done(done)) => Try::Done(done.replies),
                Some(propose_reply::Reply::NotLeader(other)) => elsewhere(other),
                None => Try::Unknown("the leader's answer is empty".to_owned()),
            },
            Err(status) => failed(&status),
        }
    }

    pub(super) async fn read_index_at(&self, id: MemberId) -> Try<u64> {
        let Some(mut client) = self.client(id) else {
            return Try::Elsewhere(None);
        };
        match timed(client.read_index(ReadIndexRequest {})).await {
            Ok(reply) => match reply.reply {
                Some(read_index_reply::Reply::Index(index)) => Try::Done(index),
                Some(read_index_reply::Reply::NotLeader(other)) => elsewhere(other),
                None => Try::Unknown("the leader's answer is empty".to_owned()),
            },
            Err(status) => failed(&status),
        }
    }

    async fn change_at(&self, id: MemberId, change: &MemberChange) -> Try<()> {
        let Some(mut client) = self.client(id) else {
            return Try::Elsewhere(None);
        };
        let change = match change.clone() {
            MemberChange::AddLearner(id, member) => Change::AddLearner(address_of(id, member)),
            MemberChange::Move(id, member) => Change::Move(address_of(id, member)),
            MemberChange::Promote(id) => Change::Promote(id),
            MemberChange::Remove(id) => Change::Remove(id),
            MemberChange::TransferTo(id) => Change::TransferTo(id),
        };
        match timed(client.change_members(ChangeMembersRequest { change: Some(change) })).await {
            Ok(reply) => match reply.reply {
                Some(change_members_reply::Reply::Done(_)) => Try::Done(()),
                Some(change_members_reply::Reply::NotLeader(other)) => elsewhere(other),
                Some(change_members_reply::Reply::Refused(cause)) => Try::Refused(cause),
                None => Try::Unknown("the leader's answer is empty".to_owned()),
            },
            // The peer does not know this member, but its membership may be stale. The leader decides.
            Err(status) if status.code() == Code::PermissionDenied => Try::Elsewhere(None),
            Err(status) => failed(&status),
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

fn elsewhere<T>(other: rpc::v1::NotLeader) -> Try<T> {
    Try::Elsewhere((other.leader != 0).then_some(other.leader))
}

/// Applies a timeout that is slightly longer than the leader's own.
async fn timed<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(LEADER_TIMEOUT + Duration::from_secs(1), call).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("the leader did not answer in time")),
    }
}

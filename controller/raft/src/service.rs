//! The gRPC service for other members: openraft's messages, and calls that are forwarded to the leader.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, StreamExt, stream};
use host::grpc_service;
use identity::MemberId;
use identity::listen::identity_of;
use identity::principal::Identity;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::Snapshot;
use proto::Message;
use proto::state::v1::CommandReply;
use rpc::v1::change_members_request::Change;
use rpc::v1::raft_server::Raft as RaftService;
use rpc::v1::{
    ChangeMembersReply, ChangeMembersRequest, CommandReplies, Envelope, MemberAddress, NotLeader,
    ProgressReply, ProgressRequest, ProposeReply, ProposeRequest, ReadIndexReply, ReadIndexRequest,
    SnapshotChunk, change_members_reply, propose_reply, read_index_reply, snapshot_chunk,
};
use serde::Serialize;
use tonic::{Request, Response, Status, Streaming};

use crate::codec;
use crate::members::MemberChange;
use crate::network::SnapshotHeader;
use crate::node::{LeaderError, LeaderResult, Node};
use crate::state_machine::blocking;
use crate::store::{Dir, NearlyFull};
use crate::types::{Member, seeded};

/// The size limit of the replies in one response, without the first reply.
const REPLIES_BYTES_MAX: usize = 1 << 20;

/// The service of one member.
pub(crate) struct PeerService<D: Dir> {
    pub(crate) node: Node<D>,
}

/// Returns the caller's member id. Refuses other clients.
fn caller_member_id<T>(request: &Request<T>) -> Result<MemberId, Status> {
    match identity_of(request)? {
        Identity::Member(id) => Ok(id),
        other => Err(Status::permission_denied(format!("{other} is not a member"))),
    }
}

fn fatal(cause: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this member is stopping: {cause}"))
}

/// The error for a full disk. Its code makes the leader back off.
fn disk_full_status(full: &NearlyFull) -> Status {
    Status::failed_precondition(full.to_string())
}

fn encode_response<T: Serialize>(message: &T) -> Result<Response<Envelope>, Status> {
    codec::envelope(message).map(Response::new)
}

fn not_leader(leader: Option<MemberId>) -> NotLeader {
    NotLeader {
        leader: leader.unwrap_or(0),
    }
}

fn leader_error_status(refusal: LeaderError) -> Status {
    match refusal {
        LeaderError::Unknown(cause) => Status::deadline_exceeded(cause),
        LeaderError::Invalid(cause) => Status::invalid_argument(cause),
        LeaderError::Overloaded => Status::resource_exhausted("too many writes wait for the disks"),
        LeaderError::NearlyFull(cause) => Status::failed_precondition(cause),
        LeaderError::Stopped(cause) => fatal(cause),
    }
}

impl<D: Dir> PeerService<D> {
    /// Like `caller_member_id`, but also refuses a removed member, whose certificate stays valid for a while.
    fn current_member<T>(&self, request: &Request<T>) -> Result<MemberId, Status> {
        let id = caller_member_id(request)?;
        if self.node.members().iter().any(|found| found.id == id) {
            Ok(id)
        } else {
            Err(Status::permission_denied(format!(
                "member {id} is not in this cluster any more"
            )))
        }
    }
}

/// Clears the replies that do not fit in one message. Their callers retry.
fn limit_reply_bytes(mut replies: Vec<CommandReply>) -> CommandReplies {
    let mut remaining_bytes = REPLIES_BYTES_MAX;
    // The first reply always fits, because the size of a single reply is bounded.
    for reply in replies.iter_mut().skip(1) {
        match remaining_bytes.checked_sub(reply.encoded_len()) {
            Some(left) => remaining_bytes = left,
            None => *reply = CommandReply::default(),
        }
    }
    CommandReplies { replies }
}

grpc_service!(
    /// The Raft calls of other members.
    impl<D: Dir> RaftService for PeerService<D> {
        type AppendStream = Pin<Box<dyn Stream<Item = Result<Envelope, Status>> + Send>>;

        async fn append(
            &self,
            request: Request<Streaming<Envelope>>,
        ) -> Result<Response<Self::AppendStream>, Status> {
            caller_member_id(&request)?;
            // An undecodable message ends the stream, and the leader opens a new one. So does a message with entries while the disk is full.
            // Heartbeats have no entries.
            let (node, refused) = (self.node.clone(), Arc::new(OnceLock::new()));
            let why = refused.clone();
            let requests = tokio_stream::StreamExt::map_while(request.into_inner(), move |envelope| {
                let decoded =
                    envelope.and_then(|envelope| codec::decode::<AppendEntriesRequest<_>>(&envelope.payload));
                let decoded = decoded
                    .map_err(|status| tracing::debug!(%status, "an append stream ended"))
                    .ok()?;
                match node.exhausted().filter(|_| !decoded.entries.is_empty()) {
                    None => Some(decoded),
                    Some(full) => {
                        why.get_or_init(|| full);
                        None
                    }
                }
            });
            let answers = seeded(async { self.node.raft().stream_append(requests) }).await;
            let node = self.node.clone();
            let answers = answers.map(move |result| match result {
                Ok(result) => {
                    if result.is_ok() {
                        node.inner.contact.record();
                    }
                    codec::envelope(&result)
                }
                Err(cause) => Err(fatal(cause)),
            });
            let last = stream::once(async move { refused.get().map(|full| Err(disk_full_status(full))) });
            let answers = answers.chain(last.filter_map(std::future::ready));
            Ok(Response::new(Box::pin(answers)))
        }

        async fn vote(&self, request: Request<Envelope>) -> Result<Response<Envelope>, Status> {
            caller_member_id(&request)?;
            let request = codec::decode(&request.into_inner().payload)?;
            self.node.inner.contact.clear();
            encode_response(&self.node.raft().vote(request).await.map_err(fatal)?)
        }

        async fn pre_vote(&self, request: Request<Envelope>) -> Result<Response<Envelope>, Status> {
            caller_member_id(&request)?;
            let request = codec::decode(&request.into_inner().payload)?;
            let vote = self.node.raft().pre_vote(request).await.map_err(fatal)?;
            if vote.vote_granted {
                self.node.inner.contact.clear();
            }
            encode_response(&vote)
        }

        async fn transfer(&self, request: Request<Envelope>) -> Result<Response<Envelope>, Status> {
            caller_member_id(&request)?;
            let request = codec::decode(&request.into_inner().payload)?;
            encode_response(
                &self
                    .node
                    .raft()
                    .handle_transfer_leader(request)
                    .await
                    .map_err(fatal)?,
            )
        }

        async fn snapshot(
            &self,
            request: Request<Streaming<SnapshotChunk>>,
        ) -> Result<Response<Envelope>, Status> {
            caller_member_id(&request)?;
            let mut chunks = request.into_inner();
            let first = chunks.message().await?.and_then(|chunk| chunk.chunk);
            let Some(snapshot_chunk::Chunk::Header(header)) = first else {
                return Err(Status::invalid_argument("a snapshot begins with its header"));
            };
            let header: SnapshotHeader = codec::decode(&header)?;
            let storage = |cause: &dyn std::fmt::Display| {
                Status::internal(format!("failed to receive the snapshot: {cause}"))
            };
            if let Some(full) = self.node.exhausted() {
                return Err(disk_full_status(&full));
            }
            let mut incoming = self
                .node
                .snapshots()
                .create_temporary()
                .map_err(|cause| storage(&cause))?;
            let mut received = 0;
            while let Some(chunk) = chunks.message().await? {
                let Some(snapshot_chunk::Chunk::Data(data)) = chunk.chunk else {
                    return Err(Status::invalid_argument("a snapshot has one header"));
                };
                received += data.len() as u64;
                if received > header.len {
                    return Err(Status::invalid_argument("the snapshot is longer than announced"));
                }
                let written = blocking(self.node.write_mode(), move || {
                    incoming.write(&data)?;
                    Ok(incoming)
                });
                incoming = written.await.map_err(|cause| storage(&cause))?;
            }
            if received != header.len {
                return Err(Status::data_loss("the snapshot ended early"));
            }
            let snapshots = self.node.snapshots().clone();
            let meta = header.meta.clone();
            let file = blocking(self.node.write_mode(), move || {
                let file = incoming.finish()?;
                // Verified before openraft receives it, because a failure during installation stops this member.
                if snapshots.verify(&file)? != meta {
                    return Err(std::io::Error::other("it is not the announced one"));
                }
                Ok(file)
            });
            let file = file.await.map_err(|cause| storage(&cause))?;
            let snapshot = Snapshot {
                meta: header.meta,
                snapshot: file,
            };
            let installed = self
                .node
                .raft()
                .install_full_snapshot(header.vote, snapshot)
                .await;
            encode_response(&installed.map_err(fatal)?)
        }

        async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
            self.current_member(&request)?;
            let commands = request.into_inner().commands;
            let reply = match self
                .node
                .propose_as_leader(commands)
                .await
                .map_err(leader_error_status)?
            {
                LeaderResult::Leader(replies) => propose_reply::Reply::Done(limit_reply_bytes(replies)),
                LeaderResult::NotLeader(leader) => propose_reply::Reply::NotLeader(not_leader(leader)),
            };
            Ok(Response::new(ProposeReply { reply: Some(reply) }))
        }

        async fn read_index(
            &self,
            request: Request<ReadIndexRequest>,
        ) -> Result<Response<ReadIndexReply>, Status> {
            self.current_member(&request)?;
            let reply = match self
                .node
                .read_index_as_leader()
                .await
                .map_err(leader_error_status)?
            {
                LeaderResult::Leader(index) => read_index_reply::Reply::Index(index),
                LeaderResult::NotLeader(leader) => read_index_reply::Reply::NotLeader(not_leader(leader)),
            };
            Ok(Response::new(ReadIndexReply { reply: Some(reply) }))
        }

        async fn change_members(
            &self,
            request: Request<ChangeMembersRequest>,
        ) -> Result<Response<ChangeMembersReply>, Status> {
            self.current_member(&request)?;
            let change = match request.into_inner().change {
                Some(Change::AddLearner(added)) => MemberChange::AddLearner(added.id, member_of(added)),
                Some(Change::Move(moved)) => MemberChange::Move(moved.id, member_of(moved)),
                Some(Change::Promote(id)) => MemberChange::Promote(id),
                Some(Change::Remove(id)) => MemberChange::Remove(id),
                Some(Change::TransferTo(id)) => MemberChange::TransferTo(id),
                None => return Err(Status::invalid_argument("no change")),
            };
            let reply = match self.node.change_as_leader(&change).await {
                Ok(LeaderResult::Leader(())) => change_members_reply::Reply::Done(true),
                Ok(LeaderResult::NotLeader(leader)) => {
                    change_members_reply::Reply::NotLeader(not_leader(leader))
                }
                Err(LeaderError::Invalid(cause)) => change_members_reply::Reply::Refused(cause),
                Err(other) => return Err(leader_error_status(other)),
            };
            Ok(Response::new(ChangeMembersReply { reply: Some(reply) }))
        }

        async fn progress(
            &self,
            request: Request<ProgressRequest>,
        ) -> Result<Response<ProgressReply>, Status> {
            caller_member_id(&request)?;
            Ok(Response::new(self.node.progress()))
        }
    }
);

fn member_of(address: MemberAddress) -> Member {
    Member {
        name: address.name,
        address: address.address,
        peer_address: address.peer_address,
    }
}

#[cfg(test)]
mod tests {
    use proto::state::v1::{Refused, command_reply};

    use super::*;

    #[test]
    fn replies_over_size_limit_are_cleared_except_the_first() {
        let reply = |bytes: usize| {
            let refused = Refused {
                message: "x".repeat(bytes),
                ..Refused::default()
            };
            CommandReply {
                reply: Some(command_reply::Reply::Refused(refused)),
            }
        };
        let large = 2 * REPLIES_BYTES_MAX;
        let replies = limit_reply_bytes(vec![reply(large), reply(10), reply(large), reply(10)]).replies;
        let there: Vec<bool> = replies.iter().map(|reply| reply.reply.is_some()).collect();
        assert_eq!(there, [true, true, false, true]);
    }
}

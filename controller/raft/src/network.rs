//! Sends openraft's messages to other members.

use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use identity::MemberId;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use rpc::v1::raft_client::RaftClient;
use rpc::v1::{Envelope, SnapshotChunk, snapshot_chunk};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status};

use crate::codec;
use crate::peers::{Channel, Lane, Peers};
use crate::snapshot::SnapshotFile;
use crate::store::Dir;
use crate::types::{Member, SnapshotMeta, Types, Vote};

/// The largest message between members: one entry of the largest size, or many small entries, plus overhead.
pub(crate) const MESSAGE_BYTES_MAX: usize = crate::log::ENTRY_BYTES_MAX + (2 << 20);
/// The timeout of an append. A follower responds only after its disk sync, so a follower with a slower disk is treated as failed.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The assumed minimum bandwidth between members, in bytes per second. It extends the timeout of a large entry, which would otherwise be
/// retried forever.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
/// The pause between attempts to reach a member. It bounds the delay after the member returns.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// The time limit for sending and installing a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Creates openraft's clients.
pub(crate) struct Network<D> {
    pub(crate) peers: Peers,
    pub(crate) disk: std::marker::PhantomData<fn() -> D>,
}

/// A client for one member. Each message uses the member's current address.
pub(crate) struct Peer<D> {
    target: MemberId,
    lane: Lane,
    peers: Peers,
    beats: Option<HeartbeatStream>,
    disk: std::marker::PhantomData<fn() -> D>,
}

impl<D: Dir> Network<D> {
    fn peer(&self, target: MemberId, member: &Member, lane: Lane) -> Peer<D> {
        self.peers.set_address(target, member);
        Peer {
            target,
            lane,
            peers: self.peers.clone(),
            beats: None,
            disk: std::marker::PhantomData,
        }
    }
}

impl<D: Dir> RaftNetworkFactory<Types> for Network<D> {
    type Network = Peer<D>;

    async fn new_client(&mut self, target: MemberId, member: &Member) -> Peer<D> {
        self.peer(target, member, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, member: &Member) -> Peer<D> {
        self.peer(target, member, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: MemberId, member: &Member) -> Peer<D> {
        self.peer(target, member, Lane::Snapshot)
    }
}

type Failure = RPCError<Types>;

/// Makes openraft back off from an unreachable member, and retry immediately after other errors.
fn failure(status: &Status) -> Failure {
    match status.code() {
        Code::Unavailable | Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition => {
            RPCError::Unreachable(Unreachable::new(status))
        }
        _ => RPCError::Network(NetworkError::new(status)),
    }
}

impl<D: Dir> Peer<D> {
    fn client(&self) -> Result<RaftClient<Channel>, Failure> {
        match self.peers.channel(self.target, self.lane) {
            Some(Ok(channel)) => Ok(RaftClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)),
            Some(Err(cause)) => Err(RPCError::Unreachable(Unreachable::new(&cause))),
            None => Err(RPCError::Unreachable(Unreachable::from_string("it was removed"))),
        }
    }

    /// Makes a unary call within openraft's timeout.
    async fn call<Q, A, F, R>(&self, message: &Q, option: &RPCOption, call: F) -> Result<A, Failure>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: FnOnce(RaftClient<Channel>, Envelope) -> R,
        R: Future<Output = Result<tonic::Response<Envelope>, Status>>,
    {
        let envelope = codec::envelope(message).map_err(|status| failure(&status))?;
        let response = tokio::time::timeout(option.hard_ttl(), call(self.client()?, envelope)).await;
        let response = match response {
            Ok(response) => response.map_err(|status| failure(&status))?,
            Err(_) => return Err(self.timeout("an answer", option.hard_ttl())),
        };
        codec::decode(&response.into_inner().payload).map_err(|status| failure(&status))
    }

    /// Sends a heartbeat on the existing stream, or on a new stream if that fails.
    async fn send_heartbeat(
        &mut self,
        heartbeat: &AppendEntriesRequest<Types>,
    ) -> Result<StreamAppendResult<Types>, Failure> {
        let envelope = codec::envelope(heartbeat).map_err(|status| failure(&status))?;
        // The stream is moved out of `self`, so that a cancelled call drops it together with any late response.
        let before = match self.beats.take() {
            Some(mut beats) => {
                let response = beats.send(envelope.clone()).await;
                response.ok().map(|response| (beats, response))
            }
            None => None,
        };
        let (beats, response) = match before {
            Some(answered) => answered,
            None => HeartbeatStream::open(self.client()?, envelope)
                .await
                .map_err(|status| failure(&status))?,
        };
        let response: StreamAppendResult<Types> =
            codec::decode(&response.payload).map_err(|status| failure(&status))?;
        // After a rejection the follower reads no more from the stream.
        self.beats = response.is_ok().then_some(beats);
        Ok(response)
    }

    fn timeout(&self, what: &str, after: Duration) -> Failure {
        RPCError::Network(NetworkError::from_string(format!(
            "member {} gave no {what} within {after:?}",
            self.target
        )))
    }
}

/// A long-lived stream of heartbeats to one member. openraft would open a stream for each heartbeat, and a call costs several times as much
/// as a message. Those calls would dominate the work of an idle leader.
struct HeartbeatStream {
    heartbeats: mpsc::Sender<Envelope>,
    answers: tonic::Streaming<Envelope>,
}

impl HeartbeatStream {
    /// Opens the stream with its first heartbeat, and returns the response.
    async fn open(mut client: RaftClient<Channel>, first: Envelope) -> Result<(Self, Envelope), Status> {
        let (heartbeats, queue) = mpsc::channel(1);
        heartbeats
            .send(first)
            .await
            .map_err(|_| Self::stream_ended_error())?;
        let answers = client.append(ReceiverStream::new(queue)).await?.into_inner();
        let mut beats = Self { heartbeats, answers };
        let response = beats.next_response().await?;
        Ok((beats, response))
    }

    /// Sends a heartbeat. Fails if the stream or its connection is closed.
    async fn send(&mut self, heartbeat: Envelope) -> Result<Envelope, Status> {
        self.heartbeats
            .send(heartbeat)
            .await
            .map_err(|_| Self::stream_ended_error())?;
        self.next_response().await
    }

    async fn next_response(&mut self) -> Result<Envelope, Status> {
        self.answers.message().await?.ok_or_else(Self::stream_ended_error)
    }

    fn stream_ended_error() -> Status {
        Status::unavailable("the stream of heartbeats has ended")
    }
}

impl<D: Dir> NetBackoff<Types> for Peer<D> {
    fn backoff(&self) -> Option<Backoff> {
        None // use the backoff from openraft's configuration
    }
}

impl<D: Dir> NetVote<Types> for Peer<D> {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, Failure> {
        self.call(&request, &option, |mut client, envelope| async move {
            client.vote(envelope).await
        })
        .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, Failure> {
        self.call(&request, &option, |mut client, envelope| async move {
            client.pre_vote(envelope).await
        })
        .await
    }
}

impl<D: Dir> NetTransferLeader<Types> for Peer<D> {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, Failure> {
        self.call(&request, &option, |mut client, envelope| async move {
            client.transfer(envelope).await
        })
        .await
    }
}

impl<D: Dir> NetStreamAppend<Types> for Peer<D> {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Types>, Failure>>, Failure>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.lane == Lane::Heartbeat {
            let answers = stream::unfold(Some((self, input)), |state| async move {
                let (peer, mut input) = state?;
                let response = peer.send_heartbeat(&input.next().await?).await;
                let next = response.is_ok().then_some((peer, input));
                Some((response, next))
            });
            let answers: BoxStream<'s, _> = Box::pin(answers);
            return Box::pin(std::future::ready(Ok(answers)));
        }
        Box::pin(async move {
            let mut client = self.client()?;
            let unanswered = InFlightSizes::default();
            let sent = unanswered.clone();
            let envelopes = input.filter_map(move |request| {
                let envelope = codec::envelope(&request).map_err(|status| {
                    tracing::error!(%status, "an append request can't be encoded");
                });
                let envelope = envelope.ok();
                let bytes = envelope.as_ref().map_or(0, |envelope| envelope.payload.len());
                sent.send_modify(|sizes| sizes.push_back(bytes));
                std::future::ready(envelope)
            });
            let answers = client.append(Request::new(envelopes));
            let answers = match tokio::time::timeout(APPEND_TIMEOUT, answers).await {
                Ok(Ok(answers)) => answers.into_inner(),
                Ok(Err(status)) => {
                    // openraft backs off between the messages of a stream, but not between streams that fail to open.
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                    return Err(failure(&status));
                }
                Err(_) => return Err(self.timeout("stream", APPEND_TIMEOUT)),
            };
            let waiting = AppendResponses { answers, unanswered };
            let results = stream::unfold(Some((waiting, &*self)), |state| async move {
                let (mut waiting, peer) = state?;
                let result = waiting.next(peer).await?;
                let next = result.is_ok().then_some((waiting, peer));
                Some((result, next))
            });
            Ok(Box::pin(results) as BoxStream<'s, _>)
        })
    }
}

/// The sizes of the unanswered messages of one append stream, oldest first.
type InFlightSizes = watch::Sender<VecDeque<usize>>;

/// The responses of one append stream. The timeout runs only while a response is outstanding.
struct AppendResponses {
    answers: tonic::Streaming<Envelope>,
    unanswered: InFlightSizes,
}

impl AppendResponses {
    async fn next<D: Dir>(&mut self, peer: &Peer<D>) -> Option<Result<StreamAppendResult<Types>, Failure>> {
        let response = tokio::select! {
            biased;
            response = self.answers.message() => response.transpose()?,
            patience = wait_for_timeout(&self.unanswered) => return Some(Err(peer.timeout("answer", patience))),
        };
        self.unanswered.send_modify(|sizes| {
            sizes.pop_front();
        });
        let response = response.and_then(|envelope| codec::decode(&envelope.payload));
        Some(response.map_err(|status| failure(&status)))
    }
}

/// Resolves when the oldest unanswered message times out, and returns the timeout.
async fn wait_for_timeout(unanswered: &InFlightSizes) -> Duration {
    let mut sizes = unanswered.subscribe();
    let owed = sizes.wait_for(|sizes| !sizes.is_empty()).await;
    let bytes = owed.map(|sizes| sizes[0]).expect("the sender is right here");
    let patience = APPEND_TIMEOUT + Duration::from_millis(bytes as u64 * 1000 / MIN_BYTES_PER_SECOND);
    tokio::time::sleep(patience).await;
    patience
}

/// The first chunk of a snapshot transfer.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) len: u64,
}

impl<D: Dir> NetSnapshot<Types> for Peer<D> {
    type SnapshotData = SnapshotFile<D>;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotFile<D>>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut client = self.client()?;
        let file = snapshot.snapshot;
        let header = SnapshotHeader {
            vote,
            meta: snapshot.meta,
            len: file.len(),
        };
        let header = codec::envelope(&header)
            .map_err(|status| failure(&status))?
            .payload;
        let header = SnapshotChunk {
            chunk: Some(snapshot_chunk::Chunk::Header(header)),
        };
        let chunks = stream::unfold(0, move |offset| {
            let chunk = file.chunk(offset);
            std::future::ready(match chunk {
                Ok(data) if data.is_empty() => None,
                Ok(data) => {
                    let next = offset + data.len() as u64;
                    Some((
                        SnapshotChunk {
                            chunk: Some(snapshot_chunk::Chunk::Data(data)),
                        },
                        next,
                    ))
                }
                Err(cause) => {
                    tracing::error!(error = %cause, "failed to read the snapshot that is being sent");
                    None // the receiver detects the truncated snapshot
                }
            })
        });
        let chunks = stream::once(std::future::ready(header)).chain(chunks);
        let sending = tokio::time::timeout(SNAPSHOT_TIMEOUT, client.snapshot(Request::new(chunks)));
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = sending => answer,
        };
        let answer = match answer {
            Ok(answer) => answer.map_err(|status| failure(&status))?,
            Err(_) => return Err(self.timeout("answer to a snapshot", SNAPSHOT_TIMEOUT).into()),
        };
        Ok(codec::decode(&answer.into_inner().payload).map_err(|status| failure(&status))?)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use host::clock::unix_now;
    use http_body_util::{BodyStream, StreamBody};
    use hyper::body::Frame;
    use identity::ca::Subject;
    use identity::member_certificate::ReloadableCertificate;
    use identity::trust::TrustStore;
    use rpc::tls::TlsError;
    use tonic::body::Body;
    use tower::ServiceExt;

    use super::*;
    use crate::Node;
    use crate::peers::Transport;
    use crate::store::sim::{Fault, SimDir};
    use crate::tests::cluster::{Cluster, assert_applied, config_map_command, wait_until_applied};

    const LARGE: usize = 900_000;

    /// A transport that delays a large message for longer than `APPEND_TIMEOUT`.
    struct SlowTransport(Peers);

    impl Transport for SlowTransport {
        fn channel(&self, id: MemberId, member: &Member, lane: Lane) -> Result<Channel, TlsError> {
            self.0.set_address(id, member);
            let channel = self.0.channel(id, lane).expect("it is known")?;
            let slow =
                move |request: http::Request<Body>| channel.clone().oneshot(request.map(delay_large_frames));
            Ok(Channel::new(tower::service_fn(slow)))
        }
    }

    fn delay_large_frames(body: Body) -> Body {
        Body::new(StreamBody::new(StreamExt::then(
            BodyStream::new(body),
            delay_if_large,
        )))
    }

    async fn delay_if_large(frame: Result<Frame<Bytes>, Status>) -> Result<Frame<Bytes>, Status> {
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        if data.is_some_and(|data| data.len() >= LARGE) {
            tokio::time::sleep(APPEND_TIMEOUT + Duration::from_secs(1)).await;
        }
        frame
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_large_entry_arrives_over_a_slow_link() {
        let mut cluster = Cluster::new(1000);
        let subject = Subject::Member { id: 1, hosts: vec![] };
        let live = ReloadableCertificate::new(&cluster.ca.issue(&subject, unix_now()).unwrap()).unwrap();
        let trust = TrustStore::new(cluster.ca.certificate()).unwrap();
        let peers = Peers::new(SlowTransport(live.client_config(&trust).into()));
        let (log, snapshots) = (SimDir::new(Fault::None, 1), SimDir::new(Fault::None, 2));
        let first = Node::start(cluster.config(1), log, snapshots, peers)
            .await
            .unwrap();
        first.initialize(Member::default()).await.unwrap();
        let second = cluster.start(2).await;
        first.add_learner(2, cluster.member(2)).await.unwrap();
        assert_applied(first.propose(config_map_command("large", LARGE)).await.unwrap());
        wait_until_applied(&second, "large").await;
    }
}

//! Routes client calls to a pod's node, regardless of which member holds the node's session.
//!
//! The member asks the agent over its session to open `Node.Carry`. If another member holds the session, the call goes through that
//! member's `Relay.Call`. Both paths produce two bounded channels and propagate cancellation in both directions.

mod usage;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered};
use futures_util::{Stream, StreamExt};
use host::new_uuid;
use identity::MemberId;
use raft::{Channel, Node};
use rpc::v1::relay_client::RelayClient;
use rpc::v1::{CallDown, CallOpen, CallerIdentity, CarryDown, CarryUp, Open, call_down, carry_up, open};
use state::rbac::RbacUser;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Code, Status, Streaming};

use crate::session::Sessions;
use crate::tunnel::{self, Tunnel};

/// How long an agent has to open a requested call.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Slightly longer than `OPEN_TIMEOUT`, so that the other member's timeout fires first.
const RELAY_TIMEOUT: Duration = Duration::from_secs(12);
/// The number of frames buffered per direction before the sender blocks.
const FRAMES_MAX: usize = 16;

/// Opens calls to nodes through whichever member holds their session.
#[derive(Clone)]
pub struct NodeCalls {
    node: Node,
    sessions: Sessions,
    tunnel: Arc<tunnel::Shared>,
}

/// A call in progress. To cancel it, drop `up` first or drop the whole value.
#[derive(Debug)]
pub struct Call {
    /// Frames from the node. Dropping this cancels the call. A failure arrives as a final `Err`.
    pub up: mpsc::Receiver<Result<CarryUp, Status>>,
    /// Frames to the node. Dropping this while `up` is alive half-closes the call.
    pub down: mpsc::Sender<CarryDown>,
}

impl NodeCalls {
    /// Uses this member's sessions and, through `node`, those of the other members.
    pub(crate) fn new(node: Node, sessions: Sessions) -> Self {
        Self {
            node,
            sessions,
            tunnel: Arc::default(),
        }
    }

    /// Returns the tunnel to pods. All tunnels of a member share their connections and limits.
    pub fn tunnel(&self) -> Tunnel {
        Tunnel::new(self.node.clone(), self.clone(), self.tunnel.clone())
    }

    /// Opens a call to a node. Fails with UNAVAILABLE if the node has no session or does not respond in time.
    pub async fn open(
        &self,
        who: &RbacUser,
        node: &str,
        call: open::Call,
        pod_uid: &str,
    ) -> Result<Call, Status> {
        let open = Open {
            call_id: new_uuid(),
            pod_uid: pod_uid.to_owned(),
            call: Some(call),
        };
        match self.open_local(node, open.clone()).await {
            Err(status) if status.code() == Code::NotFound => self.open_via_peers(who, node, open).await,
            opened => opened,
        }
    }

    /// Opens a call to a node whose session is on this member. Fails with NOT_FOUND otherwise.
    pub(crate) async fn open_local(&self, node: &str, open: Open) -> Result<Call, Status> {
        let carried = self.sessions.request_call(node, open)?;
        match tokio::time::timeout(OPEN_TIMEOUT, carried).await {
            Ok(Ok(call)) => Ok(call),
            Ok(Err(_)) => Err(Status::unavailable(format!(
                "the session of node {node} has ended"
            ))),
            Err(_) => Err(Status::unavailable(format!(
                "the agent of node {node} did not answer within {} s",
                OPEN_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Tries all other members concurrently, since any of them may hold the session.
    async fn open_via_peers(&self, who: &RbacUser, node: &str, open: Open) -> Result<Call, Status> {
        let members = self.node.members().into_iter().map(|info| info.id);
        let others: Vec<MemberId> = members.filter(|id| *id != self.node.id()).collect();
        let mut tries: FuturesUnordered<_> = others
            .into_iter()
            .map(|id| self.open_via_member(id, who, node, open.clone()))
            .collect();
        let mut failed = Status::unavailable(format!(
            "node {node} has no session with any controller: its agent is not running or can't reach them"
        ));
        while let Some(opened) = tries.next().await {
            match opened {
                Ok(call) => return Ok(call),
                // This member has no such session or is down. Another one may have it.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => {
                    tracing::debug!(node, %status, "another controller failed to relay a call");
                    // A status without a source error is the member's own response, as opposed to a transport failure.
                    if std::error::Error::source(&status).is_none() {
                        failed = status;
                    }
                }
            }
        }
        Err(failed)
    }

    async fn open_via_member(
        &self,
        id: MemberId,
        who: &RbacUser,
        node: &str,
        open: Open,
    ) -> Result<Call, Status> {
        let unusable = || Status::not_found(format!("controller {id} can't be reached"));
        let channel = match open.call {
            Some(open::Call::SendVolume(_) | open::Call::ReceiveVolume(_) | open::Call::ImportVolume(_)) => {
                self.node.dedicated_peer_channel(id)
            }
            _ => self.node.peer_channel(id),
        };
        let channel: Channel = channel.and_then(Result::ok).ok_or_else(unusable)?;
        let open = CallOpen {
            node: node.to_owned(),
            open: Some(open),
            caller: Some(CallerIdentity {
                name: who.name.clone(),
                groups: who.groups.clone(),
            }),
        };
        let (begin, begun) = oneshot::channel();
        let mut client = RelayClient::new(channel);
        let calling = client.call(frames_to_member(open, begun));
        let answer = tokio::time::timeout(RELAY_TIMEOUT, calling).await;
        let answer = answer.map_err(|_| Status::unavailable(format!("controller {id} did not answer")))??;
        let (call, downward) = create_channels(answer.into_inner());
        if begin.send(downward).is_err() {
            return Err(Status::unavailable(format!("controller {id} ended the call")));
        }
        Ok(call)
    }
}

/// Builds the request stream for another member: `open`, the frames once the call has started, and `finish` unless the client cancelled.
fn frames_to_member(open: CallOpen, begun: oneshot::Receiver<Downstream>) -> impl Stream<Item = CallDown> {
    enum RequestStreamState {
        Waiting(oneshot::Receiver<Downstream>),
        Going(Downstream),
        CallOutcome,
    }
    let frame = |frame| CallDown { frame: Some(frame) };
    let first = stream::iter([frame(call_down::Frame::Open(open))]);
    first.chain(stream::unfold(
        RequestStreamState::Waiting(begun),
        move |feed| async move {
            let mut downward = match feed {
                RequestStreamState::Waiting(begun) => begun.await.ok()?, // the call never began
                RequestStreamState::Going(downward) => downward,
                RequestStreamState::CallOutcome => return None,
            };
            match downward.next().await {
                DownstreamEvent::Frame(next) => Some((
                    frame(call_down::Frame::Down(next)),
                    RequestStreamState::Going(downward),
                )),
                DownstreamEvent::Finish => Some((
                    frame(call_down::Frame::Finish(true)),
                    RequestStreamState::CallOutcome,
                )),
                DownstreamEvent::Cancelled | DownstreamEvent::Ended => None,
            }
        },
    ))
}

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallOutcome {
    Pending,
    /// The client cancelled.
    Cancelled,
    /// The node finished its response.
    Ended,
}

/// The next event in the direction of the node.
pub(crate) enum DownstreamEvent {
    /// A frame to send.
    Frame(CarryDown),
    /// The client half-closed. The node may continue to respond.
    Finish,
    /// The client cancelled.
    Cancelled,
    /// The node's side has ended.
    Ended,
}

/// The frames that go to the node.
pub(crate) struct Downstream {
    frames: mpsc::Receiver<CarryDown>,
    /// The sender of the opposite direction, used to detect whether the client is still connected.
    up: mpsc::WeakSender<Result<CarryUp, Status>>,
    over: watch::Receiver<CallOutcome>,
}

impl Downstream {
    pub(crate) async fn next(&mut self) -> DownstreamEvent {
        tokio::select! {
            biased;
            end = wait_for_end(&mut self.over) => end,
            frame = self.frames.recv() => match frame {
                Some(frame) => DownstreamEvent::Frame(frame),
                None => match self.up.upgrade() {
                    // A cancelling client drops both ends, which must not be mistaken for a half-close.
                    Some(up) if up.is_closed() => DownstreamEvent::Cancelled,
                    Some(_) => DownstreamEvent::Finish,
                    // The opposite direction has just ended and is about to publish its outcome.
                    None => wait_for_end(&mut self.over).await,
                },
            },
        }
    }
}

/// Waits for the opposite direction to end and returns its outcome.
async fn wait_for_end(over: &mut watch::Receiver<CallOutcome>) -> DownstreamEvent {
    match over
        .wait_for(|over| *over != CallOutcome::Pending)
        .await
        .as_deref()
    {
        Ok(CallOutcome::Cancelled) => DownstreamEvent::Cancelled,
        Ok(CallOutcome::Ended | CallOutcome::Pending) | Err(_) => DownstreamEvent::Ended,
    }
}

/// Creates both directions of a call whose responses arrive on `inbound`.
pub(crate) fn create_channels(inbound: Streaming<CarryUp>) -> (Call, Downstream) {
    let (down, frames) = mpsc::channel(FRAMES_MAX);
    let (answers, up) = mpsc::channel(FRAMES_MAX);
    let (over, ended) = watch::channel(CallOutcome::Pending);
    let downward = Downstream {
        frames,
        up: answers.downgrade(),
        over: ended,
    };
    tokio::spawn(async move {
        let end = forward_responses(inbound, answers).await;
        over.send_replace(end);
    });
    (Call { up, down }, downward)
}

async fn forward_responses(
    mut inbound: Streaming<CarryUp>,
    up: mpsc::Sender<Result<CarryUp, Status>>,
) -> CallOutcome {
    loop {
        let message = tokio::select! {
            biased;
            () = up.closed() => return CallOutcome::Cancelled,
            message = inbound.message() => message,
        };
        let answer = match message {
            Ok(None) => return CallOutcome::Ended,
            Ok(Some(frame)) => frame_to_result(frame),
            // Report a transport error as UNAVAILABLE, because a retry may reach the node through another member.
            Err(status) if std::error::Error::source(&status).is_some() => Err(Status::unavailable(format!(
                "the connection to the node has ended: {}",
                status.message()
            ))),
            Err(status) => Err(status),
        };
        let last = answer.is_err();
        if up.send(answer).await.is_err() {
            return CallOutcome::Cancelled;
        }
        if last {
            return CallOutcome::Ended;
        }
    }
}

/// Converts an agent's error frame into a `Status` and passes other frames through.
fn frame_to_result(frame: CarryUp) -> Result<CarryUp, Status> {
    match frame.frame {
        Some(carry_up::Frame::Error(error)) => Err(match Code::from_i32(error.code) {
            Code::Ok => Status::internal("the node failed without a reason"),
            code => Status::new(code, error.message),
        }),
        Some(carry_up::Frame::CallId(_)) | None => Err(Status::internal("the node sent an empty frame")),
        Some(_) => Ok(frame),
    }
}

#[cfg(test)]
mod tests {
    use rpc::v1::CallError;

    use super::*;

    fn error(code: i32) -> Result<CarryUp, Status> {
        frame_to_result(CarryUp {
            frame: Some(carry_up::Frame::Error(CallError {
                code,
                message: "why".to_owned(),
            })),
        })
    }

    #[test]
    fn node_error_frame_becomes_call_status() {
        let status = error(5).unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::NotFound, "why"));
        assert_eq!(error(0).unwrap_err().code(), Code::Internal);
        assert_eq!(error(99).unwrap_err().code(), Code::Unknown);
        assert!(frame_to_result(CarryUp { frame: None }).is_err());
    }

    fn call_channels() -> (
        Call,
        Downstream,
        mpsc::Sender<Result<CarryUp, Status>>,
        watch::Sender<CallOutcome>,
    ) {
        let (down, frames) = mpsc::channel(FRAMES_MAX);
        let (answers, up) = mpsc::channel(FRAMES_MAX);
        let (over, ended) = watch::channel(CallOutcome::Pending);
        let downward = Downstream {
            frames,
            up: answers.downgrade(),
            over: ended,
        };
        (Call { up, down }, downward, answers, over)
    }

    #[tokio::test]
    async fn dropped_sender_half_closes_unless_client_disconnected() {
        let (call, mut downward, _answers, _over) = call_channels();
        call.down.send(CarryDown::default()).await.unwrap();
        drop(call.down);
        assert!(matches!(downward.next().await, DownstreamEvent::Frame(_)));
        assert!(matches!(downward.next().await, DownstreamEvent::Finish));
        drop(call.up);

        let (call, mut downward, _answers, _over) = call_channels();
        drop(call);
        assert!(matches!(downward.next().await, DownstreamEvent::Cancelled));
    }

    #[tokio::test]
    async fn cancellation_is_not_mistaken_for_half_close() {
        let (call, mut downward, answers, over) = call_channels();
        drop(call);
        drop(answers); // what `forward_responses` does first when it returns
        let (next, _) =
            tokio::join!(biased; downward.next(), async { over.send_replace(CallOutcome::Cancelled) });
        assert!(matches!(next, DownstreamEvent::Cancelled));
    }

    #[tokio::test]
    async fn cancellation_overtakes_queued_frames() {
        let (call, mut downward, _answers, over) = call_channels();
        call.down.send(CarryDown::default()).await.unwrap();
        over.send_replace(CallOutcome::Cancelled);
        assert!(matches!(downward.next().await, DownstreamEvent::Cancelled));
        over.send_replace(CallOutcome::Ended);
        assert!(matches!(downward.next().await, DownstreamEvent::Ended));
    }
}

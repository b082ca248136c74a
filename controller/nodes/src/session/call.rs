//! `Node.Carry`, the stream that an agent opens for a call requested over its session.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use rpc::v1::{CarryDown, CarryUp, carry_up};
use tonic::{Status, Streaming};

use super::registry::Sessions;
use crate::node_calls::{self, Downstream, DownstreamEvent};

/// The agent sends the first frame, which identifies the call, when it opens the stream.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the stream of frames for the agent of `node`.
pub(super) fn serve_call(
    sessions: Sessions,
    node: String,
    inbound: Streaming<CarryUp>,
) -> impl Stream<Item = Result<CarryDown, Status>> {
    stream::once(accept_call(sessions, node, inbound)).flat_map(|begun| match begun {
        Ok(downward) => stream::unfold(Some(downward), next).left_stream(),
        Err(status) => stream::iter([Err(status)]).right_stream(),
    })
}

async fn accept_call(
    sessions: Sessions,
    node: String,
    mut inbound: Streaming<CarryUp>,
) -> Result<Downstream, Status> {
    let first = tokio::time::timeout(FIRST_FRAME_TIMEOUT, inbound.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first frame"))??;
    let Some(carry_up::Frame::CallId(call_id)) = first.and_then(|frame| frame.frame) else {
        return Err(Status::invalid_argument("the first frame has to be callID"));
    };
    let waiting = sessions.take_pending_call(&node, &call_id);
    let waiting = waiting.ok_or_else(|| Status::not_found("no client is waiting for this call"))?;
    let (call, downward) = node_calls::create_channels(inbound);
    match waiting.send(call) {
        Ok(()) => Ok(downward),
        Err(_) => Err(Status::cancelled("the client has left")),
    }
}

async fn next(downward: Option<Downstream>) -> Option<(Result<CarryDown, Status>, Option<Downstream>)> {
    let mut downward = downward?;
    match downward.next().await {
        DownstreamEvent::Frame(frame) => Some((Ok(frame), Some(downward))),
        DownstreamEvent::Cancelled => Some((Err(Status::cancelled("the client has left")), None)),
        DownstreamEvent::Finish | DownstreamEvent::Ended => None,
    }
}

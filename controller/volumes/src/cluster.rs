//! The interface to the controller: the replicated state, proposals, events and calls to nodes.

use std::time::Duration;

use futures_util::future::BoxFuture;
use leader::WriteError;
use proto::state::v1::Transaction;
use proto::v1::Event;
use rpc::v1::{CarryDown, CarryUp, carry_up, open};
use state::State;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

/// The longest time for which a node may send nothing on a call. A working node reports its progress every second.
const FRAME_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster, as its leader sees it in one term.
pub trait Cluster: Send + Sync {
    /// Returns the applied state.
    fn state(&self) -> State;
    /// Returns the time in milliseconds since 1970.
    fn now_ms(&self) -> i64;
    /// Proposes a transaction and waits until [`Cluster::state`] includes it. The error explains why that is not known to be the case.
    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), WriteError>>;
    /// Opens a call to a node. Fails with UNAVAILABLE if the node has no session.
    fn call<'a>(&'a self, node: &'a str, call: open::Call) -> BoxFuture<'a, Result<NodeCall, Status>>;
    /// Records an event.
    fn record(&self, event: Event);
}

/// A call in progress. Dropping it cancels the call.
pub struct NodeCall {
    /// Frames from the node. A failure arrives as a final `Err`.
    pub up: mpsc::Receiver<Result<CarryUp, Status>>,
    /// Frames to the node. Dropping this while `up` is alive half-closes the call.
    pub down: mpsc::Sender<CarryDown>,
}

impl NodeCall {
    /// Returns the node's next frame, or `None` if the node has closed the call.
    pub(crate) async fn next_frame(&mut self) -> Result<Option<carry_up::Frame>, Status> {
        let Ok(received) = timeout(FRAME_TIMEOUT, self.up.recv()).await else {
            let seconds = FRAME_TIMEOUT.as_secs();
            return Err(Status::deadline_exceeded(format!(
                "the node sent nothing for {seconds} s"
            )));
        };
        Ok(received.transpose()?.and_then(|received| received.frame))
    }
}

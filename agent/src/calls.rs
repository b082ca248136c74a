//! Client calls that this node executes: logs, exec, port-forward, tunnel connections, inspect, describe, metrics and images.
//!
//! The controller requests a call with `Open`. The agent opens a `Carry` stream and sends the call's id first. Frames flow both ways
//! over bounded channels. A failure is sent as a final `CallError` frame. When the client disconnects, the call stops silently.

mod backup;
mod diagnose;
mod exec;
mod images;
mod logs;
mod port_forward;
mod scrape;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use proto::Feature;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{
    CallError, CarryDown, CarryUp, DescribeResponse, InspectResponse, Open, carry_down, carry_up, open,
};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::auth::controller_link::ControllerLink;
use crate::health::Health;
use crate::kubelet::Collector;
use crate::pod::{NodeContext, PodHandle};
use crate::pod_manager::PodManager;

/// Concurrent calls; further calls are refused. Followed logs and interactive shells last long.
const CALLS_MAX: usize = 128;
/// Concurrent port-forward connections. They have their own limit, so that a browser's dozens of connections cannot block a shell.
const CONNECTIONS_MAX: usize = 256;
/// Concurrent connections of the controllers' tunnel. Five controllers at their limit for the `proxy` subresources leave more than a third
/// for webhooks and aggregated APIs.
const DIALS_MAX: usize = 2048;
/// Length of the queue of frames to the controller. The producer waits while it is full.
const FRAMES_MAX: usize = 8;
/// The time limit for opening a call's `Carry` stream. The controller waits ten seconds for it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a finished call waits for the controller to close it. That happens once the client has read the last frame.
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// Executes calls. Clones share the limits.
#[derive(Clone)]
pub(crate) struct CallHandler {
    node: Arc<NodeContext>,
    pods: Arc<PodManager>,
    health: Arc<Health>,
    collector: Collector,
    call_permits: Arc<Semaphore>,
    connection_permits: Arc<Semaphore>,
    dial_permits: Arc<Semaphore>,
    /// The runtime for calls. It is not the session's runtime, because calls must not delay heartbeats.
    runtime: Runtime,
    /// The schema level of the controller that requested the current call.
    member_level: u32,
}

/// Why a call stops.
pub(crate) enum CallAbort {
    /// A failure to report to the client.
    Failed(Status),
    /// The client has disconnected, or the connection is closed.
    Disconnected,
}

impl From<Status> for CallAbort {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

/// Frames to the client.
#[derive(Clone)]
pub(crate) struct ToClient(mpsc::Sender<CarryUp>);

impl ToClient {
    /// Sends a frame, and waits while the queue is full.
    async fn send(&self, frame: carry_up::Frame) -> Result<(), CallAbort> {
        let frame = CarryUp { frame: Some(frame) };
        self.0.send(frame).await.map_err(|_| CallAbort::Disconnected)
    }

    /// Resolves when the connection is closed.
    async fn closed(&self) {
        self.0.closed().await;
    }
}

/// Frames from the client.
pub(crate) struct FromClient {
    frames: Streaming<CarryDown>,
    ended: bool,
}

impl FromClient {
    /// Returns the next frame, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<carry_down::Frame>, CallAbort> {
        while !self.ended {
            match self.frames.message().await {
                Ok(Some(CarryDown { frame: Some(frame) })) => return Ok(Some(frame)),
                Ok(Some(_)) => {}
                Ok(None) => self.ended = true,
                Err(_) => return Err(CallAbort::Disconnected),
            }
        }
        Ok(None)
    }

    /// Discards frames until the controller closes the call.
    async fn drain(&mut self) {
        while let Ok(Some(_)) = self.next().await {}
    }

    /// Resolves when the client disconnects. For calls that take no input.
    async fn wait_for_disconnect(&mut self, up: &ToClient) {
        loop {
            tokio::select! {
                () = up.closed() => return,
                frame = self.next(), if !self.ended => if frame.is_err() { return },
            }
        }
    }
}

impl CallHandler {
    /// Creates the handler. Its calls run on the current Tokio runtime.
    pub(crate) fn new(
        node: Arc<NodeContext>,
        pods: Arc<PodManager>,
        health: Arc<Health>,
        collector: Collector,
    ) -> Self {
        Self {
            node,
            pods,
            health,
            collector,
            call_permits: Arc::new(Semaphore::new(CALLS_MAX)),
            connection_permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            dial_permits: Arc::new(Semaphore::new(DIALS_MAX)),
            runtime: Runtime::current(),
            member_level: 0,
        }
    }

    /// Starts a call that the controller at `address` requested, as a separate task. The call gets its own connection: unread data fills
    /// the flow-control window of all streams of a connection (RFC 9113, section 5.2.1), so a slow reader of a log would otherwise
    /// block the session's heartbeats.
    pub(crate) fn open(
        &self,
        link: Arc<ControllerLink>,
        address: Option<String>,
        member_level: u32,
        open: Open,
    ) {
        let mut calls = self.clone();
        calls.member_level = member_level;
        self.runtime.spawn(async move {
            let call_id = open.call_id.clone();
            let channel = address.ok_or_else(|| Status::unavailable("the session has no connection"));
            let channel = channel.and_then(|address| {
                let made = link.channel_to(address);
                made.map_err(|error| Status::internal(error_chain(&error)))
            });
            let carried = match channel {
                Ok(channel) => calls.serve_stream(channel, open).await,
                Err(status) => Err(status),
            };
            if let Err(error) = carried {
                tracing::debug!(call_id, %error, "failed to open a call's stream");
            }
        });
    }

    async fn serve_stream(&self, channel: Channel, open: Open) -> Result<(), Status> {
        self.health.record_call();
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let up = ToClient(sender);
        let first = carry_up::Frame::CallId(open.call_id);
        if up.send(first).await.is_err() {
            return Err(Status::cancelled("the connection is gone"));
        }
        let mut client = NodeClient::new(channel);
        let opening = client.carry(ReceiverStream::new(frames));
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await;
        let frames =
            opened.map_err(|_| Status::deadline_exceeded("the controller did not respond to Carry"))??;
        let mut down = FromClient {
            frames: frames.into_inner(),
            ended: false,
        };
        let (permits, most) = match &open.call {
            Some(open::Call::PortForward(_)) => (&self.connection_permits, CONNECTIONS_MAX),
            Some(open::Call::Dial(_)) => (&self.dial_permits, DIALS_MAX),
            _ => (&self.call_permits, CALLS_MAX),
        };
        let done = match (open.call, permits.try_acquire()) {
            (None, _) => {
                Err(Status::unimplemented("this agent does not support the call; upgrade the node").into())
            }
            (Some(_), Err(_)) => Err(Status::resource_exhausted(format!(
                "node {} is at its limit of {most} concurrent calls of this kind; try again later",
                self.node.name
            ))
            .into()),
            (Some(call), Ok(_place)) => self.dispatch(call, &open.pod_uid, &up, &mut down).await,
        };
        if let Err(CallAbort::Failed(status)) = done {
            let error = CallError {
                code: status.code().into(),
                message: status.message().to_owned(),
            };
            if up.send(carry_up::Frame::Error(error)).await.is_err() {
                tracing::debug!(%status, "failed to report a call's error: the client has disconnected");
            }
        }
        // Dropping one half of a stream early resets the stream and loses the frames in flight.
        drop(up);
        if tokio::time::timeout(END_TIMEOUT, down.drain()).await.is_err() {
            tracing::debug!("the controller did not close a finished call");
        }
        Ok(())
    }

    async fn dispatch(
        &self,
        call: open::Call,
        uid: &str,
        up: &ToClient,
        down: &mut FromClient,
    ) -> Result<(), CallAbort> {
        match call {
            open::Call::Logs(request) => {
                let name = request
                    .pod
                    .as_ref()
                    .map(|pod| &*pod.container)
                    .unwrap_or_default();
                let pod = self.pod(uid)?;
                let sending = logs::send(&pod, uid, name, &request, up);
                cancel_on_disconnect(sending, up, down).await
            }
            open::Call::Exec(start) => exec::run(&self.pod(uid)?, start, up, down).await,
            open::Call::PortForward(start) => {
                let pod = self.pods.pod(uid).ok_or_else(|| self.pod_not_found())?;
                port_forward::run(&self.node, &pod, start.port, up, down).await
            }
            open::Call::Dial(dial) => {
                let pod = self.pods.pod(uid).ok_or_else(|| self.pod_not_found())?;
                port_forward::dial(&self.node, &pod, dial.port, up, down).await
            }
            open::Call::Inspect(target) => {
                let pod = self.pod(uid)?;
                let reading = async {
                    let read = pod.inspect().await;
                    let read = read.map_err(|error| Status::unavailable(error_chain(&error)))?;
                    let answer = InspectResponse {
                        containers: filter_by_container(read.containers, &target.container, |one| {
                            &one.container
                        }),
                        findings: Vec::new(),
                    };
                    up.send(carry_up::Frame::Inspect(answer)).await
                };
                cancel_on_disconnect(reading, up, down).await
            }
            open::Call::Diagnose(request) => {
                cancel_on_disconnect(diagnose::send(self.pod(uid)?, request, up), up, down).await
            }
            open::Call::Describe(target) => {
                let answer = DescribeResponse {
                    ends: filter_by_container(self.pod(uid)?.terminations(), &target.container, |end| {
                        &end.container
                    }),
                    pulls: match self.pods.pod(uid) {
                        Some(pod) if Feature::PullProgress.is_in(self.member_level) => {
                            crate::pod::running_pulls(&self.node.images, &pod)
                        }
                        _ => Vec::new(),
                    },
                };
                up.send(carry_up::Frame::Describe(answer)).await
            }
            open::Call::Scrape(request) => {
                cancel_on_disconnect(scrape::respond(&self.collector, &request.path, up), up, down).await
            }
            open::Call::UsageHistory(_) => {
                let history = self.collector.usage_history(uid).await;
                up.send(carry_up::Frame::UsageHistory(history)).await
            }
            open::Call::CanaryTraffic(request) => {
                let counts = self.collector.traffic().query_canaries(&request);
                up.send(carry_up::Frame::CanaryTraffic(counts)).await
            }
            open::Call::RouteMetrics(request) => {
                let metrics = self.collector.traffic().query(&request);
                up.send(carry_up::Frame::RouteMetrics(metrics)).await
            }
            open::Call::BackupJob(job) => backup::run(&self.node, &self.pods, &job, up, down).await,
            open::Call::ImportImage(start) => images::import(&self.node, start, up, down).await,
            open::Call::ListImages(_) => images::list(&self.node, up).await,
            open::Call::SendVolume(request) => transfer::send(&self.node, request, up, down).await,
            open::Call::ReceiveVolume(request) => transfer::receive(&self.node, request, up, down).await,
            open::Call::ImportVolume(volume) => transfer::import(&self.node, volume, up, down).await,
        }
    }

    fn pod(&self, uid: &str) -> Result<PodHandle, Status> {
        self.pods.handle(uid).ok_or_else(|| self.pod_not_found())
    }

    fn pod_not_found(&self) -> Status {
        Status::not_found(format!(
            "the pod is not on node {}, or was removed from it",
            self.node.name
        ))
    }
}

/// Runs `work`, and cancels it if the client disconnects.
async fn cancel_on_disconnect(
    work: impl Future<Output = Result<(), CallAbort>>,
    up: &ToClient,
    down: &mut FromClient,
) -> Result<(), CallAbort> {
    tokio::select! {
        done = work => done,
        () = down.wait_for_disconnect(up) => Err(CallAbort::Disconnected),
    }
}

/// Keeps the entries of one container, or all entries if `container` is empty.
fn filter_by_container<T>(all: Vec<T>, container: &str, name: impl Fn(&T) -> &String) -> Vec<T> {
    let wanted = |one: &T| container.is_empty() || name(one) == container;
    all.into_iter().filter(wanted).collect()
}

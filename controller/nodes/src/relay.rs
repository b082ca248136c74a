//! RPCs between members other than consensus: lease renewal at the leader, barrier reports, calls to nodes and event forwarding.

use std::pin::Pin;
use std::time::Duration;

use authorization::{access, check_forwarded};
use futures_util::{Stream, StreamExt};
use host::grpc_service;
use identity::MemberId;
use identity::listen::identity_of;
use identity::principal::Identity;
use rpc::v1::relay_server::{Relay, RelayServer};
use rpc::v1::{
    CallDown, CallerIdentity, CarryDown, CarryUp, EventReports, FetchCaRequest, FetchCaResponse,
    NodesReached, Open, RecordEventsResponse, RenewLeasesRequest, RenewLeasesResponse, Settled, UsageRequest,
    UsageResponse, call_down, open,
};
use state::rbac::RbacUser;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::Components;
use crate::leases;
use crate::node_calls::Call;

/// The caller sends the first frame when it opens the stream.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of events accepted per call.
const EVENTS_MAX: usize = 10_000;

/// Returns the routes that are served on the peer port alongside consensus.
pub fn routes(components: &Components) -> Routes {
    Routes::new(RelayServer::new(components.clone()))
}

impl Components {
    /// Requires a current member, because a removed member's certificate stays valid for a while.
    fn require_member<T>(&self, request: &Request<T>) -> Result<MemberId, Status> {
        match identity_of(request)? {
            Identity::Member(id) if self.node.members().iter().any(|found| found.id == id) => Ok(id),
            other => Err(Status::permission_denied(format!(
                "{other} is not a member of this cluster"
            ))),
        }
    }

    /// Authorizes the original caller again, so that a member with stale permissions cannot be used to bypass a denial.
    async fn authorize_again(
        &self,
        caller: Option<CallerIdentity>,
        request_open: &Open,
    ) -> Result<(), Status> {
        // A tunnel connection belongs to the member and serves many requests, each of which that member authorizes.
        if matches!(request_open.call, Some(open::Call::Dial(_))) {
            return Ok(());
        }
        let Some(caller) = caller else {
            return Err(Status::permission_denied(
                "the relaying controller did not identify the caller: upgrade it",
            ));
        };
        let who = RbacUser::authenticated(caller.name, &caller.groups);
        if who.is_admin() {
            return Ok(());
        }
        let call = request_open
            .call
            .as_ref()
            .ok_or_else(|| Status::invalid_argument("open has no call"))?;
        let state = self.node.read().await?;
        let Some(access) = access::forwarded_call_access(&state, call, &request_open.pod_uid) else {
            return Err(Status::unavailable("the pod of this call does not exist"));
        };
        check_forwarded(&state, &who, &access)
    }
}

grpc_service!(
    /// The calls that other members relay.
    impl Relay for Components {
        type BarrierStream = ReceiverStream<Result<Settled, Status>>;
        type CallStream = Pin<Box<dyn Stream<Item = Result<CarryUp, Status>> + Send>>;

        async fn renew_leases(
            &self,
            request: Request<RenewLeasesRequest>,
        ) -> Result<Response<RenewLeasesResponse>, Status> {
            self.require_member(&request)?;
            let renewed = leases::renew_as_leader(&self.node, &self.leases, request.into_inner().nodes).await;
            Ok(Response::new(RenewLeasesResponse {
                granted: renewed.is_some(),
                lease_ms: renewed.as_ref().and_then(|renewed| renewed.lease_ms).unwrap_or(0),
                behind: renewed.and_then(|renewed| renewed.read_index),
            }))
        }

        async fn barrier(
            &self,
            request: Request<Streaming<NodesReached>>,
        ) -> Result<Response<Self::BarrierStream>, Status> {
            self.require_member(&request)?;
            let mut leadership = self.node.leadership();
            if !leadership.borrow_and_update().is_me {
                return Err(Status::unavailable("this controller does not lead"));
            }
            let (answers, told) = mpsc::channel(1);
            let (barrier, leases) = (self.barrier.clone(), self.leases.clone());
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = leadership.wait_for(|now| !now.is_me) => {}
                    () = barrier.receive_reports(&leases, request.into_inner()) => {}
                    () = barrier.stream_settled(&answers) => {}
                    () = answers.closed() => {}
                }
            });
            Ok(Response::new(ReceiverStream::new(told)))
        }

        async fn call(
            &self,
            request: Request<Streaming<CallDown>>,
        ) -> Result<Response<Self::CallStream>, Status> {
            self.require_member(&request)?;
            let mut frames = request.into_inner();
            let first = tokio::time::timeout(FIRST_FRAME_TIMEOUT, frames.message()).await;
            let first =
                first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first frame"))??;
            let Some(call_down::Frame::Open(open)) = first.and_then(|frame| frame.frame) else {
                return Err(Status::invalid_argument("the first frame has to be open"));
            };
            let request_open = open
                .open
                .ok_or_else(|| Status::invalid_argument("open is empty"))?;
            self.authorize_again(open.caller, &request_open).await?;
            let Call { up, down } = self.calls.open_local(&open.node, request_open).await?;
            let (give_up, given_up) = oneshot::channel();
            tokio::spawn(forward_frames(frames, down, give_up));
            let given_up = async move {
                if given_up.await.is_err() {
                    std::future::pending::<()>().await; // the client finished without cancelling
                }
            };
            Ok(Response::new(Box::pin(
                ReceiverStream::new(up).take_until(Box::pin(given_up)),
            )))
        }

        async fn record_events(
            &self,
            request: Request<EventReports>,
        ) -> Result<Response<RecordEventsResponse>, Status> {
            self.require_member(&request)?;
            let mut events = request.into_inner().events;
            events.truncate(EVENTS_MAX);
            self.events.record_remote(events);
            Ok(Response::new(RecordEventsResponse {}))
        }

        async fn usage(&self, request: Request<UsageRequest>) -> Result<Response<UsageResponse>, Status> {
            self.require_member(&request)?;
            Ok(Response::new(self.calls.local_usage(request.get_ref())))
        }

        /// Each member can fetch the key only once, because a stolen key of the old CA allows impersonating any member.
        async fn fetch_ca(
            &self,
            request: Request<FetchCaRequest>,
        ) -> Result<Response<FetchCaResponse>, Status> {
            let member = self.require_member(&request)?;
            let ca = request.into_inner().ca;
            let state = self.node.read().await?;
            let rotation = state.ca_rotation().filter(|rotation| rotation.ca == ca);
            let (Some(rotation), Some(held)) = (rotation, self.authorities.get(&ca)) else {
                return Err(Status::not_found("this controller does not have that CA"));
            };
            if rotation.members.contains(&member) {
                return Err(Status::permission_denied(
                    "this controller has already fetched the key; if its files were lost, remove it from the cluster and join it again",
                ));
            }
            tracing::info!(member, ca, "a controller is given the key of the new CA");
            Ok(Response::new(FetchCaResponse {
                certificate: held.certificate().to_owned(),
                key: held.key().to_owned(),
            }))
        }
    }
);

/// Forwards a client's frames and signals `give_up` if the client cancels.
async fn forward_frames(
    mut frames: Streaming<CallDown>,
    down: mpsc::Sender<CarryDown>,
    give_up: oneshot::Sender<()>,
) {
    loop {
        match frames
            .message()
            .await
            .map(|frame| frame.and_then(|frame| frame.frame))
        {
            Ok(Some(call_down::Frame::Down(frame))) => {
                if down.send(frame).await.is_err() {
                    return; // the node's side has ended
                }
            }
            Ok(Some(call_down::Frame::Finish(_))) => return,
            Ok(Some(call_down::Frame::Open(_)) | None) | Err(_) => {
                if give_up.send(()).is_err() {
                    tracing::trace!("the call has ended");
                }
                // Dropping `down` before the response stream would look like a half-close.
                down.closed().await;
                return;
            }
        }
    }
}

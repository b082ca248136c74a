//! The service for agents: sessions, the calls that a session requests, certificate renewal, and tokens for pods.
//!
//! - `connection` runs one session, from Hello to its end.
//! - `registry` tracks this member's sessions and their pending calls.
//! - `dispatch` notifies sessions of state changes.
//! - `desired` and `items` compute the diffs for an agent. Pure.
//! - `reports` validates an agent's reports. Pure.
//! - `service_account` decides which pods get tokens. Pure.
//! - `call` serves one call that an agent opens.
//! - `renew` renews a node's certificate.
//! - `csi` serves the calls for CSI drivers and volumes.
//! - `kubelet` serves the calls behind a node's metrics port.

mod call;
mod connection;
mod csi;
mod desired;
mod dispatch;
mod items;
mod kubelet;
mod registry;
mod renew;
mod reports;
mod service_account;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use host::clock::unix_now;
use host::grpc_service;
use identity::authorities::Authorities;
use identity::listen::{Caller, identity_of};
use identity::principal::Identity;
use proto::state::v1::{CsiReport, Key};
use raft::Node;
use rpc::v1::node_server::{Node as NodeApi, NodeServer};
use rpc::v1::{
    AgentMessage, AudienceToken, CarryDown, CarryUp, ControllerMessage, CsiReportResponse, CsiVolumeView,
    ExpansionReport, ExpansionReportResponse, NodeNames, PodTokenRequest, PodTokenResponse, PodVolume,
    RenewRequest, RenewResponse, ReviewScrapeRequest, ReviewScrapeResponse, ServingCertificateRequest,
    ServingCertificateResponse,
};
use state::node_view::Items;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::events::Events;
use crate::leases::Renewals;
use crate::status_queue::StatusQueue;
use desired::Peers;
pub use dispatch::controllers;
pub use registry::Sessions;

/// Largest message of an agent: a batch of reports, a chunk of output.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Sessions that open concurrently; further sessions wait. Each queries the leader and collects the node's whole desired state.
const CONCURRENT_OPENS_MAX: usize = 64;
/// If the leader does not respond in this time, the agent tries another member.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of this member that sessions use. Clones share them.
#[derive(Clone)]
pub struct SessionContext {
    pub(crate) node: Node,
    pub(crate) sessions: Sessions,
    pub(crate) reports: StatusQueue,
    pub(crate) renewals: Renewals,
    pub(crate) events: Events,
    peers: watch::Receiver<Arc<Peers>>,
    items: watch::Receiver<Items>,
    /// The revision that all nodes have applied.
    settled: watch::Receiver<u64>,
    openings: Arc<Semaphore>,
}

impl SessionContext {
    /// Returns the context, and the future that updates its sessions until it is dropped.
    pub(crate) fn new(
        node: Node,
        sessions: Sessions,
        renewals: Renewals,
        events: Events,
        settled: watch::Receiver<u64>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (peers_told, peers) = watch::channel(Arc::default());
        let (items_told, items) = watch::channel(Items::default());
        let dispatch = dispatch::dispatch(node.clone(), sessions.clone(), peers_told, items_told);
        let context = Self {
            node,
            reports: sessions.reports().clone(),
            sessions,
            renewals,
            events,
            peers,
            items,
            settled,
            openings: Arc::new(Semaphore::new(CONCURRENT_OPENS_MAX)),
        };
        (context, dispatch)
    }

    /// Subscribes to the items, which all nodes receive.
    pub(crate) fn items(&self) -> watch::Receiver<Items> {
        self.items.clone()
    }
}

/// The service, for the API's port. The caller must limit its request bodies.
pub fn server(context: SessionContext, authorities: Authorities) -> NodeServer<impl NodeApi> {
    NodeServer::new(Service {
        desk: context,
        authorities,
    })
    .max_decoding_message_size(MESSAGE_BYTES_MAX)
    .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

struct Service {
    desk: SessionContext,
    authorities: Authorities,
}

/// The node name in the client's certificate. A name in a request is never trusted.
fn node_name<T>(request: &Request<T>) -> Result<String, Status> {
    match identity_of(request)? {
        Identity::Node(name) => Ok(name),
        other => Err(Status::permission_denied(format!("{other} is not a node"))),
    }
}

/// Returns the key of the Node with this name.
pub fn node_key(name: &str) -> Key {
    model::object::make_key(model::Kind::Node, "", name)
}

/// Reads the state, including all acknowledged writes.
async fn read_state(node: &Node) -> Result<state::State, Status> {
    let read = tokio::time::timeout(READ_TIMEOUT, node.read()).await;
    let behind =
        |cause: String| Status::unavailable(format!("this controller can't serve agents now: {cause}"));
    let read = read.map_err(|_| behind("no leader answers".to_owned()))?;
    read.map_err(|cause| behind(cause.to_string()))
}

grpc_service!(
    /// The calls of agents.
    impl NodeApi for Service {
        type SessionStream = ReceiverStream<Result<ControllerMessage, Status>>;
        type CarryStream = Pin<Box<dyn Stream<Item = Result<CarryDown, Status>> + Send>>;

        async fn session(
            &self,
            request: Request<Streaming<AgentMessage>>,
        ) -> Result<Response<Self::SessionStream>, Status> {
            let name = node_name(&request)?;
            let caller = request.extensions().get::<Caller>().cloned();
            let caller = caller.ok_or_else(|| Status::unauthenticated("no TLS connection"))?;
            // Only one message is buffered, so a slow agent receives the newest state when it continues to read.
            let (outbox, messages) = mpsc::channel(1);
            tokio::spawn(connection::serve(
                self.desk.clone(),
                name,
                caller.authenticated,
                self.authorities.clone(),
                request.into_inner(),
                outbox,
            ));
            Ok(Response::new(ReceiverStream::new(messages)))
        }

        async fn carry(
            &self,
            request: Request<Streaming<CarryUp>>,
        ) -> Result<Response<Self::CarryStream>, Status> {
            let name = node_name(&request)?;
            let frames = call::serve_call(self.desk.sessions.clone(), name, request.into_inner());
            Ok(Response::new(Box::pin(frames)))
        }

        async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
            let caller = request.extensions().get::<Caller>();
            let caller = caller.ok_or_else(|| Status::unauthenticated("no TLS connection"))?;
            let renewed = renew::renew(&self.desk, &self.authorities, caller, &request.get_ref().csr);
            renewed.await.map(Response::new)
        }

        async fn serving_certificate(
            &self,
            request: Request<ServingCertificateRequest>,
        ) -> Result<Response<ServingCertificateResponse>, Status> {
            let name = node_name(&request)?;
            let caller = request.extensions().get::<Caller>();
            let caller = caller.ok_or_else(|| Status::unauthenticated("no TLS connection"))?;
            let state = read_state(&self.desk.node).await?;
            let (node, csr) = ((name.as_str(), caller.address.ip()), &request.get_ref().csr);
            let certificate = kubelet::sign_serving_certificate(&state, &self.authorities, node, csr)?;
            Ok(Response::new(ServingCertificateResponse { certificate }))
        }

        async fn review_scrape(
            &self,
            request: Request<ReviewScrapeRequest>,
        ) -> Result<Response<ReviewScrapeResponse>, Status> {
            let name = node_name(&request)?;
            let state = read_state(&self.desk.node).await?;
            kubelet::review_scrape(&state, &self.authorities, &name, request.get_ref()).map(Response::new)
        }

        async fn ready_peers(&self, request: Request<NodeNames>) -> Result<Response<NodeNames>, Status> {
            /// An agent probes only a few peers.
            const NAMES_MAX: usize = 16;
            node_name(&request)?;
            let mut names = request.into_inner().names;
            if names.len() > NAMES_MAX {
                return Err(Status::invalid_argument(format!(
                    "a request has at most {NAMES_MAX} names"
                )));
            }
            let state = read_state(&self.desk.node).await?;
            names.retain(|name| {
                let status = state.node(name).and_then(|node| node.status.as_ref());
                let has = |kind| {
                    status.is_some_and(|status| state::fields::conditions::is_true(&status.conditions, kind))
                };
                has("Ready") && !has("NetworkUnavailable")
            });
            Ok(Response::new(NodeNames { names }))
        }

        async fn report_csi(
            &self,
            request: Request<CsiReport>,
        ) -> Result<Response<CsiReportResponse>, Status> {
            let name = node_name(&request)?;
            csi::commit_report(&self.desk, &name, request.into_inner())
                .await
                .map(Response::new)
        }

        async fn get_csi_volume(
            &self,
            request: Request<PodVolume>,
        ) -> Result<Response<CsiVolumeView>, Status> {
            let name = node_name(&request)?;
            let state = read_state(&self.desk.node).await?;
            let authority = self.authorities.issuing(state.ca_rotation());
            csi::describe_volume(&state, &name, request.get_ref(), unix_now(), &|claims| {
                authority.sign_token(claims)
            })
            .map(Response::new)
        }

        async fn report_expansion(
            &self,
            request: Request<ExpansionReport>,
        ) -> Result<Response<ExpansionReportResponse>, Status> {
            let name = node_name(&request)?;
            csi::commit_expansion(&self.desk, &name, request.get_ref()).await?;
            Ok(Response::new(ExpansionReportResponse {}))
        }

        async fn pod_token(
            &self,
            request: Request<PodTokenRequest>,
        ) -> Result<Response<PodTokenResponse>, Status> {
            let name = node_name(&request)?;
            let state = read_state(&self.desk.node).await?;
            let token_request = request.get_ref();
            let life_seconds = service_account::clamp_lifetime(token_request.life_seconds);
            let claims =
                service_account::claims(&state, &name, &token_request.pod_uid, life_seconds, unix_now())?;
            let authority = self.authorities.issuing(state.ca_rotation());
            let mut response = PodTokenResponse {
                life_seconds,
                ..PodTokenResponse::default()
            };
            for (audience, claims) in claims {
                let token = authority.sign_token(&claims);
                match audience.is_empty() {
                    true => response.token = token,
                    false => response.others.push(AudienceToken { audience, token }),
                }
            }
            Ok(Response::new(response))
        }
    }
);

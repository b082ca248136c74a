//! The services of a controller's API port: `service Api` of `proto/schema/api.proto`, and joining. Start at [`routes`].
//!
//! A request passes `guard`, which authenticates and limits it. Its row in the table of `handlers` authorizes it and calls its handler.
//! Writes pass the crates `admission` and `extensions` before they are proposed to Raft.

pub mod audit;
mod audited_call;
pub mod backup_records;
mod filter;
mod guard;
mod handlers;
mod join;
pub mod kubernetes;

use std::sync::Arc;

use admission::keys::{not_found_message, parse_key, parse_kind};
use admission::refusal::{Reason, reject};
use admission::request::{ATTEMPTS_MAX, Author, attempt_id, scoped_request_id, stored_reply};
use extensions::aggregator::Aggregator;
use futures_util::FutureExt;
use host::clock;
use identity::authorities::Authorities;
use nodes::Components;
use nodes::events::Events;
use nodes::node_calls::NodeCalls;
use nodes::session::{self, SessionContext};
use nodes::tunnel::Tunnel;
use nodes::watch::{self as changes, ChangeRing};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Applied, Command, Refused, command};
use raft::Node;
use rpc::v1::api_server::ApiServer;
use rpc::v1::join_server::JoinServer;
use state::State;
use state::record::timestamp;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::service::Routes;

use crate::audit::Audit;
use crate::join::JoinService;
use guard::Guard;
use guard::bearer::TokenVerifier;
use handlers::read::Paginator;

/// Maximum size of a response: one page of a list plus one object.
const RESPONSE_BYTES_MAX: usize = 24 << 20;

/// The implementation of the API. Clones share their state.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) node: Node,
    events: Events,
    calls: NodeCalls,
    tunnel: Tunnel,
    aggregator: Aggregator,
    converter: extensions::conversion::Converter,
    /// Recent changes of the state, for watches.
    ring: ChangeRing,
    /// The snapshots of paginated lists.
    pages: Paginator,
    /// The CAs that sign user certificates. Every join token contains the hash of one.
    authorities: Authorities,
    audit: Audit,
    /// One permit for each concurrent backup.
    backups: Arc<Semaphore>,
    /// One permit for each concurrent volume import.
    imports: Arc<Semaphore>,
    simulations: rpc::load::Quota,
    /// True when this member stops.
    stopped: tokio::sync::watch::Receiver<bool>,
}

/// Builds the services for clients, joining machines and agents behind their guards, and starts to collect changes for watches.
pub fn routes(
    parts: &Components,
    sessions: SessionContext,
    audit: Audit,
    stopped: tokio::sync::watch::Receiver<bool>,
) -> Routes {
    let (node, authorities) = (parts.node.clone(), parts.authorities.clone());
    let join = JoinServer::new(JoinService::new(node.clone(), authorities.clone(), audit.clone()))
        .max_decoding_message_size(join::MESSAGE_BYTES_MAX);
    let agents = session::server(sessions, authorities.clone());
    let bearers = TokenVerifier::new(node, authorities);
    let server = ApiServer::new(Service::new(parts.clone(), audit.clone(), stopped))
        .max_decoding_message_size(guard::wire::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(RESPONSE_BYTES_MAX);
    let clients = Guard::for_client_api(server, bearers, audit, parts.metrics.clone());
    Routes::new(clients)
        .add_service(Guard::new(join, join::MESSAGE_BYTES_MAX))
        .add_service(Guard::new(agents, session::MESSAGE_BYTES_MAX))
}

impl Service {
    fn new(parts: Components, audit: Audit, stopped: tokio::sync::watch::Receiver<bool>) -> Self {
        let (node, calls, authorities) = (parts.node, parts.calls, parts.authorities);
        let ring = ChangeRing::new(0);
        // Subscribe to the changes before reading the applied state, so that none is missed. Duplicates are dropped.
        let following = node.changes();
        tokio::spawn(changes::feed(ring.clone(), node.applied(), following));
        Self {
            tunnel: calls.tunnel(),
            converter: extensions::conversion::Converter::new(calls.tunnel()),
            aggregator: Aggregator::new(node.clone(), calls.tunnel(), authorities.clone()),
            node,
            events: parts.events,
            calls,
            ring,
            pages: Paginator::default(),
            authorities,
            audit,
            backups: Arc::new(Semaphore::new(handlers::backup::BACKUPS_MAX)),
            imports: Arc::new(Semaphore::new(handlers::volume_import::IMPORTS_MAX)),
            simulations: handlers::simulate::quota(),
            stopped,
        }
    }

    /// Performs a linearizable read: the state includes every acknowledged write.
    async fn state(&self) -> Result<State, Status> {
        self.node.read().await.map_err(Status::from)
    }

    /// Proposes a command to Raft. The inner result is the state machine's reply.
    fn propose(
        &self,
        by: &Author,
        request_id: String,
        kind: command::Kind,
    ) -> impl Future<Output = Result<Result<Applied, Refused>, Status>> {
        let command = Command {
            request_id,
            time: Some(timestamp(clock::now_ms())),
            kind: Some(kind),
            actor: by.actor.clone(),
            verb: by.verb.clone(),
            ..Default::default()
        };
        self.node.propose(command).map(|result| match result?.reply {
            Some(Reply::Applied(applied)) => Ok(Ok(applied)),
            Some(Reply::Refused(refused)) => Ok(Err(refused)),
            None => Err(Status::internal("the state machine returned no reply")),
        })
    }
}

/// The error for a write whose preconditions failed on every attempt.
fn too_many_conflicts(what: &str) -> Status {
    reject(
        Reason::Conflict,
        format!("{what} kept changing during this request; try again"),
    )
}

/// Runs CPU-intensive work on the blocking thread pool.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    host::blocking(work)
        .await
        .map_err(|cause| Status::internal(format!("a background task of the request failed: {cause}")))
}

/// Returns the ID for a write: the result of [`scoped_request_id`], or a new one if that is empty.
fn request_id_or_new(own: &str) -> String {
    match own {
        "" => host::new_uuid(),
        own => own.to_owned(),
    }
}

#[cfg(test)]
mod tests;

//! The gRPC API for clients: `service Api` of `proto/schema/api.proto`.
//!
//! A request passes `guard`, which authenticates and limits it. `dispatch` authorizes it and calls its handler. Writes pass
//! `crate::admission` before they are proposed to Raft.

mod audited_call;
mod dispatch;
mod filter;
pub(crate) mod guard;
mod handlers;
pub(crate) mod status;

use std::sync::Arc;

use futures_util::FutureExt;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Applied, Command, Refused, command};
use rpc::v1::api_server::ApiServer;
use state::State;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::service::Routes;

use crate::admission::keys::{not_found_message, parse_key, parse_kind};
use crate::admission::refusal::{Reason, reject};
use crate::admission::request::{
    ATTEMPTS_MAX, Author, attempt_id, request_id_or_new, scoped_request_id, stored_reply,
};
use crate::aggregator::Aggregator;
use crate::audit::Audit;
use crate::clock;
use crate::events::Events;
use crate::node_calls::NodeCalls;
use crate::process_metrics::ProcessMetrics;
use crate::raft::Node;
use crate::security::authorities::Authorities;
use crate::tunnel::Tunnel;
use crate::watch::{self as changes, ChangeRing};
use guard::Guard;
use guard::bearer::TokenVerifier;
use handlers::read::Paginator;
use status::{from_propose_error, from_read_error};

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
    converter: crate::admission::conversion::Converter,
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

/// Builds the API behind its guard, and starts to collect this member's changes for watches.
pub(crate) fn routes(
    node: Node,
    events: Events,
    calls: NodeCalls,
    authorities: Authorities,
    audit: Audit,
    figures: ProcessMetrics,
    stopped: tokio::sync::watch::Receiver<bool>,
) -> Routes {
    let bearers = TokenVerifier::new(node.clone(), authorities.clone());
    let service = Service::new(node, events, calls, authorities, audit.clone(), stopped);
    let server = ApiServer::new(service)
        .max_decoding_message_size(guard::wire::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(RESPONSE_BYTES_MAX);
    Routes::new(Guard::for_client_api(server, bearers, audit, figures))
}

impl Service {
    fn new(
        node: Node,
        events: Events,
        calls: NodeCalls,
        authorities: Authorities,
        audit: Audit,
        stopped: tokio::sync::watch::Receiver<bool>,
    ) -> Self {
        let ring = ChangeRing::new(0);
        // Subscribe to the changes before reading the applied state, so that none is missed. Duplicates are dropped.
        let following = node.changes();
        tokio::spawn(changes::feed(ring.clone(), node.applied(), following));
        Self {
            tunnel: calls.tunnel(),
            converter: crate::admission::conversion::Converter::new(calls.tunnel()),
            aggregator: Aggregator::new(node.clone(), calls.tunnel(), authorities.clone()),
            node,
            events,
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
        self.node.read().await.map_err(from_read_error)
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
            time: Some(clock::timestamp(clock::now_ms())),
            kind: Some(kind),
            actor: by.actor.clone(),
            verb: by.verb.clone(),
            ..Default::default()
        };
        self.node
            .propose(command)
            .map(|result| match result.map_err(from_propose_error)?.reply {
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
    crate::blocking(work)
        .await
        .map_err(|cause| Status::internal(format!("a background task of the request failed: {cause}")))
}

#[cfg(test)]
pub(crate) mod tests;

//! Runs the loop for backups, restores and moves of volumes (the crate `volume-operations`) while this member is the leader.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use host::clock;
use leader::WriteError;
use proto::state::v1::Transaction;
use proto::v1::Event;
use raft::{Node, Term};
use rpc::v1::open;
use state::State;
use state::rbac::{ADMINS, RbacUser};
use tonic::Status;
use volume_operations::{Cluster, NodeCall};

use crate::events::Events;
use crate::node_calls::{Call, NodeCalls};

/// The caller that other members see when they relay a call. The API has authorized the operation or the request behind it.
const CALLER: &str = "system:volume-operations";

/// This member's access to the cluster.
pub struct Member {
    node: Node,
    calls: NodeCalls,
    events: Events,
    /// `None` for a member that only serves a request.
    term: Option<Term>,
}

impl Member {
    /// Creates an access that cannot write, for serving a request.
    pub fn new(node: Node, calls: NodeCalls, events: Events) -> Self {
        Self {
            node,
            calls,
            events,
            term: None,
        }
    }
}

/// Runs the loop for one term.
pub async fn run(term: Term, calls: NodeCalls, events: Events) {
    let (mut leader, changes) = (Member::new(term.node.clone(), calls, events), term.changes());
    leader.term = Some(term);
    volume_operations::run(Arc::new(leader), changes).await;
}

impl Cluster for Member {
    fn state(&self) -> State {
        self.node.local_state()
    }

    fn now_ms(&self) -> i64 {
        clock::now_ms()
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), WriteError>> {
        match &self.term {
            Some(term) => term
                .commit(transaction)
                .map_err(|cause| WriteError(cause.to_string()))
                .boxed(),
            None => std::future::ready(Err(WriteError("only the leader changes volumes".to_owned()))).boxed(),
        }
    }

    fn call<'a>(&'a self, node: &'a str, call: open::Call) -> BoxFuture<'a, Result<NodeCall, Status>> {
        Box::pin(async move {
            let who = RbacUser::authenticated(CALLER, &[ADMINS.to_owned()]);
            let Call { up, down } = self.calls.open(&who, node, call, "").await?;
            Ok(NodeCall { up, down })
        })
    }

    fn record(&self, event: Event) {
        self.events.record(vec![event]);
    }
}

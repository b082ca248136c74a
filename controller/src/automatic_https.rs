//! Runs the loop for automatic HTTPS (the crate `acme`) while this member is the leader.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use proto::state::v1::Transaction;
use state::State;
use state::schema_level::AUTOMATIC_HTTPS;
use tokio::sync::watch;

use crate::clock;
use crate::leader_task::{self, Term};
use crate::raft::Node;

/// This member in one term as the leader.
struct Leader {
    term: Term,
    settled: watch::Receiver<u64>,
}

/// Runs the loop in every term that this member leads, until Raft stops. `settled` is the revision that all nodes have reached.
pub(crate) async fn run(node: Node, settled: watch::Receiver<u64>) {
    let lead = |term: Term| {
        let (changes, settled) = (term.changes(), settled.clone());
        acme::run(Arc::new(Leader { term, settled }), changes).boxed()
    };
    leader_task::run(&node, &lead).await;
}

impl acme::Cluster for Leader {
    fn state(&self) -> State {
        self.term.node.local_state()
    }

    fn now(&self) -> i64 {
        clock::now_ms() / 1000
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), String>> {
        self.term.commit(AUTOMATIC_HTTPS, transaction)
    }

    fn settled(&self) -> watch::Receiver<u64> {
        self.settled.clone()
    }
}

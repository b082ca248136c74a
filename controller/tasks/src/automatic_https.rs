//! Runs the loop for automatic HTTPS (the crate `acme`) while this member is the leader.

use std::sync::Arc;

use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use host::clock;
use leader::WriteError;
use proto::state::v1::Transaction;
use raft::Term;
use state::State;
use tokio::sync::watch;

/// This member in one term as the leader.
struct Leader {
    term: Term,
    settled: watch::Receiver<u64>,
}

/// Runs the loop for one term. `settled` is the revision that all nodes have reached.
pub(crate) async fn run(term: Term, settled: watch::Receiver<u64>) {
    let changes = term.changes();
    acme::run(Arc::new(Leader { term, settled }), changes).await;
}

impl acme::Cluster for Leader {
    fn state(&self) -> State {
        self.term.node.local_state()
    }

    fn now(&self) -> i64 {
        clock::now_ms() / 1000
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), WriteError>> {
        Box::pin(
            self.term
                .commit(transaction)
                .map_err(|cause| WriteError(cause.to_string())),
        )
    }

    fn settled(&self) -> watch::Receiver<u64> {
        self.settled.clone()
    }

    fn simulated_ca(&self) -> Option<acme::SimulatedCa> {
        host::simulation::hook()
    }
}

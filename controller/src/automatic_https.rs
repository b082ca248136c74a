//! Runs the loop for automatic HTTPS (the crate `acme`) while this member is the leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, Transaction, command};
use state::State;
use state::schema_level::AUTOMATIC_HTTPS;
use tokio::sync::watch;
use tokio_stream::wrappers::BroadcastStream;

use crate::clock;
use crate::raft::{Node, StateChange};
use crate::security::new_uuid;

/// The pause before a new leader checks again for a quorum.
const QUORUM_PAUSE: Duration = Duration::from_secs(1);

/// This member in one term as the leader.
struct Leader {
    node: Node,
    term: u64,
    settled: watch::Receiver<u64>,
}

/// Runs the loop in every term that this member leads, until Raft stops. `settled` is the revision that all nodes have reached.
pub(crate) async fn run(node: Node, settled: watch::Receiver<u64>) {
    let mut leadership = node.leadership();
    while let Ok(term) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) {
        let (node, settled) = (node.clone(), settled.clone());
        tokio::select! {
            biased;
            ended = leadership.wait_for(|now| !now.is_me || now.term != term) => if ended.is_err() { return },
            () = Leader { node, term, settled }.run() => return,
        }
    }
}

impl Leader {
    async fn run(self) {
        // A new leader must first apply all entries of earlier terms.
        while let Err(cause) = self.node.read().await {
            tracing::debug!(%cause, "automatic HTTPS waits for a quorum");
            tokio::time::sleep(QUORUM_PAUSE).await;
        }
        let changes = BroadcastStream::new(self.node.changes()).map(|received| match received {
            Ok(StateChange::Transactions(changes)) => Some(changes),
            Ok(StateChange::Replaced) | Err(_) => None,
        });
        acme::run(Arc::new(self), changes.boxed()).await;
    }
}

impl acme::Cluster for Leader {
    fn state(&self) -> State {
        self.node.local_state()
    }

    fn now(&self) -> i64 {
        clock::now_ms() / 1000
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), String>> {
        let command = Command {
            request_id: new_uuid(),
            time: Some(clock::timestamp(clock::now_ms())),
            level: AUTOMATIC_HTTPS,
            kind: Some(command::Kind::Transaction(transaction)),
            ..Command::default()
        };
        let reply = self.node.propose_in_term(Some(self.term), command);
        let outcome = reply.map(|reply| match reply.map(|reply| reply.reply) {
            Ok(Some(Reply::Applied(_))) => Ok(()),
            Ok(Some(Reply::Refused(refused))) => Err(refused.message),
            Ok(None) => Err("the reply is empty".to_owned()),
            Err(cause) => Err(cause.to_string()),
        });
        outcome.boxed()
    }

    fn settled(&self) -> watch::Receiver<u64> {
        self.settled.clone()
    }
}

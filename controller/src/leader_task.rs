//! Runs a loop of another crate while this member is the leader, and restarts it in every term.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, Transaction, command};
use state::Change;
use tokio_stream::wrappers::BroadcastStream;

use crate::clock;
use crate::raft::{Node, StateChange};
use crate::security::new_uuid;

/// The pause before a new leader checks again for a quorum.
const QUORUM_PAUSE: Duration = Duration::from_secs(1);

/// The changes of the state, by transaction. `None` means that changes were missed.
type Changes = Option<Arc<[Vec<Change>]>>;

/// This member in one term as the leader.
#[derive(Clone)]
pub(crate) struct Term {
    pub(crate) node: Node,
    number: u64,
}

/// Runs `lead` in every term that this member leads, until Raft stops or `lead` returns.
pub(crate) async fn run(node: &Node, lead: &(dyn Fn(Term) -> BoxFuture<'static, ()> + Sync)) {
    let mut leadership = node.leadership();
    while let Ok(number) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) {
        let leading = async {
            // A new leader must first apply all entries of earlier terms.
            while let Err(cause) = node.read().await {
                tracing::debug!(%cause, "a task of the leader waits for a quorum");
                tokio::time::sleep(QUORUM_PAUSE).await;
            }
            let node = node.clone();
            lead(Term { node, number }).await;
        };
        tokio::select! {
            biased;
            ended = leadership.wait_for(|now| !now.is_me || now.term != number) => if ended.is_err() { return },
            () = leading => return,
        }
    }
}

impl Term {
    /// Subscribes to the changes of the state.
    pub(crate) fn changes(&self) -> BoxStream<'static, Changes> {
        let changes = BroadcastStream::new(self.node.changes()).map(|received| match received {
            Ok(StateChange::Transactions(changes)) => Some(changes),
            Ok(StateChange::Replaced) | Err(_) => None,
        });
        changes.boxed()
    }

    /// Proposes a transaction that needs this schema level. It has no effect after the term.
    pub(crate) fn commit(&self, level: u32, transaction: Transaction) -> BoxFuture<'_, Result<(), String>> {
        let command = Command {
            request_id: new_uuid(),
            time: Some(clock::timestamp(clock::now_ms())),
            level,
            kind: Some(command::Kind::Transaction(transaction)),
            ..Command::default()
        };
        let reply = self.node.propose_in_term(Some(self.number), command);
        let outcome = reply.map(|reply| match reply.map(|reply| reply.reply) {
            Ok(Some(Reply::Applied(_))) => Ok(()),
            Ok(Some(Reply::Refused(refused))) => Err(refused.message),
            Ok(None) => Err("the reply is empty".to_owned()),
            Err(cause) => Err(cause.to_string()),
        });
        outcome.boxed()
    }
}

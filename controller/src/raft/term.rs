//! The loop over this member's terms as the leader.
//!
//! The number of a term is private to the module `raft`, and only [`Node::lead`] creates a [`Term`]. Other modules therefore cannot
//! write a second such loop that proposes in its term.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, CommandReply, Transaction, command};
use state::Change;
use tokio_stream::wrappers::BroadcastStream;

use super::{Node, ProposeError, StateChange};
use crate::clock;
use crate::security::new_uuid;

/// The pause before a new leader checks again for a quorum.
const QUORUM_PAUSE: Duration = Duration::from_millis(200);

/// The changes of the state, by transaction. `None` means that changes were missed.
type Changes = Option<Arc<[Vec<Change>]>>;

/// This member in one term as the leader. Its proposals are never forwarded to a later leader.
#[derive(Clone)]
pub(crate) struct Term {
    pub(crate) node: Node,
    number: u64,
}

/// Why a command is not known to be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommitError {
    /// The state machine rejected the command, usually because of a precondition.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Unconfirmed(#[from] ProposeError),
}

impl Node {
    /// Calls `start` whenever this member is elected. The returned future runs once all entries of earlier terms are applied, and is
    /// dropped at the end of the term. Returns when Raft stops or that future completes.
    pub(crate) async fn lead(self, task: &str, start: impl Fn(Term) -> BoxFuture<'static, ()>) {
        let mut leadership = self.leadership();
        while let Ok(number) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) {
            let node = self.clone();
            let work = start(Term { node, number });
            let leading = async {
                while let Err(cause) = self.read().await {
                    tracing::info!(%cause, task, "the new leader waits for a quorum");
                    tokio::time::sleep(QUORUM_PAUSE).await;
                }
                work.await;
            };
            tokio::select! {
                biased;
                ended = leadership.wait_for(|now| !now.is_me || now.term != number) => if ended.is_err() { return },
                () = leading => return,
            }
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

    /// Proposes a command, and returns the state machine's reply.
    pub(crate) fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<CommandReply, ProposeError>> {
        self.node.propose_in_term(Some(self.number), command)
    }

    /// Proposes a new command, and waits until this member has applied it.
    pub(crate) async fn execute(&self, kind: command::Kind) -> Result<(), CommitError> {
        let command = Command {
            request_id: new_uuid(),
            time: Some(clock::timestamp(clock::now_ms())),
            kind: Some(kind),
            ..Command::default()
        };
        match self.propose(command).await?.reply {
            Some(Reply::Applied(_)) => Ok(()),
            Some(Reply::Refused(refused)) => Err(CommitError::Rejected(refused.message)),
            None => Err(CommitError::Rejected("the reply is empty".to_owned())),
        }
    }

    /// Like [`Term::execute`], for a transaction.
    pub(crate) async fn commit(&self, transaction: Transaction) -> Result<(), CommitError> {
        self.execute(command::Kind::Transaction(transaction)).await
    }

    /// Confirms with a quorum that no later term has begun.
    pub(crate) async fn is_current(&self) -> bool {
        self.node.is_leader_in_term(self.number).await
    }
}

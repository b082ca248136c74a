//! The loop over this member's terms as the leader.
//!
//! Only a [`Term`] can restrict a proposal to one term, and only [`Node::lead`] creates one. Other crates therefore cannot write a second
//! such loop.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use host::{clock, new_uuid};
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Command, CommandReply, Transaction, command};
use state::Change;
use state::record::timestamp;
use tokio_stream::wrappers::BroadcastStream;

use crate::{Node, ProposeError, StateChange};

/// The pause before a new leader checks again for a quorum.
const QUORUM_PAUSE: Duration = Duration::from_millis(200);

/// The changes of the state, by transaction. `None` means that changes were missed.
type Changes = Option<Arc<[Vec<Change>]>>;

/// This member in one term as the leader. Its proposals are never forwarded to a later leader.
#[derive(Clone)]
pub struct Term {
    /// The member, for reads.
    pub node: Node,
    number: u64,
}

/// Why a command is not known to be applied.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// The state machine rejected the command, usually because of a precondition.
    #[error("{0}")]
    Rejected(String),
    /// The command got no reply.
    #[error(transparent)]
    Unconfirmed(#[from] ProposeError),
}

impl Node {
    /// Like [`Term::execute`], through whichever member leads.
    pub async fn execute(&self, kind: command::Kind) -> Result<(), CommitError> {
        check_reply(self.propose(new_command(kind)).await?)
    }

    /// Calls `start` whenever this member is elected. The returned future runs once all entries of earlier terms are applied, and is
    /// dropped at the end of the term. Returns when Raft stops or that future completes.
    pub async fn lead(self, task: &str, start: impl Fn(Term) -> BoxFuture<'static, ()>) {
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
    pub fn changes(&self) -> BoxStream<'static, Changes> {
        let changes = BroadcastStream::new(self.node.changes()).map(|received| match received {
            Ok(StateChange::Transactions(changes)) => Some(changes),
            Ok(StateChange::Replaced) | Err(_) => None,
        });
        changes.boxed()
    }

    /// Proposes a command, and returns the state machine's reply.
    pub fn propose(&self, command: Command) -> impl Future<Output = Result<CommandReply, ProposeError>> {
        self.node.propose_in_term(Some(self.number), command)
    }

    /// Proposes a new command, and waits until this member has applied it.
    pub async fn execute(&self, kind: command::Kind) -> Result<(), CommitError> {
        check_reply(self.propose(new_command(kind)).await?)
    }

    /// Like [`Term::execute`], for a transaction.
    pub async fn commit(&self, transaction: Transaction) -> Result<(), CommitError> {
        self.execute(command::Kind::Transaction(transaction)).await
    }

    /// Confirms with a quorum that no later term has begun.
    pub async fn is_current(&self) -> bool {
        self.node.is_leader_in_term(self.number).await
    }
}

fn new_command(kind: command::Kind) -> Command {
    Command {
        request_id: new_uuid(),
        time: Some(timestamp(clock::now_ms())),
        kind: Some(kind),
        ..Command::default()
    }
}

fn check_reply(reply: CommandReply) -> Result<(), CommitError> {
    match reply.reply {
        Some(Reply::Applied(_)) => Ok(()),
        Some(Reply::Refused(refused)) => Err(CommitError::Rejected(refused.message)),
        None => Err(CommitError::Rejected("the reply is empty".to_owned())),
    }
}

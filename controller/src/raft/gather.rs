//! Batches calls to the leader. Concurrent proposals become one log entry, and concurrent reads share one ReadIndex request. Calls that
//! arrive while a batch is in flight form the next batch.

use std::ops::Range;
use std::sync::Weak;
use std::time::Duration;

use proto::state::v1::CommandReply;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::forward::Try;
use super::node::{Inner, LEADER_TIMEOUT, Node};
use super::types::MemberId;
use crate::store::Dir;

/// The capacity of each queue; further calls wait.
const QUEUE_MAX: usize = 4096;
/// The most commands in one entry.
const BATCH_COMMANDS_MAX: usize = 256;
/// The size limit of a batch; a single command may be larger.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Batch sizes after which it pays to wait for more commands. Single callers are not delayed, and in larger batches the cost per command is
/// already small.
const COMPANY: Range<usize> = 4..64;
const COMPANY_WAIT_MAX: Duration = Duration::from_millis(10);
/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// A queued call.
pub(super) struct Asked<Q, A> {
    what: Q,
    /// The leader according to another member.
    hint: Option<MemberId>,
    answer: oneshot::Sender<Try<A>>,
}

/// An encoded command.
#[derive(Clone)]
pub(super) struct Encoded {
    pub(super) bytes: Vec<u8>,
    /// Set for a leader's own decision, which may only be committed in this term.
    pub(super) term: Option<u64>,
}

type Proposed<A> = Asked<Encoded, A>;

/// The sending ends of the queues.
pub(super) struct Gather {
    proposals: mpsc::Sender<Proposed<CommandReply>>,
    reads: mpsc::Sender<Asked<(), u64>>,
}

/// The receiving ends of the queues.
pub(super) struct Gathered {
    proposals: mpsc::Receiver<Proposed<CommandReply>>,
    reads: mpsc::Receiver<Asked<(), u64>>,
}

impl Gather {
    pub(super) fn new() -> (Self, Gathered) {
        let (proposals, proposed) = mpsc::channel(QUEUE_MAX);
        let (reads, read) = mpsc::channel(QUEUE_MAX);
        let here = Self { proposals, reads };
        let there = Gathered {
            proposals: proposed,
            reads: read,
        };
        (here, there)
    }

    /// Makes one attempt to commit an encoded command.
    pub(super) async fn propose(&self, command: Encoded, hint: Option<MemberId>) -> Try<CommandReply> {
        ask(&self.proposals, command, hint).await
    }

    /// Makes one attempt to get the log index that a new read must wait for.
    pub(super) async fn read_index(&self, hint: Option<MemberId>) -> Try<u64> {
        ask(&self.reads, (), hint).await
    }
}

async fn ask<Q, A>(queue: &mpsc::Sender<Asked<Q, A>>, what: Q, hint: Option<MemberId>) -> Try<A> {
    let (answer, answered) = oneshot::channel();
    match tokio::time::timeout(LEADER_TIMEOUT, queue.send(Asked { what, hint, answer })).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) => return stopped(),
        Err(_) => return Try::Overloaded,
    }
    answered.await.unwrap_or_else(|_| stopped())
}

fn stopped<T>() -> Try<T> {
    Try::Stopped("its request queue is closed".to_owned())
}

impl Gathered {
    /// Starts the tasks that process the queues until the member is dropped.
    pub(super) fn carry<D: Dir>(self, member: &Weak<Inner<D>>) {
        tokio::spawn(proposals(member.clone(), self.proposals));
        tokio::spawn(reads(member.clone(), self.reads));
    }
}

/// Only one entry is in flight. With two, entries are half as large, and the cost per entry (a sync and three messages on every member)
/// outweighs the gain.
async fn proposals<D: Dir>(member: Weak<Inner<D>>, mut queue: mpsc::Receiver<Proposed<CommandReply>>) {
    // A command that did not fit in the previous entry.
    let mut held = None;
    loop {
        let first = match held.take() {
            Some(held) => Some(held),
            None => queue.recv().await,
        };
        let (Some(first), Some(inner)) = (first, member.upgrade()) else {
            return;
        };
        let (batch, rest) = batch(first, &mut queue);
        held = rest;
        let (answered, begun) = (batch.len(), Instant::now());
        propose(Node { inner }, batch).await;
        if held.is_none() {
            company(&queue, answered, begun.elapsed()).await;
        }
    }
}

/// Waits for the callers of the previous entry, because most of them propose again immediately. Otherwise they miss the next entry, and two
/// groups alternate with entries of half the size. The wait is at most `took`, which is the most that it can save them.
pub(super) async fn company<T>(queue: &mpsc::Receiver<T>, answered: usize, took: Duration) {
    let expected = queue.len() + answered * 3 / 4;
    if !COMPANY.contains(&answered) || expected >= COMPANY.end {
        return;
    }
    let end = Instant::now() + took.min(COMPANY_WAIT_MAX);
    // Polling is cheaper than a wake-up for each arriving command.
    while queue.len() < expected && Instant::now() + TICK <= end {
        tokio::time::sleep(Duration::from_nanos(1)).await;
    }
}

/// Returns the queued commands that fit in one entry, and the first command that did not fit.
fn batch<A>(
    first: Proposed<A>,
    queue: &mut mpsc::Receiver<Proposed<A>>,
) -> (Vec<Proposed<A>>, Option<Proposed<A>>) {
    let mut bytes = first.what.bytes.len();
    let mut batch = vec![first];
    while batch.len() < BATCH_COMMANDS_MAX {
        let Ok(next) = queue.try_recv() else { break };
        bytes += next.what.bytes.len();
        if bytes > BATCH_BYTES_MAX {
            return (batch, Some(next));
        }
        batch.push(next);
    }
    (batch, None)
}

async fn propose<D: Dir>(node: Node<D>, mut batch: Vec<Proposed<CommandReply>>) {
    let led = node.led_term();
    for late in batch.extract_if(.., |asked| asked.what.term.is_some_and(|term| Some(term) != led)) {
        tell(
            late.answer,
            Try::Refused("the command was computed in an earlier term".to_owned()),
        );
    }
    let hint = match batch.first() {
        None => return,
        Some(_) if led.is_some() && batch.iter().any(|asked| asked.what.term.is_some()) => Some(node.id()),
        Some(first) => first.hint,
    };
    let (commands, answers): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|asked| (asked.what.bytes, asked.answer))
        .unzip();
    let tried = match node.target(hint) {
        None => Try::Elsewhere(None),
        Some(leader) if leader == node.id() => node.propose_here(commands).await.into(),
        Some(leader) => while_it_leads(&node, leader, node.propose_at(leader, commands)).await,
    };
    match tried {
        Try::Done(replies) if replies.len() == answers.len() => {
            for (answer, reply) in answers.into_iter().zip(replies) {
                tell(
                    answer,
                    match reply.reply {
                        Some(_) => Try::Done(reply),
                        None => Try::Unknown("the answer was too large to be sent with others".to_owned()),
                    },
                );
            }
        }
        Try::Done(replies) => {
            let cause = format!("{} answers to {} commands", replies.len(), answers.len());
            for answer in answers {
                tell(answer, Try::Unknown(cause.clone()));
            }
        }
        failed => {
            for answer in answers {
                tell(answer, failed.without_answer());
            }
        }
    }
}

async fn reads<D: Dir>(member: Weak<Inner<D>>, mut queue: mpsc::Receiver<Asked<(), u64>>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, QUEUE_MAX).await > 0 {
        let Some(inner) = member.upgrade() else { return };
        let node = Node { inner };
        let hint = waiting.iter().find_map(|asked| asked.hint);
        let tried = match node.target(hint) {
            None => Try::Elsewhere(None),
            Some(leader) if leader == node.id() => node.read_index_here().await.into(),
            Some(leader) => while_it_leads(&node, leader, node.read_index_at(leader)).await,
        };
        for asked in waiting.drain(..) {
            tell(
                asked.answer,
                match tried {
                    Try::Done(index) => Try::Done(index),
                    ref failed => failed.without_answer(),
                },
            );
        }
    }
}

/// Abandons a call once another leader is known, because a partitioned leader does not respond until the timeout.
async fn while_it_leads<D: Dir, T>(
    node: &Node<D>,
    leader: MemberId,
    call: impl Future<Output = Try<T>>,
) -> Try<T> {
    let mut leadership = node.leadership();
    tokio::select! {
        biased;
        tried = call => tried,
        Ok(now) = leadership.wait_for(|now| now.leader.is_some_and(|now| now != leader)) => {
            Try::Unknown(format!("member {} leads now", now.leader.unwrap_or_default()))
        }
    }
}

fn tell<A>(answer: oneshot::Sender<Try<A>>, tried: Try<A>) {
    if answer.send(tried).is_err() {
        tracing::debug!("the caller no longer waits for the reply");
    }
}

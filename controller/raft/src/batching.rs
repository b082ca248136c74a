//! Batches calls to the leader. Concurrent proposals become one log entry, and concurrent reads share one ReadIndex request. Calls that
//! arrive while a batch is in flight form the next batch.

use std::ops::Range;
use std::sync::Weak;
use std::time::Duration;

use identity::MemberId;
use proto::state::v1::CommandReply;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::forward::Attempt;
use crate::node::{Inner, LEADER_TIMEOUT, Node};
use crate::store::Dir;

/// The capacity of each queue; further calls wait.
const QUEUE_MAX: usize = 4096;
/// The most commands in one entry.
const BATCH_COMMANDS_MAX: usize = 256;
/// The size limit of a batch; a single command may be larger.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Batch sizes after which it pays to wait for more commands. Single callers are not delayed, and in larger batches the cost per command is
/// already small.
const LINGER_BATCH_SIZES: Range<usize> = 4..64;
const LINGER_MAX: Duration = Duration::from_millis(10);
/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// A queued call.
pub(crate) struct QueuedCall<Q, A> {
    request: Q,
    /// The leader according to another member.
    hint: Option<MemberId>,
    reply: oneshot::Sender<Attempt<A>>,
}

/// An encoded command.
#[derive(Clone)]
pub(crate) struct EncodedCommand {
    pub(crate) bytes: Vec<u8>,
    /// Set for a leader's own decision, which may only be committed in this term.
    pub(crate) term: Option<u64>,
}

type QueuedProposal<A> = QueuedCall<EncodedCommand, A>;

/// The sending ends of the queues.
pub(crate) struct Batcher {
    process_proposals: mpsc::Sender<QueuedProposal<CommandReply>>,
    process_reads: mpsc::Sender<QueuedCall<(), u64>>,
}

/// The receiving ends of the queues.
pub(crate) struct BatchQueues {
    process_proposals: mpsc::Receiver<QueuedProposal<CommandReply>>,
    process_reads: mpsc::Receiver<QueuedCall<(), u64>>,
}

impl Batcher {
    pub(crate) fn new() -> (Self, BatchQueues) {
        let (proposals, proposed) = mpsc::channel(QUEUE_MAX);
        let (reads, read) = mpsc::channel(QUEUE_MAX);
        let here = Self {
            process_proposals: proposals,
            process_reads: reads,
        };
        let there = BatchQueues {
            process_proposals: proposed,
            process_reads: read,
        };
        (here, there)
    }

    /// Makes one attempt to commit an encoded command.
    pub(crate) async fn propose(
        &self,
        command: EncodedCommand,
        hint: Option<MemberId>,
    ) -> Attempt<CommandReply> {
        enqueue_and_wait(&self.process_proposals, command, hint).await
    }

    /// Makes one attempt to get the log index that a new read must wait for.
    pub(crate) async fn read_index(&self, hint: Option<MemberId>) -> Attempt<u64> {
        enqueue_and_wait(&self.process_reads, (), hint).await
    }
}

async fn enqueue_and_wait<Q, A>(
    queue: &mpsc::Sender<QueuedCall<Q, A>>,
    what: Q,
    hint: Option<MemberId>,
) -> Attempt<A> {
    let (answer, answered) = oneshot::channel();
    match tokio::time::timeout(
        LEADER_TIMEOUT,
        queue.send(QueuedCall {
            request: what,
            hint,
            reply: answer,
        }),
    )
    .await
    {
        Ok(Ok(())) => {}
        Ok(Err(_)) => return stopped(),
        Err(_) => return Attempt::Overloaded,
    }
    answered.await.unwrap_or_else(|_| stopped())
}

fn stopped<T>() -> Attempt<T> {
    Attempt::Stopped("its request queue is closed".to_owned())
}

impl BatchQueues {
    /// Starts the tasks that process the queues until the member is dropped.
    pub(crate) fn spawn_workers<D: Dir>(self, member: &Weak<Inner<D>>) {
        tokio::spawn(process_proposals(member.clone(), self.process_proposals));
        tokio::spawn(process_reads(member.clone(), self.process_reads));
    }
}

/// Proposes the queued commands in batches, with only one entry in flight. With two, entries are half as large, and the cost per entry (a
/// sync and three messages on every member) outweighs the gain.
async fn process_proposals<D: Dir>(
    member: Weak<Inner<D>>,
    mut queue: mpsc::Receiver<QueuedProposal<CommandReply>>,
) {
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
            linger(&queue, answered, begun.elapsed()).await;
        }
    }
}

/// Waits for the callers of the previous entry, because most of them propose again immediately. Otherwise they miss the next entry, and two
/// groups of callers alternate with entries of half the size. The wait is at most `took`, the duration of the previous entry, because
/// waiting cannot save those callers more than that.
pub(crate) async fn linger<T>(queue: &mpsc::Receiver<T>, answered: usize, took: Duration) {
    let expected = queue.len() + answered * 3 / 4;
    if !LINGER_BATCH_SIZES.contains(&answered) || expected >= LINGER_BATCH_SIZES.end {
        return;
    }
    let end = Instant::now() + took.min(LINGER_MAX);
    // Polling is cheaper than a wake-up for each arriving command.
    while queue.len() < expected && Instant::now() + TICK <= end {
        tokio::time::sleep(Duration::from_nanos(1)).await;
    }
}

/// Returns the queued commands that fit in one entry, and the first command that did not fit.
fn batch<A>(
    first: QueuedProposal<A>,
    queue: &mut mpsc::Receiver<QueuedProposal<A>>,
) -> (Vec<QueuedProposal<A>>, Option<QueuedProposal<A>>) {
    let mut bytes = first.request.bytes.len();
    let mut batch = vec![first];
    while batch.len() < BATCH_COMMANDS_MAX {
        let Ok(next) = queue.try_recv() else { break };
        bytes += next.request.bytes.len();
        if bytes > BATCH_BYTES_MAX {
            return (batch, Some(next));
        }
        batch.push(next);
    }
    (batch, None)
}

async fn propose<D: Dir>(node: Node<D>, mut batch: Vec<QueuedProposal<CommandReply>>) {
    let led = node.led_term();
    for late in batch.extract_if(.., |call| call.request.term.is_some_and(|term| Some(term) != led)) {
        send_reply(
            late.reply,
            Attempt::Refused("the command was computed in an earlier term".to_owned()),
        );
    }
    let hint = match batch.first() {
        None => return,
        Some(_) if led.is_some() && batch.iter().any(|call| call.request.term.is_some()) => Some(node.id()),
        Some(first) => first.hint,
    };
    let (commands, answers): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|call| (call.request.bytes, call.reply))
        .unzip();
    let tried = match node.target(hint) {
        None => Attempt::NotLeader(None),
        Some(leader) if leader == node.id() => node.propose_as_leader(commands).await.into(),
        Some(leader) => until_leader_changes(&node, leader, node.propose_at(leader, commands)).await,
    };
    match tried {
        Attempt::Done(replies) if replies.len() == answers.len() => {
            for (answer, reply) in answers.into_iter().zip(replies) {
                send_reply(
                    answer,
                    match reply.reply {
                        Some(_) => Attempt::Done(reply),
                        None => {
                            Attempt::Unknown("the answer was too large to be sent with others".to_owned())
                        }
                    },
                );
            }
        }
        Attempt::Done(replies) => {
            let cause = format!("{} answers to {} commands", replies.len(), answers.len());
            for answer in answers {
                send_reply(answer, Attempt::Unknown(cause.clone()));
            }
        }
        failed => {
            for answer in answers {
                send_reply(answer, failed.clone_failure());
            }
        }
    }
}

async fn process_reads<D: Dir>(member: Weak<Inner<D>>, mut queue: mpsc::Receiver<QueuedCall<(), u64>>) {
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, QUEUE_MAX).await > 0 {
        let Some(inner) = member.upgrade() else { return };
        let node = Node { inner };
        let hint = waiting.iter().find_map(|call| call.hint);
        let tried = match node.target(hint) {
            None => Attempt::NotLeader(None),
            Some(leader) if leader == node.id() => node.read_index_as_leader().await.into(),
            Some(leader) => until_leader_changes(&node, leader, node.read_index_at(leader)).await,
        };
        for call in waiting.drain(..) {
            send_reply(
                call.reply,
                match tried {
                    Attempt::Done(index) => Attempt::Done(index),
                    ref failed => failed.clone_failure(),
                },
            );
        }
    }
}

/// Abandons a call once another leader is known, because a partitioned leader does not respond until the timeout.
async fn until_leader_changes<D: Dir, T>(
    node: &Node<D>,
    leader: MemberId,
    call: impl Future<Output = Attempt<T>>,
) -> Attempt<T> {
    let mut leadership = node.leadership();
    tokio::select! {
        biased;
        tried = call => {
            if matches!(tried, Attempt::Unknown(_)) {
                node.inner.reachability.record_failed_call();
            }
            tried
        }
        Ok(now) = leadership.wait_for(|now| now.leader.is_some_and(|now| now != leader)) => {
            Attempt::Unknown(format!("member {} leads now", now.leader.unwrap_or_default()))
        }
    }
}

fn send_reply<A>(answer: oneshot::Sender<Attempt<A>>, tried: Attempt<A>) {
    if answer.send(tried).is_err() {
        tracing::debug!("the caller no longer waits for the reply");
    }
}

#[cfg(test)]
mod tests;

//! The log's single writer: a thread or a task with a bounded queue, or the caller itself.

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Instant;

use base::error_chain;
use openraft::storage::IOFlushed;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::{mpsc, oneshot};

use super::format::Record;
use super::index::Index;
use super::segments::{FRAME_BYTES, IndexUpdate, PreallocatedSegment, SegmentWriter};
use super::{LogError, WriteMode};
use crate::store::Dir;
use crate::types::{Entry, LogId, Types, Vote};

/// The capacity of the queue; further writes wait.
const QUEUE_MAX: usize = 1024;
/// The most writes in one sync.
const BATCH_MAX: usize = 1024;

/// The callback for a durable write.
pub(super) enum Completion {
    Flushed(IOFlushed<Types>),
    Oneshot(oneshot::Sender<Result<(), io::Error>>),
}

impl Completion {
    fn complete(self, result: Result<(), io::Error>) {
        match self {
            Self::Flushed(callback) => callback.io_completed(result),
            Self::Oneshot(sender) => {
                if sender.send(result).is_err() {
                    tracing::debug!("the caller no longer waits for this write");
                }
            }
        }
    }
}

pub(super) enum Op {
    Append(Vec<Entry>, Completion),
    Vote(Vote, Completion),
    Committed(Option<LogId>),
    Truncate(Option<u64>, Completion),
    Purge(LogId, Completion),
}

pub(super) enum Writer<D: Dir> {
    Queue {
        ops: Option<mpsc::Sender<Op>>,
        /// The commit index is queued only together with the next write, so that it does not wake the writer by itself.
        committed: Option<Op>,
        /// `None` for a task, which exits when the queue is closed.
        thread: Option<JoinHandle<()>>,
    },
    Caller(Box<BatchExecutor<D>>),
}

/// Writes batches to the segments and updates the index.
pub(super) struct BatchExecutor<D: Dir> {
    core: SegmentWriter<D>,
    index: Arc<Mutex<Index<D::File>>>,
    writes: Histogram,
}

impl<D: Dir> Writer<D> {
    pub(super) fn start(
        core: SegmentWriter<D>,
        index: Arc<Mutex<Index<D::File>>>,
        write_by: WriteMode,
        writes: Histogram,
    ) -> Result<Self, LogError> {
        let mut executor = BatchExecutor { core, index, writes };
        match write_by {
            WriteMode::Caller => Ok(Self::Caller(Box::new(executor))),
            WriteMode::Thread => {
                executor.core.spare = Some(PreallocatedSegment::Wanted);
                let (ops, queue) = mpsc::channel(QUEUE_MAX);
                let thread = std::thread::Builder::new()
                    .name("log-writer".to_owned())
                    .spawn(move || executor.run(queue))
                    .map_err(LogError::Thread)?;
                Ok(Self::Queue {
                    ops: Some(ops),
                    committed: None,
                    thread: Some(thread),
                })
            }
            WriteMode::Task => {
                let (ops, queue) = mpsc::channel(QUEUE_MAX);
                tokio::spawn(executor.run_in_simulated_time(queue));
                Ok(Self::Queue {
                    ops: Some(ops),
                    committed: None,
                    thread: None,
                })
            }
        }
    }

    pub(super) async fn send(&mut self, op: Op) -> Result<(), io::Error> {
        match self {
            Self::Caller(executor) => {
                executor.execute(vec![op]);
                Ok(())
            }
            Self::Queue { committed, .. } if matches!(op, Op::Committed(_)) => {
                *committed = Some(op);
                Ok(())
            }
            Self::Queue { ops, committed, .. } => {
                let ops = ops.as_ref().expect("taken only when dropped");
                for op in committed.take().into_iter().chain([op]) {
                    let sent = ops.send(op).await;
                    sent.map_err(|_| io::Error::other("the log's writer has ended"))?;
                }
                Ok(())
            }
        }
    }

    /// Queues a write and waits until it is durable.
    pub(super) async fn send_and_sync(&mut self, op: impl FnOnce(Completion) -> Op) -> Result<(), io::Error> {
        let (sender, receiver) = oneshot::channel();
        self.send(op(Completion::Oneshot(sender))).await?;
        receiver
            .await
            .map_err(|_| io::Error::other("the log's writer has ended"))?
    }
}

impl<D: Dir> Drop for Writer<D> {
    fn drop(&mut self) {
        match self {
            Self::Caller(executor) => executor.finish(),
            Self::Queue {
                ops,
                committed,
                thread,
            } => {
                if let (Some(ops), Some(committed)) = (ops.as_ref(), committed.take())
                    && ops.try_send(committed).is_err()
                {
                    tracing::debug!("the commit index was not saved; the next start gets it from the leader");
                }
                drop(ops.take()); // the writer exits after draining the queue
                if let Some(thread) = thread.take()
                    && thread.join().is_err()
                {
                    tracing::error!("the log's writer panicked");
                }
            }
        }
    }
}

impl<D: Dir> BatchExecutor<D> {
    fn run(&mut self, mut queue: mpsc::Receiver<Op>) {
        while let Some(first) = queue.blocking_recv() {
            self.execute(batch(first, &mut queue));
        }
        self.finish();
    }

    async fn run_in_simulated_time(mut self, mut queue: mpsc::Receiver<Op>) {
        while let Some(first) = queue.recv().await {
            tokio::time::sleep(self.core.dir.latency()).await;
            self.execute(batch(first, &mut queue));
        }
        self.finish();
    }

    fn execute(&mut self, batch: Vec<Op>) {
        let mut records = Vec::new();
        let mut done = Vec::new();
        for op in batch {
            match op {
                Op::Append(entries, callback) => {
                    records.extend(entries.into_iter().map(Record::Entry));
                    done.push(callback);
                }
                Op::Vote(vote, callback) => {
                    records.push(Record::Vote(vote));
                    done.push(callback);
                }
                Op::Committed(id) => {
                    self.core.committed = id;
                    self.core.committed_pending = true;
                }
                Op::Truncate(after, callback) => {
                    records.push(Record::TruncatedAfter(after));
                    done.push(callback);
                }
                Op::Purge(id, callback) => {
                    records.push(Record::Purged(id));
                    done.push(callback);
                }
            }
        }
        if done.is_empty() {
            return; // only the commit index, which waits for the next write
        }
        match self.commit(records) {
            Ok(()) => done.into_iter().for_each(|done| done.complete(Ok(()))),
            Err(cause) => {
                let kind = io::Error::from(cause);
                tracing::error!(error = %error_chain(&kind), "the log can't be written");
                done.into_iter()
                    .for_each(|done| done.complete(Err(io::Error::new(kind.kind(), error_chain(&kind)))));
            }
        }
    }

    fn commit(&mut self, records: Vec<Record>) -> Result<(), LogError> {
        let began = Instant::now();
        let effects = self.core.commit(records)?;
        self.writes.observe(began.elapsed().as_secs_f64());
        let mut index = self.index.lock().expect("no holder panics");
        if let Some(purged) = self.core.purged {
            index.purge(purged); // purge before the segments are closed, so that no reader needs them
        }
        for effect in effects {
            match effect {
                IndexUpdate::Placed(entry, place) => index.set_location(entry, place),
                IndexUpdate::Opened(segment, source) => index.add_file(segment, source),
                IndexUpdate::Removed(segment) => index.remove_file(segment),
            }
        }
        index.evict();
        Ok(())
    }

    /// Writes the pending commit index before a clean shutdown.
    fn finish(&mut self) {
        // No thread may still write to the directory when it is next opened.
        if let Some(PreallocatedSegment::Filling { thread, .. }) = self.core.spare.take()
            && let Ok(Err(cause)) = thread.join()
        {
            tracing::debug!(error = %cause, "failed to preallocate the next segment");
        }
        if self.core.committed_pending
            && !self.core.failed
            && let Err(cause) = self.commit(Vec::new())
        {
            tracing::warn!(error = %error_chain(&cause), "failed to save the commit index; the next start gets it from the leader");
        }
    }
}

/// Collects the writes that are already queued into one batch.
fn batch(first: Op, queue: &mut mpsc::Receiver<Op>) -> Vec<Op> {
    let mut bytes = first.bytes();
    let mut batch = vec![first];
    while bytes < FRAME_BYTES && batch.len() < BATCH_MAX {
        let Ok(op) = queue.try_recv() else { break };
        bytes += op.bytes();
        batch.push(op);
    }
    batch
}

impl Op {
    fn bytes(&self) -> usize {
        match self {
            Self::Append(entries, _) => entries.iter().map(super::index::entry_size).sum(),
            _ => 64,
        }
    }
}

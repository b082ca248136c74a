//! Groups steps into Raft commands. Steps without preconditions share a command.

use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Command, Key, Operation, Transaction};
use proto::v1::Event;
use state::event::PendingEvent;
use state::key::ObjectKey;
use state::record::timestamp;

use super::retries::Retries;
use crate::controllers::{BATCH_MAX, Step};

/// Steps that are applied atomically.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch {
    /// The command to propose.
    pub command: Command,
    events: Vec<PendingEvent>,
    /// The objects that the steps were decided for, each with the index of its first operation.
    pub(super) keys: Vec<(usize, ObjectKey)>,
    pub(super) origin: Origin,
}

/// The component that decided a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Reconcilers,
    Scheduler,
}

impl Batch {
    /// Returns the objects that the steps were decided for.
    pub fn objects(&self) -> impl Iterator<Item = Key> {
        self.keys.iter().map(|(_, key)| key.to_proto())
    }

    /// Returns the events to record once the command is applied.
    pub fn into_events(self) -> impl Iterator<Item = Event> {
        self.events.into_iter().map(Event::from)
    }
}

/// The batches of one turn.
pub(super) struct BatchBuilder<'a> {
    now: i64,
    origin: Origin,
    /// The steps of these objects get commands of their own, so that another rejection affects no other object.
    rejected: &'a Retries,
    /// Steps with a command of their own.
    single: Vec<Batch>,
    /// Shared commands. They come last, so that they cannot invalidate a precondition in `single`.
    shared: Vec<Batch>,
}

impl<'a> BatchBuilder<'a> {
    pub(super) fn new(now: i64, origin: Origin, refused: &'a Retries) -> BatchBuilder<'a> {
        BatchBuilder {
            now,
            origin,
            rejected: refused,
            single: Vec::new(),
            shared: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, key: &ObjectKey, step: Step) {
        let single = !step.preconditions.is_empty() || step.level > 1 || self.rejected.contains(key);
        if !single
            && let Some(batch) = self.shared.last_mut()
            && let Some(Body::Transaction(transaction)) = &mut batch.command.kind
            && transaction.operations.len() + step.operations.len() <= BATCH_MAX
        {
            if batch.keys.last().is_none_or(|(_, last)| last != key) {
                batch.keys.push((transaction.operations.len(), key.clone()));
            }
            transaction
                .operations
                .extend(step.operations.into_iter().map(operation));
            batch.events.extend(step.events);
            return;
        }
        let batches = if single {
            &mut self.single
        } else {
            &mut self.shared
        };
        batches.push(Batch {
            command: Command {
                time: Some(timestamp(self.now)),
                level: step.level.max(1),
                kind: Some(Body::Transaction(Transaction {
                    preconditions: step.preconditions,
                    operations: step.operations.into_iter().map(operation).collect(),
                    ..Transaction::default()
                })),
                ..Command::default()
            },
            events: step.events,
            keys: vec![(0, key.clone())],
            origin: self.origin,
        });
    }

    pub(super) fn finish(mut self) -> Vec<Batch> {
        self.single.append(&mut self.shared);
        self.single
    }
}

fn operation(operation: proto::state::v1::operation::Operation) -> Operation {
    Operation {
        operation: Some(operation),
    }
}

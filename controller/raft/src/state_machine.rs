//! The Raft state machine: applies committed entries, builds and installs snapshots, and publishes the state to readers.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use openraft::entry::RaftPayload;
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use proto::Message;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CaRotation, Command, CommandReply, command};
use state::{Change, Revocations, State};
use tokio::sync::{broadcast, watch};

use crate::log::WriteMode;
use crate::snapshot::{SnapshotFile, Snapshots};
use crate::store::Dir;
use crate::types::{EntryReplies, LogId, Proposal, SnapshotMeta, StoredMembership, Types};

/// The most steps (single writes, see `estimate_cost`) that are applied before the state is published. It bounds how long a reply waits for
/// later commands.
const PUBLISH_STEPS_MAX: usize = 256;
/// The most steps that are applied in place, under the readers' lock. It bounds the delay of readers and heartbeats to about ten
/// milliseconds. A larger entry is published in parts, command by command, because applying it to a copy would take twice as long.
const IN_PLACE_STEPS_MAX: usize = 1024;
/// The number of change sets that a watch may lag behind before it must list again.
const CHANGES_KEPT: usize = 4096;

/// The state that this member has applied.
#[derive(Clone, Debug)]
pub struct AppliedState {
    /// An immutable state that is cheap to clone.
    pub state: State,
    /// The last completely applied entry; `None` before the first. The state may include commands of the next entry.
    pub log_id: Option<LogId>,
}

impl AppliedState {
    /// The index of the next entry to apply.
    pub fn next_index(&self) -> u64 {
        self.log_id.map_or(0, |id| id.index + 1)
    }
}

/// A change of the state.
#[derive(Clone, Debug)]
pub enum StateChange {
    /// The changes of each of several transactions. A watch delivers all changes of a transaction or none.
    Transactions(Arc<[Vec<Change>]>),
    /// A snapshot or a backup replaced the whole state; watches must list again.
    Replaced,
}

/// The channels that readers subscribe to.
#[derive(Clone)]
pub(crate) struct StateChannels {
    pub(crate) applied: watch::Sender<AppliedState>,
    /// A separate channel, because it rarely changes and many connections wait on it.
    pub(crate) revocations: watch::Sender<Revocations>,
    /// A separate channel for the same reason.
    pub(crate) ca_rotation: watch::Sender<Option<Arc<CaRotation>>>,
    pub(crate) changes: broadcast::Sender<StateChange>,
}

impl StateChannels {
    pub(crate) fn new() -> Self {
        let (applied, _) = watch::channel(AppliedState {
            state: State::new(),
            log_id: None,
        });
        let (revocations, _) = watch::channel(Revocations::default());
        let (ca_rotation, _) = watch::channel(None);
        let (changes, _) = broadcast::channel(CHANGES_KEPT);
        Self {
            applied,
            revocations,
            ca_rotation,
            changes,
        }
    }
}

pub(crate) struct StateMachine<D: Dir> {
    snapshots: Snapshots<D>,
    write_by: WriteMode,
    /// The newest schema level that this member can apply.
    level: u32,
    membership: StoredMembership,
    /// Holds the only copy of the state. With a second copy, every change would have to clone the data that it touches.
    published: StateChannels,
}

impl<D: Dir> StateMachine<D> {
    /// Starts with an empty state. openraft installs the stored snapshot and then applies the later entries.
    pub(crate) fn new(
        snapshots: Snapshots<D>,
        write_by: WriteMode,
        level: u32,
        published: StateChannels,
    ) -> Self {
        Self {
            snapshots,
            write_by,
            level,
            membership: StoredMembership::default(),
            published,
        }
    }

    /// Decodes the commands of an entry.
    fn commands(&self, proposal: &Proposal) -> io::Result<Vec<Command>> {
        let (level, encoded) = proposal.commands().map_err(undecodable)?;
        self.check_schema_level("a committed command", level)?;
        let mut commands = Vec::with_capacity(encoded.len());
        for bytes in encoded {
            let command = Command::decode(&bytes).map_err(undecodable)?;
            self.check_schema_level("a committed command", command.level)?;
            commands.push(command);
        }
        Ok(commands)
    }

    /// Applies the pending commands. The state is published before the replies are sent, so that clients can read their own writes.
    async fn publish(&mut self, pending: &mut PendingCommands) -> io::Result<()> {
        let part = std::mem::take(&mut pending.part);
        if part.last.is_none() && part.commands.is_empty() {
            return Ok(());
        }
        let mut done = ApplyOutput::default();
        if part.cost <= IN_PLACE_STEPS_MAX {
            let applied = &self.published.applied;
            applied.send_modify(|applied| done = part.apply_to(applied));
        } else {
            // A slow command is applied to a copy, while readers keep using the previous state.
            let mut applied = self.published.applied.borrow().clone();
            let work = move || Ok((part.apply_to(&mut applied), applied));
            (done, applied) = blocking(self.write_by, work).await?;
            self.published.applied.send_replace(applied);
        }
        self.publish_trust_changes();
        for changes in done.changes {
            if self.published.changes.send(changes).is_err() {
                tracing::trace!("no subscriber for state changes");
            }
        }
        pending.replies.extend(done.replies);
        for (responder, commands) in pending.responders.drain(..) {
            responder.send(EntryReplies(pending.replies.drain(..commands).collect()));
        }
        Ok(())
    }

    /// Publishes changes of the revocations and the CA rotation, which open connections depend on.
    fn publish_trust_changes(&self) {
        let (revocations, rotation) = {
            let applied = self.published.applied.borrow();
            (
                applied.state.revocations().clone(),
                applied.state.ca_rotation().cloned(),
            )
        };
        self.published.revocations.send_if_modified(|current| {
            let has_changed = !current.ptr_eq(&revocations);
            if has_changed {
                *current = revocations;
            }
            has_changed
        });
        self.published.ca_rotation.send_if_modified(|current| {
            let has_changed = *current != rotation;
            if has_changed {
                *current = rotation;
            }
            has_changed
        });
    }

    fn builder(&self) -> SnapshotWriter<D> {
        let AppliedState { state, log_id } = self.published.applied.borrow().clone();
        SnapshotWriter {
            snapshots: self.snapshots.clone(),
            write_by: self.write_by,
            state,
            meta: SnapshotMeta {
                last_log_id: log_id,
                last_membership: self.membership.clone(),
            },
        }
    }

    fn check_schema_level(&self, what: &str, level: u32) -> io::Result<()> {
        match level > self.level {
            false => Ok(()),
            true => Err(io::Error::other(format!(
                "{what} needs schema level {level}, this version knows {}: install the newer one",
                self.level
            ))),
        }
    }
}

/// All members must reach the same state, so a member that cannot decode an entry must stop.
fn undecodable(cause: proto::DecodeError) -> io::Error {
    let message = format!("a committed command can't be decoded: {cause}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Committed commands whose replies have not been sent.
#[derive(Default)]
struct PendingCommands {
    part: ApplyBatch,
    /// The responders of the entries that end in `part`, each with its number of commands.
    responders: Vec<(ApplyResponder<Types>, usize)>,
    /// The replies to commands of those entries that were applied in earlier parts.
    replies: VecDeque<CommandReply>,
}

/// Commands that are published together.
#[derive(Default)]
struct ApplyBatch {
    /// Each command, and whether a local caller waits for its reply.
    commands: Vec<(Command, bool)>,
    /// The last entry that is complete after these commands.
    last: Option<LogId>,
    cost: usize,
}

/// The result of applying an `ApplyBatch`.
#[derive(Default)]
struct ApplyOutput {
    changes: Vec<StateChange>,
    /// The replies that local callers wait for.
    replies: Vec<CommandReply>,
}

impl ApplyOutput {
    /// Combines the transactions in one message, because each message wakes all subscribers.
    fn push_transactions(&mut self, transactions: Vec<Vec<Change>>) {
        if !transactions.is_empty() {
            self.changes.push(StateChange::Transactions(transactions.into()));
        }
    }
}

impl ApplyBatch {
    fn apply_to(self, applied: &mut AppliedState) -> ApplyOutput {
        let mut done = ApplyOutput::default();
        let mut transactions = Vec::with_capacity(self.commands.len());
        for (command, is_awaited) in self.commands {
            let outcome = match is_awaited && !is_from_reconciler(&command) {
                true => applied.state.apply(&command),
                false => applied.state.apply_without_objects(&command),
            };
            if outcome.replaced {
                done.push_transactions(std::mem::take(&mut transactions));
                done.changes.push(StateChange::Replaced);
            } else if !outcome.changes.is_empty() {
                transactions.push(outcome.changes);
            }
            done.replies.extend(is_awaited.then_some(outcome.reply));
        }
        done.push_transactions(transactions);
        applied.log_id = self.last.or(applied.log_id);
        done
    }
}

/// Whether a reconciler proposed the transaction. A reconciler needs only the outcome, not the objects in the reply.
fn is_from_reconciler(command: &Command) -> bool {
    matches!(command.kind, Some(command::Kind::Transaction(_)))
        && command.request_id.is_empty()
        && command.actor.is_empty()
}

/// Estimates the cost of a command as a number of single writes.
fn estimate_cost(command: &Command) -> usize {
    match &command.kind {
        Some(command::Kind::Transaction(transaction)) => {
            let pods = transaction
                .operations
                .iter()
                .map(|operation| match &operation.operation {
                    Some(Op::CreatePods(create)) => create.pods.len(),
                    _ => 1,
                });
            pods.sum()
        }
        Some(command::Kind::Status(batch)) => batch.pods.len() + batch.nodes.len(),
        // The last part of a restore decodes a whole state.
        Some(command::Kind::Restore(_)) => IN_PLACE_STEPS_MAX + 1,
        _ => 1,
    }
}

impl<D: Dir> RaftStateMachine<Types> for StateMachine<D> {
    type SnapshotData = SnapshotFile<D>;
    type SnapshotBuilder = SnapshotWriter<D>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.published.applied.borrow().log_id, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut pending = PendingCommands::default();
        while let Some((entry, responder)) = entries.try_next().await? {
            let commands = match &entry.payload {
                EntryPayload::Blank => Vec::new(),
                EntryPayload::Normal(proposal) => self.commands(proposal)?,
                EntryPayload::Membership(_) => {
                    if let Some(membership) = entry.payload.get_membership() {
                        self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    }
                    Vec::new()
                }
            };
            let count = commands.len();
            pending.part.commands.reserve(count);
            for command in commands {
                let steps = estimate_cost(&command);
                if pending.part.cost + steps > IN_PLACE_STEPS_MAX {
                    self.publish(&mut pending).await?;
                    tokio::task::yield_now().await; // heartbeats share this thread
                }
                pending.part.cost += steps;
                pending.part.commands.push((command, responder.is_some()));
            }
            pending.part.last = Some(entry.log_id);
            pending
                .responders
                .extend(responder.map(|responder| (responder, count)));
            if pending.part.cost >= PUBLISH_STEPS_MAX {
                self.publish(&mut pending).await?;
                tokio::task::yield_now().await;
            }
        }
        self.publish(&mut pending).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotWriter<D>> {
        // A failed snapshot would stop this member, also after each restart. Skipping it only keeps the log longer.
        if !force && !self.snapshots.has_space() {
            tracing::warn!("not enough disk space for a snapshot: the log is not compacted");
            return None;
        }
        Some(self.builder())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter<D> {
        self.builder()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        file: SnapshotFile<D>,
    ) -> Result<(), io::Error> {
        let (snapshots, meta) = (self.snapshots.clone(), meta.clone());
        let (meta, state) = blocking(self.write_by, move || {
            let (written, mut reader) = snapshots.open_file(&file)?;
            if written != meta {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the snapshot is not the announced one",
                ));
            }
            let mut failed = None;
            let chunks = std::iter::from_fn(|| {
                reader.next_chunk().unwrap_or_else(|cause| {
                    failed = Some(cause);
                    None
                })
            });
            let state = State::decode(chunks);
            if let Some(cause) = failed {
                return Err(cause.into()); // report the read error that truncated the state
            }
            let state = state.map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))?;
            snapshots.make_current(&written, file)?;
            Ok((written, state))
        })
        .await?;
        self.check_schema_level("the snapshot", state.level())?;
        self.membership = meta.last_membership;
        self.published.applied.send_replace(AppliedState {
            state,
            log_id: meta.last_log_id,
        });
        self.publish_trust_changes();
        if self.published.changes.send(StateChange::Replaced).is_err() {
            tracing::trace!("no subscriber for state changes");
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<D>>, io::Error> {
        let current = self.snapshots.current();
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

type Snapshot<D> = openraft::type_config::alias::SnapshotOf<Types, SnapshotFile<D>>;

/// Writes a snapshot of the state at the time of the builder's creation.
pub(crate) struct SnapshotWriter<D: Dir> {
    snapshots: Snapshots<D>,
    write_by: WriteMode,
    state: State,
    meta: SnapshotMeta,
}

impl<D: Dir> RaftSnapshotBuilder<Types> for SnapshotWriter<D> {
    type SnapshotData = SnapshotFile<D>;

    async fn build_snapshot(&mut self) -> Result<Snapshot<D>, io::Error> {
        let (snapshots, state, meta) = (self.snapshots.clone(), self.state.clone(), self.meta.clone());
        let (meta, snapshot) = blocking(self.write_by, move || {
            let file = match (snapshots.write(&meta, state.encode()), snapshots.current()) {
                (Ok(file), _) => file,
                // The disk filled up during the write. openraft treats the old snapshot as no progress.
                (Err(cause), Some(old)) if cause.is_full() => {
                    tracing::warn!(error = %cause, "the disk has become full: keeping the previous snapshot");
                    return Ok(old);
                }
                (Err(cause), _) => return Err(cause.into()),
            };
            let file = snapshots.make_current(&meta, file)?;
            Ok((meta, file))
        })
        .await?;
        Ok(Snapshot { meta, snapshot })
    }
}

/// The simulated duration of snapshot work.
const SIMULATED_WORK: Duration = Duration::from_millis(30);

/// Runs blocking work on a separate thread, or inline where real threads are not allowed.
pub(crate) async fn blocking<T: Send + 'static>(
    write_by: WriteMode,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match write_by {
        WriteMode::Caller => work(),
        WriteMode::Task => {
            tokio::time::sleep(SIMULATED_WORK).await;
            work()
        }
        WriteMode::Thread => tokio::task::spawn_blocking(work)
            .await
            .map_err(io::Error::other)?,
    }
}

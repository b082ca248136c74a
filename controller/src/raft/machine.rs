//! Committed entries applied to the state, snapshots of it, and what readers see of both.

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

use super::log::WriteBy;
use super::snapshot::{SnapshotFile, Snapshots};
use super::types::{Answer, LogId, Proposal, SnapshotMeta, StoredMembership, Types};
use crate::store::Dir;

/// Steps that are applied before readers see them together: bounds how long an answer waits for those behind it.
const PUBLISH_STEPS_MAX: usize = 256;
/// Steps that are applied in the very state that readers look at: bounds how long they wait for it, and heartbeats for the thread, to
/// some ten milliseconds. An entry with more is shown in parts, command by command: on a copy it would take twice as long.
const IN_PLACE_STEPS_MAX: usize = 1024;
/// Change sets that a watch may lag behind; then it lists again.
const CHANGES_KEPT: usize = 4096;

/// What this member has applied.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The state: cheap to clone, never changes.
    pub state: State,
    /// The last entry that is applied whole; None before the first. The state may have commands of the next.
    pub log_id: Option<LogId>,
}

impl Applied {
    /// Index of the next entry to come.
    pub fn next_index(&self) -> u64 {
        self.log_id.map_or(0, |id| id.index + 1)
    }
}

/// What was changed, in order.
#[derive(Clone, Debug)]
pub enum Changed {
    /// Transactions that were carried out together, each with its changes: a watch shows all of those or none.
    By(Arc<[Vec<Change>]>),
    /// A snapshot or a backup took the place of everything; watches list again.
    All,
}

/// The ends that readers hold.
#[derive(Clone)]
pub(super) struct Published {
    pub(super) applied: watch::Sender<Applied>,
    /// Changes seldom, and many connections wait for that.
    pub(super) revocations: watch::Sender<Revocations>,
    /// Likewise.
    pub(super) ca_rotation: watch::Sender<Option<Arc<CaRotation>>>,
    pub(super) changes: broadcast::Sender<Changed>,
}

impl Published {
    pub(super) fn new() -> Self {
        let (applied, _) = watch::channel(Applied {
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

pub(super) struct StateMachine<D: Dir> {
    snapshots: Snapshots<D>,
    write_by: WriteBy,
    /// The newest schema level that this member can apply.
    level: u32,
    membership: StoredMembership,
    /// The state itself: there is no second one beside it, as every change would have to copy what it touches.
    published: Published,
}

impl<D: Dir> StateMachine<D> {
    /// Begins with nothing: the consensus library installs the snapshot that is there, then applies what follows.
    pub(super) fn new(snapshots: Snapshots<D>, write_by: WriteBy, level: u32, published: Published) -> Self {
        Self {
            snapshots,
            write_by,
            level,
            membership: StoredMembership::default(),
            published,
        }
    }

    /// The commands of an entry.
    fn commands(&self, proposal: &Proposal) -> io::Result<Vec<Command>> {
        let (level, encoded) = proposal.commands().map_err(undecodable)?;
        self.knows("a committed command", level)?;
        let mut commands = Vec::with_capacity(encoded.len());
        for bytes in encoded {
            let command = Command::decode(&bytes).map_err(undecodable)?;
            self.knows("a committed command", command.level)?;
            commands.push(command);
        }
        Ok(commands)
    }

    /// Carries out what waits. Readers see it first, then the answers are given: who was answered finds their write.
    async fn publish(&mut self, pending: &mut Pending) -> io::Result<()> {
        let part = std::mem::take(&mut pending.part);
        if part.last.is_none() && part.commands.is_empty() {
            return Ok(());
        }
        let mut done = Done::default();
        if part.steps <= IN_PLACE_STEPS_MAX {
            let applied = &self.published.applied;
            applied.send_modify(|applied| done = part.carry_out(applied));
        } else {
            // One command that takes long: readers go on with what was before.
            let mut applied = self.published.applied.borrow().clone();
            let work = move || Ok((part.carry_out(&mut applied), applied));
            (done, applied) = blocking(self.write_by, work).await?;
            self.published.applied.send_replace(applied);
        }
        self.tell_who_is_trusted();
        for changes in done.changes {
            if self.published.changes.send(changes).is_err() {
                tracing::trace!("nobody watches");
            }
        }
        pending.replies.extend(done.replies);
        for (responder, commands) in pending.responders.drain(..) {
            responder.send(Answer(pending.replies.drain(..commands).collect()));
        }
        Ok(())
    }

    /// What open connections hang on. It changes seldom.
    fn tell_who_is_trusted(&self) {
        let (revocations, rotation) = {
            let applied = self.published.applied.borrow();
            (
                applied.state.revocations().clone(),
                applied.state.ca_rotation().cloned(),
            )
        };
        self.published.revocations.send_if_modified(|known| {
            let news = !known.ptr_eq(&revocations);
            if news {
                *known = revocations;
            }
            news
        });
        self.published.ca_rotation.send_if_modified(|known| {
            let news = *known != rotation;
            if news {
                *known = rotation;
            }
            news
        });
    }

    fn builder(&self) -> Builder<D> {
        let Applied { state, log_id } = self.published.applied.borrow().clone();
        Builder {
            snapshots: self.snapshots.clone(),
            write_by: self.write_by,
            state,
            meta: SnapshotMeta {
                last_log_id: log_id,
                last_membership: self.membership.clone(),
            },
        }
    }

    fn knows(&self, what: &str, level: u32) -> io::Result<()> {
        match level > self.level {
            false => Ok(()),
            true => Err(io::Error::other(format!(
                "{what} needs schema level {level}, this version knows {}: install the newer one",
                self.level
            ))),
        }
    }
}

/// Every member has to come to the same state: one that can't read an entry must not go on.
fn undecodable(cause: proto::DecodeError) -> io::Error {
    let message = format!("a committed command can't be decoded: {cause}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// What is committed and not answered yet.
#[derive(Default)]
struct Pending {
    part: Part,
    /// Who waits for entries that end in that part, with the number of their commands.
    responders: Vec<(ApplyResponder<Types>, usize)>,
    /// To commands of such entries that earlier parts had.
    replies: VecDeque<CommandReply>,
}

/// Commands that readers see together.
#[derive(Default)]
struct Part {
    /// Each with whether somebody here waits for its reply.
    commands: Vec<(Command, bool)>,
    /// The last entry that ends with them.
    last: Option<LogId>,
    steps: usize,
}

/// What came of them.
#[derive(Default)]
struct Done {
    changes: Vec<Changed>,
    /// Those that somebody waits for.
    replies: Vec<CommandReply>,
}

impl Done {
    /// In one message: each wakes all who follow the state.
    fn tell(&mut self, transactions: Vec<Vec<Change>>) {
        if !transactions.is_empty() {
            self.changes.push(Changed::By(transactions.into()));
        }
    }
}

impl Part {
    fn carry_out(self, applied: &mut Applied) -> Done {
        let mut done = Done::default();
        let mut transactions = Vec::with_capacity(self.commands.len());
        for (command, is_awaited) in self.commands {
            let outcome = match is_awaited && !is_of_a_loop(&command) {
                true => applied.state.apply(&command),
                false => applied.state.apply_unanswered(&command),
            };
            if outcome.replaced {
                done.tell(std::mem::take(&mut transactions));
                done.changes.push(Changed::All);
            } else if !outcome.changes.is_empty() {
                transactions.push(outcome.changes);
            }
            done.replies.extend(is_awaited.then_some(outcome.reply));
        }
        done.tell(transactions);
        applied.log_id = self.last.or(applied.log_id);
        done
    }
}

/// Whether the cluster itself has decided a transaction: it only asks whether that was carried out, and reads no object of the reply.
fn is_of_a_loop(command: &Command) -> bool {
    matches!(command.kind, Some(command::Kind::Transaction(_)))
        && command.request_id.is_empty()
        && command.actor.is_empty()
}

/// How long a command takes to carry out, as a number of single writes.
fn steps(command: &Command) -> usize {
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
        // Its end decodes a whole state.
        Some(command::Kind::Restore(_)) => IN_PLACE_STEPS_MAX + 1,
        _ => 1,
    }
}

impl<D: Dir> RaftStateMachine<Types> for StateMachine<D> {
    type SnapshotData = SnapshotFile<D>;
    type SnapshotBuilder = Builder<D>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.published.applied.borrow().log_id, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut pending = Pending::default();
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
                let steps = steps(&command);
                if pending.part.steps + steps > IN_PLACE_STEPS_MAX {
                    self.publish(&mut pending).await?;
                    tokio::task::yield_now().await; // heartbeats have this thread too
                }
                pending.part.steps += steps;
                pending.part.commands.push((command, responder.is_some()));
            }
            pending.part.last = Some(entry.log_id);
            pending
                .responders
                .extend(responder.map(|responder| (responder, count)));
            if pending.part.steps >= PUBLISH_STEPS_MAX {
                self.publish(&mut pending).await?;
                tokio::task::yield_now().await;
            }
        }
        self.publish(&mut pending).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder<D>> {
        // One that fails ends this member, and the next start comes to the same. Without one the log is kept.
        if !force && !self.snapshots.has_room() {
            tracing::warn!("the disk has no room for a snapshot: the log stays as long as it is");
            return None;
        }
        Some(self.builder())
    }

    async fn get_snapshot_builder(&mut self) -> Builder<D> {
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
                return Err(cause.into()); // why the state ended too early
            }
            let state = state.map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))?;
            snapshots.make_current(&written, file)?;
            Ok((written, state))
        })
        .await?;
        self.knows("the snapshot", state.level())?;
        self.membership = meta.last_membership;
        self.published.applied.send_replace(Applied {
            state,
            log_id: meta.last_log_id,
        });
        self.tell_who_is_trusted();
        if self.published.changes.send(Changed::All).is_err() {
            tracing::trace!("nobody watches");
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<D>>, io::Error> {
        let current = self.snapshots.current();
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

type Snapshot<D> = openraft::type_config::alias::SnapshotOf<Types, SnapshotFile<D>>;

/// Writes a snapshot of the state as it was when the builder was made.
pub(super) struct Builder<D: Dir> {
    snapshots: Snapshots<D>,
    write_by: WriteBy,
    state: State,
    meta: SnapshotMeta,
}

impl<D: Dir> RaftSnapshotBuilder<Types> for Builder<D> {
    type SnapshotData = SnapshotFile<D>;

    async fn build_snapshot(&mut self) -> Result<Snapshot<D>, io::Error> {
        let (snapshots, state, meta) = (self.snapshots.clone(), self.state.clone(), self.meta.clone());
        let (meta, snapshot) = blocking(self.write_by, move || {
            let file = match (snapshots.write(&meta, state.encode()), snapshots.current()) {
                (Ok(file), _) => file,
                // There was room when it began. The library takes the old one for no news.
                (Err(cause), Some(old)) if cause.is_full() => {
                    tracing::warn!(error = %cause, "the disk has become full: the snapshot before stays");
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

/// What a snapshot takes in simulated time.
const SIMULATED_WORK: Duration = Duration::from_millis(30);

/// Off the async threads; in place where no real thread may work.
pub(super) async fn blocking<T: Send + 'static>(
    write_by: WriteBy,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match write_by {
        WriteBy::Caller => work(),
        WriteBy::Task => {
            tokio::time::sleep(SIMULATED_WORK).await;
            work()
        }
        WriteBy::Thread => tokio::task::spawn_blocking(work)
            .await
            .map_err(io::Error::other)?,
    }
}

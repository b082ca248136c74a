//! A bounded ring of recent changes for watches, ordered by revision. A watch that falls behind the oldest change must list again. Nothing
//! is retained for it, so a slow client costs no memory here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use model::Kind;
use proto::v1::Object;
use raft::{AppliedState, StateChange};
use state::{Change, ChangeType};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

/// Maximum number of retained changes. It exceeds the largest transaction, so one transaction cannot expire a watch.
const CHANGES_MAX: usize = 16_384;
/// Maximum encoded size of the retained objects, before and after each change. It lets a watch lag a busy cluster by seconds. The newest
/// objects are shared with the state; older ones take three times their encoded size.
const BYTES_MAX: usize = 8 << 20;
/// If a kind has at least this many watches, they are woken after a short delay, once for all changes in that time. So writers and agents
/// get the CPU first.
const DELAYED_WAKEUP_WATCHERS: usize = 32;
const WAKEUP_DELAY: Duration = Duration::from_millis(2);
const _: () = assert!(CHANGES_MAX > state::OPERATIONS_MAX);

/// Returns the event type of a change for a watch whose selector is `matches`, or none if the watch does not see the change.
pub fn event_type(change: &Change, matches: impl Fn(&Object) -> bool) -> Option<ChangeType> {
    let object = change.object();
    match (change.change_type, change.before()) {
        (ChangeType::Modified, Some(before)) => match (matches(before), matches(object)) {
            (true, true) => Some(ChangeType::Modified),
            (false, true) => Some(ChangeType::Added),
            (true, false) => Some(ChangeType::Deleted),
            (false, false) => None,
        },
        (happened, _) => matches(object).then_some(happened),
    }
}

/// Returns the object of such an event. An object that stops matching is reported in its last matching state.
pub fn event_object(change: &Change, happened: ChangeType) -> &Object {
    let left = change.before().filter(|_| happened == ChangeType::Deleted);
    left.unwrap_or_else(|| change.object())
}

/// Some changes after the requested revision are no longer retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("what came after revision {after} is no longer kept (the oldest is {oldest}): list again")]
pub struct RevisionTooOld {
    after: u64,
    oldest: u64,
}

/// The ring of recent changes; clones share it. A `kind` of `None` in its methods selects all kinds. `Lease` also selects the
/// creation and deletion of Nodes, because each Node has a generated Lease.
#[derive(Clone)]
pub struct ChangeRing {
    kept: Arc<Mutex<RingState>>,
}

struct RingState {
    changes: VecDeque<Entry>,
    bytes: usize,
    /// The revision at which the ring was empty.
    began: u64,
    /// The latest revision.
    head: u64,
    kinds: BTreeMap<Option<Kind>, KindTracker>,
}

struct Entry {
    change: Change,
    /// The kind of the change, stored here because a watch may skip thousands of entries.
    kind: Option<Kind>,
    bytes: usize,
}

impl Entry {
    /// Returns the values of `kind` that select this entry.
    fn selected_by(&self) -> impl Iterator<Item = Option<Kind>> {
        let affects_lease = self.kind == Some(Kind::Node) && self.change.change_type != ChangeType::Modified;
        [self.kind, None]
            .into_iter()
            .chain(affects_lease.then_some(Some(Kind::Lease)))
    }
}

/// The changes of one kind. Changes of other kinds neither wake nor expire its watches.
#[derive(Default)]
struct KindTracker {
    /// The latest revision that is no longer retained.
    evicted: u64,
    newest: u64,
    news: watch::Sender<u64>,
    /// The time of the next or the last delayed wakeup.
    wakes: Option<Instant>,
}

impl KindTracker {
    fn advance(&mut self, revision: u64) {
        self.newest = revision;
        match self.news.receiver_count() {
            0 => {}
            1..DELAYED_WAKEUP_WATCHERS => self.news.send_modify(|notified| *notified = revision),
            _ if self.wakes.is_some_and(|at| Instant::now() < at) => {}
            _ => {
                let (at, news) = (
                    *self.wakes.insert(Instant::now() + WAKEUP_DELAY),
                    self.news.clone(),
                );
                tokio::spawn(async move {
                    tokio::time::sleep_until(at).await;
                    news.send_modify(|notified| *notified = revision.max(*notified));
                });
            }
        }
    }
}

/// A batch of consecutive changes.
#[derive(Debug)]
pub struct ChangeBatch {
    /// The changed objects.
    pub changes: Vec<Change>,
    /// The batch contains all changes of its kind up to this revision.
    pub reached: u64,
}

impl ChangeRing {
    /// Creates an empty ring at this revision.
    pub fn new(revision: u64) -> Self {
        let ring_state = RingState {
            changes: VecDeque::new(),
            bytes: 0,
            began: revision,
            head: revision,
            kinds: BTreeMap::new(),
        };
        Self {
            kept: Arc::new(Mutex::new(ring_state)),
        }
    }

    /// Atomically appends changes in revision order, and drops the oldest ones.
    pub fn push(&self, changes: impl IntoIterator<Item = Change>) {
        let mut ring_state = self.lock();
        for change in changes {
            let (kind, bytes, revision) = (change.kind(), change.bytes(), change.revision);
            let entry = Entry { change, kind, bytes };
            ring_state.head = revision;
            for kind in entry.selected_by() {
                ring_state.kinds.entry(kind).or_default().advance(revision);
            }
            ring_state.bytes += bytes;
            ring_state.changes.push_back(entry);
        }
        while ring_state.changes.len() > CHANGES_MAX || ring_state.bytes > BYTES_MAX {
            let Some(oldest) = ring_state.changes.pop_front() else {
                break;
            };
            ring_state.bytes -= oldest.bytes;
            for kind in oldest.selected_by() {
                ring_state.kinds.entry(kind).or_default().evicted = oldest.change.revision;
            }
        }
    }

    /// Drops all changes. Every watch behind this revision must list again.
    pub fn reset(&self, revision: u64) {
        let mut ring_state = self.lock();
        ring_state.changes.clear();
        (ring_state.bytes, ring_state.began, ring_state.head) = (0, revision, revision);
        for track in ring_state.kinds.values_mut() {
            track.evicted = revision;
            track.advance(revision);
        }
    }

    /// Returns up to `count` changes after a revision. The result is empty for the latest or a future revision.
    pub fn after(
        &self,
        revision: u64,
        kind: Option<Kind>,
        count: usize,
    ) -> Result<ChangeBatch, RevisionTooOld> {
        let ring_state = self.lock();
        let track = ring_state.kinds.get(&kind);
        let oldest = ring_state.began.max(track.map_or(0, |track| track.evicted));
        if revision < oldest {
            return Err(RevisionTooOld {
                after: revision,
                oldest,
            });
        }
        let behind = |revision| {
            ring_state
                .changes
                .partition_point(|entry| entry.change.revision <= revision)
        };
        let newest = track.map_or(0, |track| track.newest).max(revision);
        let next = ring_state.changes.range(behind(revision)..behind(newest));
        let next = next.filter(|entry| entry.selected_by().any(|selector| selector == kind));
        let changes: Vec<_> = next.take(count).map(|entry| entry.change.clone()).collect();
        let reached = match changes.last() {
            Some(last) if changes.len() == count => last.revision,
            _ => ring_state.head.max(revision),
        };
        Ok(ChangeBatch { changes, reached })
    }

    /// Returns the latest revision.
    pub fn head(&self) -> u64 {
        self.lock().head
    }

    /// Returns a receiver that is notified of new changes.
    pub fn subscribe(&self, kind: Option<Kind>) -> watch::Receiver<u64> {
        self.lock().kinds.entry(kind).or_default().news.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, RingState> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Feeds the changes that this member applies into a ring, until the member stops.
pub async fn feed(
    ring: ChangeRing,
    applied: watch::Receiver<AppliedState>,
    mut changes: broadcast::Receiver<StateChange>,
) {
    // Changes up to this revision are already part of the initial state.
    let mut head = reset_to_current(&ring, &applied);
    loop {
        match changes.recv().await {
            Ok(StateChange::Transactions(set)) => {
                let news = set.iter().flatten().filter(|change| change.revision > head);
                ring.push(news.cloned());
            }
            Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => head = reset_to_current(&ring, &applied),
            Err(RecvError::Closed) => return,
        }
    }
}

fn reset_to_current(ring: &ChangeRing, applied: &watch::Receiver<AppliedState>) -> u64 {
    let head = applied.borrow().state.revision();
    ring.reset(head);
    head
}

#[cfg(test)]
mod tests;

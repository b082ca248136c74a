//! A bounded ring of recent changes for watches, ordered by revision. A watch that falls behind the oldest change must list again. Nothing
//! is retained for it, so a slow client costs no memory here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use model::Kind;
use proto::v1::Object;
use state::{Change, Happened};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use crate::raft::{Applied, Changed};

/// Maximum number of retained changes. It exceeds the largest transaction, so one transaction cannot expire a watch.
const CHANGES_MAX: usize = 16_384;
/// Maximum encoded size of the retained objects, before and after each change. It lets a watch lag a busy cluster by seconds. The newest
/// objects are shared with the state; older ones take three times their encoded size.
const BYTES_MAX: usize = 8 << 20;
/// From this many watches of one kind on, they are woken after a short delay, once for all changes until then. So writers and agents get
/// the CPU first.
const CROWD: usize = 32;
const CROWD_WAIT: Duration = Duration::from_millis(2);
const _: () = assert!(CHANGES_MAX > state::OPERATIONS_MAX);

/// Returns the event type of a change for a watch whose selector is `matches`, or none if the watch does not see the change.
pub(crate) fn happened(change: &Change, matches: impl Fn(&Object) -> bool) -> Option<Happened> {
    let object = change.object();
    match (change.happened, change.before()) {
        (Happened::Modified, Some(before)) => match (matches(before), matches(object)) {
            (true, true) => Some(Happened::Modified),
            (false, true) => Some(Happened::Added),
            (true, false) => Some(Happened::Deleted),
            (false, false) => None,
        },
        (happened, _) => matches(object).then_some(happened),
    }
}

/// Returns the object of such an event. An object that stops matching is reported in its last matching state.
pub(crate) fn shown(change: &Change, happened: Happened) -> &Object {
    let left = change.before().filter(|_| happened == Happened::Deleted);
    left.unwrap_or_else(|| change.object())
}

/// Some changes after the requested revision are no longer retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("what came after revision {after} is no longer kept (the oldest is {oldest}): list again")]
pub(crate) struct TooOld {
    after: u64,
    oldest: u64,
}

/// The ring; clones share it. A watch names its kind, or `None` for all kinds.
#[derive(Clone)]
pub(crate) struct Ring {
    kept: Arc<Mutex<Kept>>,
}

struct Kept {
    changes: VecDeque<Entry>,
    bytes: usize,
    /// The revision at which the ring was empty.
    began: u64,
    /// The latest revision.
    head: u64,
    kinds: BTreeMap<Option<Kind>, Track>,
}

struct Entry {
    change: Change,
    /// The kind of the change, stored here because a watch may skip thousands of entries.
    kind: Option<Kind>,
    bytes: usize,
}

/// The changes of one kind. Changes of other kinds neither wake nor expire its watches.
#[derive(Default)]
struct Track {
    /// The latest revision that is no longer retained.
    gone: u64,
    newest: u64,
    news: watch::Sender<u64>,
    /// The time of the next or the last delayed wakeup.
    wakes: Option<Instant>,
}

impl Track {
    fn reach(&mut self, revision: u64) {
        self.newest = revision;
        match self.news.receiver_count() {
            0 => {}
            1..CROWD => self.news.send_modify(|told| *told = revision),
            _ if self.wakes.is_some_and(|at| Instant::now() < at) => {}
            _ => {
                let (at, news) = (*self.wakes.insert(Instant::now() + CROWD_WAIT), self.news.clone());
                tokio::spawn(async move {
                    tokio::time::sleep_until(at).await;
                    news.send_modify(|told| *told = revision.max(*told));
                });
            }
        }
    }
}

/// A batch of consecutive changes.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) changes: Vec<Change>,
    /// The batch contains all changes of its kind up to this revision.
    pub(crate) reached: u64,
}

impl Ring {
    /// Creates an empty ring at this revision.
    pub(crate) fn new(revision: u64) -> Self {
        let kept = Kept {
            changes: VecDeque::new(),
            bytes: 0,
            began: revision,
            head: revision,
            kinds: BTreeMap::new(),
        };
        Self {
            kept: Arc::new(Mutex::new(kept)),
        }
    }

    /// Atomically appends changes in revision order, and drops the oldest ones.
    pub(crate) fn push(&self, changes: impl IntoIterator<Item = Change>) {
        let mut kept = self.lock();
        for change in changes {
            let (kind, bytes) = (change.kind(), change.bytes());
            kept.head = change.revision;
            for kind in [kind, None] {
                kept.kinds.entry(kind).or_default().reach(change.revision);
            }
            kept.bytes += bytes;
            kept.changes.push_back(Entry { change, kind, bytes });
        }
        while kept.changes.len() > CHANGES_MAX || kept.bytes > BYTES_MAX {
            let Some(oldest) = kept.changes.pop_front() else {
                break;
            };
            kept.bytes -= oldest.bytes;
            for kind in [oldest.kind, None] {
                kept.kinds.entry(kind).or_default().gone = oldest.change.revision;
            }
        }
    }

    /// Drops all changes. Every watch behind this revision must list again.
    pub(crate) fn reset(&self, revision: u64) {
        let mut kept = self.lock();
        kept.changes.clear();
        (kept.bytes, kept.began, kept.head) = (0, revision, revision);
        for track in kept.kinds.values_mut() {
            track.gone = revision;
            track.reach(revision);
        }
    }

    /// Returns up to `count` changes after a revision. The result is empty for the latest or a future revision.
    pub(crate) fn after(&self, revision: u64, kind: Option<Kind>, count: usize) -> Result<Part, TooOld> {
        let kept = self.lock();
        let track = kept.kinds.get(&kind);
        let oldest = kept.began.max(track.map_or(0, |track| track.gone));
        if revision < oldest {
            return Err(TooOld {
                after: revision,
                oldest,
            });
        }
        let behind = |revision| {
            kept.changes
                .partition_point(|entry| entry.change.revision <= revision)
        };
        let newest = track.map_or(0, |track| track.newest).max(revision);
        let next = kept.changes.range(behind(revision)..behind(newest));
        let next = next.filter(|entry| kind.is_none() || entry.kind == kind);
        let changes: Vec<_> = next.take(count).map(|entry| entry.change.clone()).collect();
        let reached = match changes.last() {
            Some(last) if changes.len() == count => last.revision,
            _ => kept.head.max(revision),
        };
        Ok(Part { changes, reached })
    }

    /// Returns the latest revision.
    pub(crate) fn head(&self) -> u64 {
        self.lock().head
    }

    /// Returns a receiver that is notified of new changes.
    pub(crate) fn news(&self, kind: Option<Kind>) -> watch::Receiver<u64> {
        self.lock().kinds.entry(kind).or_default().news.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Feeds the changes that this member applies into a ring, until the member stops.
pub(crate) async fn feed(
    ring: Ring,
    applied: watch::Receiver<Applied>,
    mut changes: broadcast::Receiver<Changed>,
) {
    // Changes up to this revision are already part of the initial state.
    let mut head = begin(&ring, &applied);
    loop {
        match changes.recv().await {
            Ok(Changed::By(set)) => {
                let news = set.iter().flatten().filter(|change| change.revision > head);
                ring.push(news.cloned());
            }
            Ok(Changed::All) | Err(RecvError::Lagged(_)) => head = begin(&ring, &applied),
            Err(RecvError::Closed) => return,
        }
    }
}

fn begin(ring: &Ring, applied: &watch::Receiver<Applied>) -> u64 {
    let head = applied.borrow().state.revision();
    ring.reset(head);
    head
}

#[cfg(test)]
#[path = "watch_test.rs"]
mod tests;

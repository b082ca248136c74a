//! Recent changes, for watches: a bounded ring by revision. A reader that is behind the oldest of them lists again; nothing
//! is kept for it, so that a slow one costs nobody anything.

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

/// Changes kept: more than the largest transaction has, so that one alone drives no reader out.
const CHANGES_MAX: usize = 16_384;
/// Bytes of objects kept, as they are encoded, before and after each change: a reader may be seconds behind a busy cluster.
/// In memory the newest are shared with the state; the others take three times that.
const BYTES_MAX: usize = 8 << 20;
/// So many readers of one kind are woken a moment after a change, and once for all changes until then: whoever wrote, and agents, have the
/// processors first.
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

/// The changes after this revision are no longer all there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("what came after revision {after} is no longer kept (the oldest is {oldest}): list again")]
pub(crate) struct TooOld {
    after: u64,
    oldest: u64,
}

/// The ring; clones are the same one. Readers name the kind that they follow, or `None` for all.
#[derive(Clone)]
pub(crate) struct Ring {
    kept: Arc<Mutex<Kept>>,
}

struct Kept {
    changes: VecDeque<Entry>,
    bytes: usize,
    /// The revision at which it was empty.
    began: u64,
    /// The one that it has reached.
    head: u64,
    kinds: BTreeMap<Option<Kind>, Track>,
}

struct Entry {
    change: Change,
    /// Of the change, at hand for who passes over thousands.
    kind: Option<Kind>,
    bytes: usize,
}

/// The changes of one kind. Who follows it is neither woken by those of others, nor left behind by them.
#[derive(Default)]
struct Track {
    /// The last one that is no longer kept.
    gone: u64,
    newest: u64,
    news: watch::Sender<u64>,
    /// When a crowd of readers is woken next, or was last.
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

/// Changes that follow each other.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) changes: Vec<Change>,
    /// There are no others of their kind up to this revision.
    pub(crate) reached: u64,
}

impl Ring {
    /// Empty, at this revision.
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

    /// Adds changes, in the order of their revisions; the oldest go. Readers are shown all of these or none.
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

    /// Forgets everything: who is not at this revision lists again.
    pub(crate) fn reset(&self, revision: u64) {
        let mut kept = self.lock();
        kept.changes.clear();
        (kept.bytes, kept.began, kept.head) = (0, revision, revision);
        for track in kept.kinds.values_mut() {
            track.gone = revision;
            track.reach(revision);
        }
    }

    /// Up to `count` changes after a revision; none yet when it is the newest or is still to come.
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

    /// The revision that it has reached.
    pub(crate) fn head(&self) -> u64 {
        self.lock().head
    }

    /// Changes when there is something to be read.
    pub(crate) fn news(&self, kind: Option<Kind>) -> watch::Receiver<u64> {
        self.lock().kinds.entry(kind).or_default().news.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a ring up to date with what this member applies, until it applies no more.
pub(crate) async fn feed(
    ring: Ring,
    applied: watch::Receiver<Applied>,
    mut changes: broadcast::Receiver<Changed>,
) {
    // What is told of changes up to here was in the state that the ring began with.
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

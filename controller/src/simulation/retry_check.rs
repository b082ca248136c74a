//! An invariant of the leader's loop that every scenario checks: rejected steps are retried with backoff, and do not
//! keep failing the steps of other objects. It sees only the batches and their outcomes, not the reconciler's own bookkeeping.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leader_tasks::Observer;
use reconcile::Batch;
use tokio::time::Instant;

/// The period in which the rejections of an object are counted. Backoff allows 8 attempts in this time. `REJECTIONS_MAX` is higher, to
/// allow for objects whose backoff was reset because their conflict had passed.
const WINDOW: Duration = Duration::from_secs(2);
const REJECTIONS_MAX: usize = 14;
/// Maximum number of rejected batches that an object shares with other objects. After the first one, its steps get a batch of their own. It
/// may return to shared batches without an applied step, hence the margin.
const SHARED_REJECTIONS_MAX: usize = 4;

/// The rejections of each object since its last successful iteration.
#[derive(Default)]
struct RetryCheck {
    streaks: BTreeMap<String, RejectionStreak>,
    rejected: BTreeSet<String>,
    applied: BTreeSet<String>,
}

#[derive(Default)]
struct RejectionStreak {
    turns: Vec<Instant>,
    /// Rejected batches that also had steps of other objects.
    shared: Vec<Instant>,
}

pub(crate) fn new_observer() -> Box<dyn Observer> {
    Box::<RetryCheck>::default()
}

impl Observer for RetryCheck {
    fn record_applied(&mut self, batch: &Batch) {
        self.applied.extend(names(batch));
    }

    fn record_rejected(&mut self, batch: &Batch) {
        let (names, now) = (names(batch), Instant::now());
        let recent = |times: &[Instant]| times.iter().filter(|time| now - **time < WINDOW).count();
        for name in &names {
            if !self.rejected.insert(name.clone()) {
                continue;
            }
            let streak = self.streaks.entry(name.clone()).or_default();
            streak.turns.push(now);
            streak.shared.extend((names.len() > 1).then_some(now));
            assert!(
                recent(&streak.turns) <= REJECTIONS_MAX,
                "rejected steps of {name} are retried without backoff: {:?}",
                batch.command
            );
            assert!(
                recent(&streak.shared) <= SHARED_REJECTIONS_MAX,
                "steps of {name} are rejected again and again together with those of other objects: {names:?}"
            );
        }
    }

    fn finish_iteration(&mut self) {
        for name in self.applied.difference(&self.rejected) {
            self.streaks.remove(name);
        }
        self.applied.clear();
        self.rejected.clear();
    }
}

fn names(batch: &Batch) -> BTreeSet<String> {
    let keys = batch.objects();
    keys.map(|key| format!("{} {}/{}", key.kind, key.namespace, key.name))
        .collect()
}

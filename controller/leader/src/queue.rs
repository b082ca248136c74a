//! The objects that a task must reconcile, now or later.

use std::collections::{BTreeMap, BTreeSet};

use state::key::ObjectKey;

/// The most objects that are planned, and so the most writes that are in flight, at once. The writes share disk syncs.
const BATCH_MAX: usize = 32;

/// The due objects, and at most one timer for each object. Times are in seconds since 1970.
#[derive(Default)]
pub struct WorkQueue {
    due: BTreeSet<ObjectKey>,
    timers: BTreeSet<(i64, ObjectKey)>,
    /// The entry of each object in `timers`.
    timer_times: BTreeMap<ObjectKey, i64>,
}

impl WorkQueue {
    /// Marks objects as due.
    pub fn extend(&mut self, keys: impl IntoIterator<Item = ObjectKey>) {
        self.due.extend(keys);
    }

    /// Whether an object is due, without regard to timers.
    pub fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether any object has a timer.
    pub fn has_timers(&self) -> bool {
        !self.timers.is_empty()
    }

    /// Replaces or cancels an object's timer.
    pub fn set_timer(&mut self, key: &ObjectKey, time: Option<i64>) {
        if let Some(old) = self.timer_times.remove(key) {
            self.timers.remove(&(old, key.clone()));
        }
        if let Some(time) = time {
            self.timer_times.insert(key.clone(), time);
            self.timers.insert((time, key.clone()));
        }
    }

    /// Removes the first objects that are due at `now`, in key order, and cancels their timers.
    pub fn take_batch(&mut self, now: i64) -> Vec<ObjectKey> {
        while let Some((_, key)) = self.timers.first().filter(|(time, _)| *time <= now).cloned() {
            self.set_timer(&key, None);
            self.due.insert(key);
        }
        let batch = Vec::from_iter(std::iter::from_fn(|| self.due.pop_first()).take(BATCH_MAX));
        batch.iter().for_each(|key| self.set_timer(key, None));
        batch
    }
}

#[cfg(test)]
mod tests;

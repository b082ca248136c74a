//! The work queue.

use std::collections::{BTreeSet, HashMap};

use state::key::ObjectKey;

use super::pod_classes::FixedHasher;

/// Keys with their due times, in milliseconds since 1970. If a key is added twice, the earlier time wins.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkQueue {
    times: HashMap<ObjectKey, i64, FixedHasher>,
    order: BTreeSet<(i64, ObjectKey)>,
}

impl WorkQueue {
    pub(super) fn add(&mut self, key: ObjectKey, due: i64) {
        match self.times.get_mut(&key) {
            Some(there) if *there <= due => return,
            Some(there) => {
                self.order.remove(&(*there, key.clone()));
                *there = due;
            }
            None => {
                self.times.insert(key.clone(), due);
            }
        }
        self.order.insert((due, key));
    }

    /// Removes and returns the due keys, sorted.
    pub(super) fn take_due(&mut self, now: i64) -> Vec<ObjectKey> {
        let mut due = Vec::new();
        while self.order.first().is_some_and(|(time, _)| *time <= now)
            && let Some((_, key)) = self.order.pop_first()
        {
            self.times.remove(&key);
            due.push(key);
        }
        due.sort();
        due
    }

    /// Returns the earliest due time.
    pub(super) fn next_due(&self) -> Option<i64> {
        self.order.first().map(|(due, _)| *due)
    }

    /// Makes every key due at `now` at the latest, because the clock was set back.
    pub(super) fn reset_timers(&mut self, now: i64) {
        for key in self.times.keys().cloned().collect::<Vec<_>>() {
            self.add(key, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::Kind;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new(Kind::Pod, "default", name)
    }

    #[test]
    fn earlier_due_time_wins() {
        let mut queue = WorkQueue::default();
        for (name, due) in [("a", 5), ("b", 3), ("a", 2), ("a", 9), ("c", 4)] {
            queue.add(key(name), due);
        }
        assert_eq!(queue.next_due(), Some(2));
        assert_eq!(queue.take_due(3), [key("a"), key("b")]);
        assert_eq!(queue.next_due(), Some(4));
        queue.reset_timers(1);
        assert_eq!(queue.take_due(1), [key("c")]);
        assert_eq!((queue.next_due(), queue.take_due(i64::MAX)), (None, Vec::new()));
    }
}

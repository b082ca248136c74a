//! The work queue.

use std::collections::{BTreeSet, HashMap};

use state::key::ObjectKey;

use super::classes::Fixed;

/// Keys with their due times, in milliseconds since 1970. If a key is added twice, the earlier time wins.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    times: HashMap<ObjectKey, i64, Fixed>,
    order: BTreeSet<(i64, ObjectKey)>,
}

impl Queue {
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
    pub(super) fn take(&mut self, now: i64) -> Vec<ObjectKey> {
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
    pub(super) fn next(&self) -> Option<i64> {
        self.order.first().map(|(due, _)| *due)
    }

    /// Makes every key due at `now` at the latest, because the clock was set back.
    pub(super) fn hasten(&mut self, now: i64) {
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
    fn of_two_times_the_earlier_counts() {
        let mut queue = Queue::default();
        for (name, due) in [("a", 5), ("b", 3), ("a", 2), ("a", 9), ("c", 4)] {
            queue.add(key(name), due);
        }
        assert_eq!(queue.next(), Some(2));
        assert_eq!(queue.take(3), [key("a"), key("b")]);
        assert_eq!(queue.next(), Some(4));
        queue.hasten(1);
        assert_eq!(queue.take(1), [key("c")]);
        assert_eq!((queue.next(), queue.take(i64::MAX)), (None, Vec::new()));
    }
}

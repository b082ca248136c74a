//! Backoff for objects whose steps the state machine rejected.
//!
//! The object that caused a rejection waits, whatever else wakes it. Objects that only shared its batch retry at once. Each of them
//! retries in commands of its own until it succeeds, so an object that fails permanently does not fail another object's steps again.

use std::collections::BTreeMap;

use base::Backoff;
use state::key::ObjectKey;

/// The backoff after a rejection. Most rejections are conflicts that the next attempt resolves. No event announces that the cause of a
/// rejection has disappeared, so the maximum is also the longest delay after a fix.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);

/// The objects whose last steps were rejected.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retries(BTreeMap<ObjectKey, Retry>);

#[derive(Clone, Debug)]
struct Retry {
    /// Consecutive rejections that the object caused.
    failures: u32,
    not_before: i64,
    /// The object was reconciled again, and no rejection has been reported since.
    is_attempted: bool,
}

impl Retries {
    pub(crate) fn contains(&self, key: &ObjectKey) -> bool {
        self.0.contains_key(key)
    }

    /// Records that an object caused a rejection. Returns the time of its retry.
    pub(super) fn back_off(&mut self, key: &ObjectKey, now: i64) -> i64 {
        let retry = self.entry(key, now);
        // Several rejected commands of one attempt count once.
        if retry.not_before <= now {
            retry.not_before = now.saturating_add(BACKOFF.delay_ms(retry.failures));
            retry.failures = retry.failures.saturating_add(1);
        }
        retry.not_before
    }

    /// Records that an object's steps were rejected because of another object in the batch. Returns the time of its retry.
    pub(super) fn isolate(&mut self, key: &ObjectKey, now: i64) -> i64 {
        self.entry(key, now).not_before
    }

    /// Returns the end of an object's backoff, if that is still ahead.
    pub(super) fn paused_until(&self, key: &ObjectKey, now: i64) -> Option<i64> {
        Some(self.0.get(key)?.not_before).filter(|time| *time > now)
    }

    /// Returns the time of the next retry.
    pub(super) fn next_retry(&self) -> Option<i64> {
        let pending = self.0.values().filter(|retry| !retry.is_attempted);
        pending.map(|retry| retry.not_before).min()
    }

    /// Returns the objects whose backoff has expired.
    pub(super) fn expired(&self, now: i64) -> impl Iterator<Item = &ObjectKey> {
        let expired = self.0.iter().filter(move |(_, retry)| retry.not_before <= now);
        expired.map(|(key, _)| key)
    }

    pub(super) fn mark_attempted(&mut self, key: &ObjectKey) {
        if let Some(retry) = self.0.get_mut(key) {
            retry.is_attempted = true;
        }
    }

    /// Resets the backoff of attempts that were not rejected. The leader reports all rejections of a turn before it starts the next.
    pub(super) fn forget_succeeded(&mut self) {
        self.0.retain(|_, retry| !retry.is_attempted);
    }

    /// Expires every backoff, because the clock was set back.
    pub(super) fn reset_timers(&mut self, now: i64) {
        for retry in self.0.values_mut() {
            retry.not_before = retry.not_before.min(now);
        }
    }

    fn entry(&mut self, key: &ObjectKey, now: i64) -> &mut Retry {
        let retry = self.0.entry(key.clone()).or_insert(Retry {
            failures: 0,
            not_before: now,
            is_attempted: false,
        });
        retry.is_attempted = false;
        retry
    }
}

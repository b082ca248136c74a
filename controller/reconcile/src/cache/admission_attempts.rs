//! The running request and the backoff of a workload whose writes wait for admission webhooks and policies.

use base::Backoff;
use proto::v1::Event;
use state::event::EventSubject;
use state::key::ObjectKey;

/// The backoff after a failure.
const BACKOFF: Backoff = Backoff::from_millis(250, BACKOFF_MS_MAX);
/// Longest backoff. No event announces that a webhook has recovered, so this is also the longest delay after a fix.
pub(super) const BACKOFF_MS_MAX: i64 = 10_000;
/// A request without an outcome is repeated after this time.
const REQUEST_MS_MAX: i64 = 600_000;
/// Maximum length of a failure in a condition and an event.
pub(crate) const FAILURE_BYTES_MAX: usize = 1 << 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    /// The uid of the workload.
    pub(super) uid: String,
    /// The start time of the running request.
    pub(super) running_since: Option<i64>,
    /// The number of consecutive requests whose pods were all created.
    pub(super) successes: u32,
    /// The number of consecutive failures.
    pub(super) failures: u32,
    /// The latest failure. It stays until a request succeeds, so that the workload's condition does not flap.
    pub(super) failure: Option<String>,
    /// No request starts before this time.
    pub(super) not_before: i64,
}

impl Attempts {
    pub(super) fn new(uid: &str) -> Self {
        Self {
            uid: uid.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn is_running(&self, now: i64) -> bool {
        self.running_since
            .is_some_and(|since| since.abs_diff(now) < REQUEST_MS_MAX.unsigned_abs())
    }

    /// A time beyond the longest backoff means that the clock was set back.
    pub(super) fn is_backing_off(&self, now: i64) -> bool {
        (1..=BACKOFF_MS_MAX).contains(&self.not_before.saturating_sub(now))
    }

    pub(super) fn back_off(&mut self, now: i64) {
        self.not_before = now.saturating_add(BACKOFF.delay_ms(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.successes = 0;
    }

    pub(super) fn fail(&mut self, key: &ObjectKey, mut message: String, now: i64) -> Event {
        message.truncate(message.floor_char_boundary(FAILURE_BYTES_MAX));
        self.back_off(now);
        let subject = EventSubject {
            key,
            uid: &self.uid,
            version: "",
            now,
        };
        let event = subject.warning("FailedCreate", format!("Error creating: {message}"));
        self.failure = Some(message);
        event.into()
    }
}

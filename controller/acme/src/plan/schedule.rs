//! The times of renewals and retries, in seconds.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use base::Backoff;

use crate::client::Error;
use crate::secret::Issued;

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// After an outage of the CA or the cluster.
const TRANSIENT: Backoff = Backoff::from_millis(2_000, 15 * MINUTE * 1000);
/// After a rejection, which usually needs a change of DNS or of a firewall. CAs limit failed validations to a few per hour.
const REJECTED: Backoff = Backoff::from_millis(10_000, 6 * HOUR * 1000).with_factor(4);
/// The wait after a rate limit without `Retry-After`.
const RATE_LIMIT_WAIT: i64 = HOUR;
/// The longest `Retry-After` that is honoured. The longest window of Let's Encrypt's limits is a week.
const RETRY_AFTER_MAX: i64 = 8 * DAY;
/// The shortest time between two scheduled orders, unless the certificate lives only for minutes. It keeps a CA that asks to renew every
/// new certificate from causing a loop.
const RENEWAL_GAP: i64 = 10 * MINUTE;
/// The interval of queries for renewal information if the CA names none, and after an error (RFC 9773, section 4.3.3).
const RENEWAL_INFO_INTERVAL: i64 = 6 * HOUR;

/// The next attempt after a failure.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Retry {
    pub(crate) time: i64,
    /// The CA has asked the client to wait.
    pub(crate) is_dictated: bool,
}

/// Schedules the attempt that follows a number of consecutive `failures`. Different values of `seed` spread the attempts of many objects.
/// A rejection waits at most a quarter of the time until `expiry`, so that several attempts remain.
pub(crate) fn retry(error: &Error, failures: i32, expiry: Option<i64>, seed: &str, now: i64) -> Retry {
    let backoff = if error.is_transient() { TRANSIENT } else { REJECTED };
    let exponent = u32::try_from(failures.saturating_sub(1)).unwrap_or(0);
    let wait = backoff.delay_ms(exponent) / 1000;
    let left = expiry
        .filter(|expiry| *expiry > now)
        .map_or(i64::MAX, |expiry| (expiry - now) / 4);
    let wait = wait.min(left.max(backoff.delay_ms(0) / 1000));
    let dictated = error
        .retry_after(now)
        .or(error.is_rate_limit().then_some(RATE_LIMIT_WAIT));
    let wait = wait.max(dictated.unwrap_or(0).min(RETRY_AFTER_MAX));
    Retry {
        time: now + pick(wait..wait + wait / 10 + 1, seed),
        is_dictated: dictated.is_some(),
    }
}

/// Returns the renewal time: a point in the CA's `window` (RFC 9773, section 4.2), or else the end of two thirds of the lifetime.
pub(crate) fn renewal_time(issued: &Issued, window: Option<Range<i64>>) -> i64 {
    let lifetime = issued.not_after - issued.not_before;
    let wanted = match window {
        Some(window) => pick(window, &issued.chain_digest),
        None => issued.not_after - lifetime / 3,
    };
    let earliest = issued.issued_at + RENEWAL_GAP.min((issued.not_after - issued.issued_at) / 3);
    // A window that is too late would leave no time for retries.
    wanted.min(issued.not_after - lifetime / 10).max(earliest)
}

/// Returns the time of the next query for renewal information. RFC 9773, section 4.3.2, suggests these bounds for `Retry-After`.
pub(crate) fn next_renewal_info(retry_after: Option<i64>, now: i64) -> i64 {
    now + retry_after.map_or(RENEWAL_INFO_INTERVAL, |wait| wait.clamp(MINUTE, DAY))
}

/// Selects a point in a range that is not empty. The same seed selects the same point, so repeated queries do not move a renewal.
fn pick(range: Range<i64>, seed: &str) -> i64 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    let offset = hasher.finish() % range.end.abs_diff(range.start);
    range.start.saturating_add_unsigned(offset)
}

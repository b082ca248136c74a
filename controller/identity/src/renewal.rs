//! The rules for renewing a node's certificate after it has expired, as it does when a cluster is powered off for a day.
//!
//! The handshake accepts an expired node certificate of a trusted CA. Every call except `Renew` then fails in
//! `listen::identity_in`, and `Renew` applies `check_expired`.

use std::time::Duration;

use rustls::pki_types::UnixTime;
use state::NODE_REVOCATION_SECONDS;

use crate::ca::NODE_CERT_LIFETIME;
use crate::principal::{Authenticated, Identity};

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// The default length of the renewal window.
pub const WINDOW_DAYS: u64 = 90;
/// The longest renewal window: a revocation must outlast the certificate and its window.
pub const WINDOW_DAYS_MAX: u64 = (REVOCATION_LIFETIME.as_secs() - NODE_CERT_LIFETIME.as_secs()) / DAY_SECONDS;
/// How long a node's revocation is kept. It does not depend on the setting, which an operator can raise later.
pub const REVOCATION_LIFETIME: Duration = Duration::from_secs(NODE_REVOCATION_SECONDS as u64);

/// The reason of the event about a node whose certificate expired before the renewal window.
pub const CERTIFICATE_EXPIRED: &str = "CertificateExpired";
/// Why an expired certificate cannot be renewed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// The node was deleted and recreated.
    #[error("the certificate was issued for an earlier node of this name, which was deleted")]
    OtherNode,
    /// The renewal window has passed.
    #[error(
        "the node's certificate expired {days} days ago, and an expired certificate can be renewed for {window_days} days \
         (--renew-expired-days)"
    )]
    TooLate {
        /// Days since the expiry.
        days: u64,
        /// The length of the window.
        window_days: u64,
    },
}

/// Converts the setting to a duration.
pub fn window(days: u64) -> Duration {
    Duration::from_secs(days.min(WINDOW_DAYS_MAX) * DAY_SECONDS)
}

/// Checks the conditions that apply only to an expired certificate. `node_uid` is the uid of the Node that has its name now.
pub fn check_expired(
    certificate: &Authenticated,
    node_uid: &str,
    window: Duration,
    now: u64,
) -> Result<(), RenewalError> {
    // Compare the uids, because revocation is not enough: a join revokes the certificates of an earlier Node of the same name only while
    // the bounded history still has that Node.
    if !certificate.node_uid.is_empty() && certificate.node_uid != node_uid {
        return Err(RenewalError::OtherNode);
    }
    let expired_for = now.saturating_sub(certificate.not_after);
    if expired_for > window.as_secs() {
        return Err(RenewalError::TooLate {
            days: expired_for / DAY_SECONDS,
            window_days: window.as_secs() / DAY_SECONDS,
        });
    }
    Ok(())
}

/// Returns the time at which to verify a client's chain: the last valid second of an expired node certificate, otherwise `now`.
pub(crate) fn verification_time(leaf: &[u8], now: UnixTime) -> UnixTime {
    match Authenticated::from_certificate(leaf) {
        Ok(Authenticated {
            identity: Identity::Node(_),
            not_after,
            ..
        }) if not_after < now.as_secs() => UnixTime::since_unix_epoch(Duration::from_secs(not_after)),
        _ => now,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_includes_its_last_second_and_zero_days_disable_it() {
        let certificate = Authenticated {
            not_after: 1_000,
            ..Authenticated::anonymous()
        };
        let check = |days, now| check_expired(&certificate, "uid", window(days), now);
        let end = 1_000 + 90 * DAY_SECONDS;
        assert_eq!(check(WINDOW_DAYS, end), Ok(()));
        assert!(check(WINDOW_DAYS, end + 1).is_err());
        assert!(check(0, 1_001).is_err());
        assert!(NODE_CERT_LIFETIME + window(u64::MAX) <= REVOCATION_LIFETIME);
    }
}

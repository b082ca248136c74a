//! Revocation of certificates and tokens.
//!
//! A revocation covers everything that was issued to an identity up to a time. It needs no serial numbers, and also covers certificates
//! whose theft went unnoticed. Credentials that are issued later are valid. TLS accepts a revoked certificate, so that each call can report
//! the reason for its refusal. Connections that were already open are closed.

use std::sync::Arc;
use std::time::Duration;

use proto::state::v1::Revocation;
use state::{Revocations, State};
use tokio::sync::watch;
use tonic::Status;

use crate::principal::{Authenticated, CredentialError};

/// The allowed clock skew between members. A revocation extends this far into the future, to cover certificates from a member whose clock
/// is ahead.
const CLOCK_SKEW_SECONDS: u64 = 60;

/// The revocations that this member has applied. Clones share them.
#[derive(Clone)]
pub struct RevocationList {
    known: watch::Receiver<Revocations>,
}

impl RevocationList {
    /// Follows the revocations that a member publishes.
    pub fn new(revocations: watch::Receiver<Revocations>) -> Self {
        Self { known: revocations }
    }

    /// An empty set, for listeners in tests.
    #[cfg(test)]
    pub(crate) fn empty() -> Self {
        Self {
            known: watch::channel(Revocations::default()).1,
        }
    }

    /// Whether this certificate is revoked.
    pub fn includes(&self, certificate: &Authenticated) -> bool {
        let revocations = self.known.borrow();
        !revocations.is_empty()
            && is_revoked(
                &revocations,
                &certificate.identity.to_string(),
                certificate.issued,
            )
    }

    /// Resolves when this certificate is revoked.
    pub(crate) async fn wait_for(mut self, certificate: Arc<Authenticated>) {
        while !self.includes(&certificate) {
            if self.known.changed().await.is_err() {
                return std::future::pending().await; // this member is stopping
            }
        }
    }
}

/// Whether a credential that was issued to `identity` at the time `issued` is revoked.
pub(crate) fn is_revoked(revocations: &Revocations, identity: &str, issued: u64) -> bool {
    let revocation = revocations.get(identity);
    revocation.is_some_and(|revocation| issued <= issued_until(revocation))
}

fn issued_until(revocation: &Revocation) -> u64 {
    let seconds = revocation.issued_until.as_ref().map_or(0, |until| until.seconds);
    u64::try_from(seconds).unwrap_or(0)
}

/// Fails if the certificate is revoked in `state`. A client that connected just before its revocation must not obtain a new certificate.
pub fn check(state: &State, presented: &Authenticated) -> Result<(), Status> {
    let name = presented.identity.to_string();
    match is_revoked(state.revocations(), &name, presented.issued) {
        true => Err(Status::unauthenticated(
            CredentialError::Revoked { name }.to_string(),
        )),
        false => Ok(()),
    }
}

/// Creates a revocation of all credentials of `identity`. None of them is usable for longer than `life`.
pub fn revocation(identity: &str, life: Duration, now: u64) -> Revocation {
    let until = now + CLOCK_SKEW_SECONDS;
    let timestamp = |seconds| {
        Some(proto::Timestamp {
            seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
            nanos: 0,
        })
    };
    Revocation {
        identity: identity.to_owned(),
        issued_until: timestamp(until),
        expires: timestamp(until + life.as_secs()),
    }
}

/// Returns the issue time for a new credential, which must be after the identity's revocation.
pub fn issuing_time(state: &State, identity: &str, now: u64) -> u64 {
    match state.revocations().get(identity) {
        Some(revocation) => now.max(first_valid_issue_time(revocation)),
        None => now,
    }
}

/// The earliest issue time that the revocation does not cover.
pub fn first_valid_issue_time(revocation: &Revocation) -> u64 {
    issued_until(revocation) + 1
}

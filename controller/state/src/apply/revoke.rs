//! Revocation of certificates.

use std::sync::Arc;

use proto::Feature;
use proto::Message;
use proto::state::v1::Revocation;

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::NODE_REVOCATION_SECONDS;
use crate::record::millis;

/// The most revocations that are stored. At the limit, revocations that are no longer needed are dropped.
const REVOCATIONS_MAX: usize = 10_000;
/// The size limit of one revocation, which has a name and two times.
const REVOCATION_BYTES_MAX: usize = 512;

impl ApplyContext {
    pub(super) fn revoke(&mut self, revocation: &Revocation) -> Result<(), Rejection> {
        if revocation.identity.is_empty() || revocation.issued_until.is_none() || revocation.expires.is_none()
        {
            return reject(
                RejectionReason::Invalid,
                "a revocation needs an identity and two times",
            );
        }
        let bytes = revocation.encoded_len();
        if bytes > REVOCATION_BYTES_MAX {
            let message = format!("the revocation has {bytes} bytes; the limit is {REVOCATION_BYTES_MAX}");
            return reject(RejectionReason::Invalid, message);
        }
        self.forget_token_identity(&revocation.identity);
        let now = millis(Some(&self.time));
        let until = |revocation: &Revocation| millis(revocation.issued_until.as_ref());
        let kept = &self.state.revocations;
        match kept.get(&revocation.identity) {
            Some(known) if until(known) >= until(revocation) => return Ok(()),
            None if kept.len() >= REVOCATIONS_MAX => {
                let all = std::mem::take(&mut self.state.revocations).into_iter();
                let level = self.state.level();
                let kept = all.filter(|(_, kept)| needed_until(kept, level) > now);
                self.state.revocations = kept.collect();
            }
            _ => {}
        }
        let kept = &mut self.state.revocations;
        if kept.len() >= REVOCATIONS_MAX && !kept.contains_key(&revocation.identity) {
            return reject(
                RejectionReason::Forbidden,
                format!("{REVOCATIONS_MAX} revocations are in force; wait until one expires"),
            );
        }
        kept.insert(revocation.identity.clone(), Arc::new(revocation.clone()));
        Ok(())
    }
}

/// Returns until when a revocation must be kept, in milliseconds since 1970. After that, no certificate that it covers can be used.
///
/// A node can renew an expired certificate, so its revocation must outlast the renewal window. Node revocations that earlier versions wrote
/// expire after a day, which is too early.
fn needed_until(revocation: &Revocation, level: u32) -> i64 {
    let expires = millis(revocation.expires.as_ref());
    if !Feature::ExpiredCertificates.is_in(level) || !revocation.identity.starts_with("system:node:") {
        return expires;
    }
    let revoked = millis(revocation.issued_until.as_ref());
    expires.max(revoked.saturating_add(i64::from(NODE_REVOCATION_SECONDS) * 1000))
}

//! Changes the node lease.
//!
//! A granted lease cannot be revoked, and only the granting leader has a record of it. After the lease is shortened, the settings therefore
//! retain the longer duration for later leaders, until a leader has waited for all such leases to expire.

use std::sync::Arc;

use proto::state::v1::ClusterSettings;

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::LEASE_RANGE_MS;

pub(super) fn check_range(lease_ms: u32) -> Result<(), Rejection> {
    if LEASE_RANGE_MS.contains(&lease_ms) {
        return Ok(());
    }
    let (shortest, longest) = LEASE_RANGE_MS.into_inner();
    let message = format!("a lease of {lease_ms} ms is not between {shortest} and {longest} ms");
    reject(RejectionReason::Invalid, message)
}

impl ApplyContext {
    pub(super) fn set_lease(&mut self, lease_ms: u32) -> Result<(), Rejection> {
        check_range(lease_ms)?;
        let (current, longest) = (self.state.lease_ms(), self.state.longest_lease_ms());
        let settings = self.settings_mut()?;
        if lease_ms != current {
            settings.lease_ms = lease_ms;
            settings.previous_lease_ms = if longest > lease_ms { longest } else { 0 };
            settings.lease_generation = settings.lease_generation.wrapping_add(1);
        }
        Ok(())
    }

    pub(super) fn forget_previous_lease(&mut self, generation: u64) -> Result<(), Rejection> {
        let settings = self.settings_mut()?;
        if settings.lease_generation != generation {
            return reject(RejectionReason::Conflict, "the node lease has changed again");
        }
        settings.previous_lease_ms = 0;
        Ok(())
    }

    fn settings_mut(&mut self) -> Result<&mut ClusterSettings, Rejection> {
        match &mut self.state.settings {
            Some(settings) => Ok(Arc::make_mut(settings)),
            None => reject(RejectionReason::Conflict, "the cluster has no settings yet"),
        }
    }
}

//! The replicated steps of a CA rotation.
//!
//! ```text
//!            begin                issue           finish
//!     (none) -----> Spreading ---------> Issuing --------> Finished --begin--> Spreading ...
//! ```

use std::sync::Arc;

use proto::state::v1::ca_step::Step;
use proto::state::v1::{CaBegin, CaHolder, CaRotation, CaStep};

use super::{ApplyContext, Rejection, RejectionReason, reject};

/// Members fetch the new CA's key; the old CA still signs.
pub const SPREADING: &str = "Spreading";
/// The new CA signs; the old CA is still trusted.
pub const ISSUING: &str = "Issuing";
/// Only the new CA is trusted.
pub const FINISHED: &str = "Finished";

/// Most members that are recorded as having the key: far more than a cluster has, because removed members count too.
const HOLDERS_MAX: usize = 256;
/// Hexadecimal digits of a SHA-256.
const CA_HASH_LEN: usize = 64;

impl ApplyContext {
    pub(super) fn apply_ca_step(&mut self, step: &CaStep) -> Result<(), Rejection> {
        match &step.step {
            Some(Step::Begin(begin)) => self.begin_rotation(begin),
            Some(Step::Hold(holder)) => self.record_key_holder(holder),
            Some(Step::Issue(ca)) => self.advance_rotation(ca, SPREADING, ISSUING),
            Some(Step::Finish(ca)) => self.advance_rotation(ca, ISSUING, FINISHED),
            None => reject(RejectionReason::Invalid, "the CA rotation step is empty"),
        }
    }

    fn begin_rotation(&mut self, begin: &CaBegin) -> Result<(), Rejection> {
        if !is_ca_hash(&begin.ca) || !is_ca_hash(&begin.before) || begin.ca == begin.before {
            return reject(
                RejectionReason::Invalid,
                "two CAs have to be named by the hashes of their keys",
            );
        }
        let current = match &self.state.rotation {
            Some(existing) if existing.ca == begin.ca => {
                return reject(
                    RejectionReason::AlreadyExists,
                    "the cluster knows this CA already",
                );
            }
            Some(existing) if existing.phase == ISSUING => {
                let message = "the previous CA is still trusted: finish that rotation first";
                return reject(RejectionReason::Conflict, message);
            }
            Some(existing) if existing.phase == SPREADING => &existing.before,
            Some(existing) => &existing.ca,
            None => &begin.before,
        };
        if *current != begin.before {
            return reject(RejectionReason::Conflict, "the cluster has another CA by now");
        }
        self.state.rotation = Some(Arc::new(CaRotation {
            ca: begin.ca.clone(),
            before: begin.before.clone(),
            phase: SPREADING.to_owned(),
            since: Some(self.time),
            members: vec![begin.member],
        }));
        Ok(())
    }

    /// Returns the current rotation if it is to this CA.
    fn rotation_to(&mut self, ca: &str) -> Result<&mut CaRotation, Rejection> {
        match &mut self.state.rotation {
            Some(existing) if existing.ca == ca => Ok(Arc::make_mut(existing)),
            _ => reject(RejectionReason::Conflict, "no rotation to this CA is in progress"),
        }
    }

    fn record_key_holder(&mut self, holder: &CaHolder) -> Result<(), Rejection> {
        let rotation = self.rotation_to(&holder.ca)?;
        if rotation.phase == FINISHED {
            return Ok(());
        }
        if let Err(place) = rotation.members.binary_search(&holder.member) {
            if rotation.members.len() >= HOLDERS_MAX {
                let message = format!("{HOLDERS_MAX} members have the key of the new CA already");
                return reject(RejectionReason::Forbidden, message);
            }
            rotation.members.insert(place, holder.member);
        }
        Ok(())
    }

    /// Advances the phase. Repeating a step has no effect.
    fn advance_rotation(&mut self, ca: &str, from: &str, to: &str) -> Result<(), Rejection> {
        let time = self.time;
        let rotation = self.rotation_to(ca)?;
        if rotation.phase == to {
            return Ok(());
        }
        if rotation.phase != from {
            let message = format!("the change to the new CA is {}, not {from}", rotation.phase);
            return reject(RejectionReason::Conflict, message);
        }
        rotation.phase = to.to_owned();
        rotation.since = Some(time);
        if to == FINISHED {
            rotation.members.clear();
        }
        Ok(())
    }
}

fn is_ca_hash(ca: &str) -> bool {
    ca.len() == CA_HASH_LEN && ca.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether a rotation is consistent; checked for snapshots and as an invariant.
pub(crate) fn is_consistent(rotation: &CaRotation) -> bool {
    let members = &rotation.members;
    is_ca_hash(&rotation.ca)
        && is_ca_hash(&rotation.before)
        && [SPREADING, ISSUING, FINISHED].contains(&rotation.phase.as_str())
        && members.len() <= HOLDERS_MAX
        && members.is_sorted_by(|one, next| one < next)
        && members.is_empty() == (rotation.phase == FINISHED)
}

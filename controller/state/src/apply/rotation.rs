//! The replicated steps of a CA rotation.
//!
//! ```text
//!            begin                issue           finish
//!     (none) -----> Spreading ---------> Issuing --------> Finished --begin--> Spreading ...
//! ```

use std::sync::Arc;

use proto::state::v1::ca_step::Step;
use proto::state::v1::{CaBegin, CaHolder, CaRotation, CaStep};

use super::{Reason, Refusal, Trial, refuse};

/// Members fetch the new CA's key; the old CA still signs.
pub const SPREADING: &str = "Spreading";
/// The new CA signs; the old CA is still trusted.
pub const ISSUING: &str = "Issuing";
/// Only the new CA is trusted.
pub const FINISHED: &str = "Finished";

/// Most members that are recorded as having the key: far more than a cluster has, because removed members count too.
const HOLDERS_MAX: usize = 256;
/// Hexadecimal digits of a SHA-256.
const CA_LEN: usize = 64;

impl Trial {
    pub(super) fn change_ca(&mut self, step: &CaStep) -> Result<(), Refusal> {
        match &step.step {
            Some(Step::Begin(made)) => self.begin_ca(made),
            Some(Step::Hold(holder)) => self.hold_ca(holder),
            Some(Step::Issue(ca)) => self.turn_ca(ca, SPREADING, ISSUING),
            Some(Step::Finish(ca)) => self.turn_ca(ca, ISSUING, FINISHED),
            None => refuse(Reason::Invalid, "the CA rotation step is empty"),
        }
    }

    fn begin_ca(&mut self, made: &CaBegin) -> Result<(), Refusal> {
        if !is_named(&made.ca) || !is_named(&made.before) || made.ca == made.before {
            return refuse(
                Reason::Invalid,
                "two CAs have to be named by the hashes of their keys",
            );
        }
        let current = match &self.state.rotation {
            Some(known) if known.ca == made.ca => {
                return refuse(Reason::AlreadyExists, "the cluster knows this CA already");
            }
            Some(known) if known.phase == ISSUING => {
                let message = "the previous CA is still trusted: finish that rotation first";
                return refuse(Reason::Conflict, message);
            }
            Some(known) if known.phase == SPREADING => &known.before,
            Some(known) => &known.ca,
            None => &made.before,
        };
        if *current != made.before {
            return refuse(Reason::Conflict, "the cluster has another CA by now");
        }
        self.state.rotation = Some(Arc::new(CaRotation {
            ca: made.ca.clone(),
            before: made.before.clone(),
            phase: SPREADING.to_owned(),
            since: Some(self.time),
            members: vec![made.member],
        }));
        Ok(())
    }

    /// Returns the current rotation if it is to this CA.
    fn rotation_to(&mut self, ca: &str) -> Result<&mut CaRotation, Refusal> {
        match &mut self.state.rotation {
            Some(known) if known.ca == ca => Ok(Arc::make_mut(known)),
            _ => refuse(Reason::Conflict, "no rotation to this CA is in progress"),
        }
    }

    fn hold_ca(&mut self, holder: &CaHolder) -> Result<(), Refusal> {
        let rotation = self.rotation_to(&holder.ca)?;
        if rotation.phase == FINISHED {
            return Ok(());
        }
        if let Err(place) = rotation.members.binary_search(&holder.member) {
            if rotation.members.len() >= HOLDERS_MAX {
                let message = format!("{HOLDERS_MAX} members have the key of the new CA already");
                return refuse(Reason::Forbidden, message);
            }
            rotation.members.insert(place, holder.member);
        }
        Ok(())
    }

    /// Advances the phase. Repeating a step has no effect.
    fn turn_ca(&mut self, ca: &str, from: &str, to: &str) -> Result<(), Refusal> {
        let time = self.time;
        let rotation = self.rotation_to(ca)?;
        if rotation.phase == to {
            return Ok(());
        }
        if rotation.phase != from {
            let message = format!("the change to the new CA is {}, not {from}", rotation.phase);
            return refuse(Reason::Conflict, message);
        }
        rotation.phase = to.to_owned();
        rotation.since = Some(time);
        if to == FINISHED {
            rotation.members.clear();
        }
        Ok(())
    }
}

fn is_named(ca: &str) -> bool {
    ca.len() == CA_LEN && ca.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether a rotation is consistent; checked for snapshots and as an invariant.
pub(crate) fn is_sound(rotation: &CaRotation) -> bool {
    let members = &rotation.members;
    is_named(&rotation.ca)
        && is_named(&rotation.before)
        && [SPREADING, ISSUING, FINISHED].contains(&rotation.phase.as_str())
        && members.len() <= HOLDERS_MAX
        && members.is_sorted_by(|one, next| one < next)
        && members.is_empty() == (rotation.phase == FINISHED)
}

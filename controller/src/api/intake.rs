//! Limits the request bytes that a member buffers. Any authenticated client can send a request, because RBAC is checked only afterwards.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tonic::Status;



/// The limit for all callers together.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// The limit for one caller, so that one caller cannot use up the common limit.
pub(super) const BYTES_OF_ONE_MAX: usize = 64 << 20;
/// The bytes that each caller may always use. When the common limit is reached, only large requests are rejected.
const BYTES_OF_ONE_SURE: usize = 1 << 20;

/// The bytes in use, by caller. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intake(Arc<Mutex<Taken>>);

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    callers: HashMap<String, usize>,
}

/// The charge of one request, released when it is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    intake: Intake,
    caller: String,
    bytes: usize,
}

impl Intake {
    /// Starts an empty charge for a request of this caller.
    pub(crate) fn hold(&self, caller: String) -> Held {
        Held {
            intake: self.clone(),
            caller,
            bytes: 0,
        }
    }

    /// Returns the bytes that all callers together are charged.
    #[cfg(test)]
    pub(super) fn total_bytes(&self) -> usize {
        self.taken().all
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Held {
    /// Adds to the charge. It fails at once at the limit, because partly received requests that waited for each other could deadlock.
    pub(crate) fn more(&mut self, bytes: usize) -> Result<(), Status> {
        let mut taken = self.intake.taken();
        let of_one = taken.callers.get(&self.caller).copied().unwrap_or_default();
        if of_one + bytes > BYTES_OF_ONE_MAX {
            return Err(Status::resource_exhausted(
                "this caller has too many large requests in progress; try again when some have finished",
            ));
        }
        if taken.all + bytes > BYTES_MAX && of_one + bytes > BYTES_OF_ONE_SURE {
            // The caller is not at fault and the condition is brief, so use a status that clients retry.
            return Err(Status::unavailable(
                "this controller has too many large requests in progress; try again later",
            ));
        }
        taken.all += bytes;
        taken.callers.insert(self.caller.clone(), of_one + bytes);
        self.bytes += bytes;
        Ok(())
    }

    /// Releases bytes that were passed on.
    pub(super) fn less(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        let mut taken = self.intake.taken();
        taken.all -= bytes;
        if let Some(of_one) = taken.callers.get_mut(&self.caller) {
            *of_one -= bytes;
            if *of_one == 0 {
                taken.callers.remove(&self.caller);
            }
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.less(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn neither_one_caller_nor_all_together_send_without_bound() {
        let intake = Intake::default();
        let hold = |caller: &str| intake.hold(caller.to_owned());
        let refused = |held: &mut Held| held.more(1).unwrap_err().code();
        let mut ann = hold("ann");
        ann.more(BYTES_OF_ONE_MAX).unwrap();
        assert_eq!(refused(&mut hold("ann")), Code::ResourceExhausted);
        let mut others: Vec<Held> = ["bob", "cid", "dan"].map(hold).into();
        for other in &mut others {
            other.more(BYTES_OF_ONE_MAX).unwrap();
        }
        let mut eve = hold("eve");
        eve.more(BYTES_OF_ONE_SURE).unwrap();
        assert_eq!(refused(&mut eve), Code::Unavailable);
        ann.less(BYTES_OF_ONE_SURE + 1);
        eve.more(1).unwrap();
        drop((ann, others, eve));
        let taken = intake.taken();
        assert_eq!((taken.all, taken.callers.len()), (0, 0));
    }
}

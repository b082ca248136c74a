//! Limits the request bytes that a member buffers. Any authenticated client can send a request, because RBAC is checked only afterwards.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tonic::Status;

/// The limit for all callers together.
pub(crate) const BYTES_MAX: usize = 256 << 20;
/// The limit for one caller, so that one caller cannot use up the common limit.
pub(crate) const CALLER_BYTES_MAX: usize = 64 << 20;
/// The bytes that each caller may always use. When the common limit is reached, only large requests are rejected.
const CALLER_BYTES_GUARANTEED: usize = 1 << 20;

/// The bytes in use, by caller. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct BufferQuota(Arc<Mutex<Usage>>);

#[derive(Debug, Default)]
struct Usage {
    all: usize,
    callers: HashMap<String, usize>,
}

/// The charge of one request, released when it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    quota: BufferQuota,
    caller: String,
    bytes: usize,
}

impl BufferQuota {
    /// Starts an empty charge for a request of this caller.
    pub(crate) fn start_charge(&self, caller: String) -> Charge {
        Charge {
            quota: self.clone(),
            caller,
            bytes: 0,
        }
    }

    /// Returns the bytes that all callers together are charged.
    #[cfg(test)]
    pub(crate) fn total_bytes(&self) -> usize {
        self.usage().all
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Charge {
    /// Adds to the charge. It fails at once at the limit, because partly received requests that waited for each other could deadlock.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), Status> {
        let mut usage = self.quota.usage();
        let caller_bytes = usage.callers.get(&self.caller).copied().unwrap_or_default();
        if caller_bytes + bytes > CALLER_BYTES_MAX {
            return Err(Status::resource_exhausted(
                "this caller has too many large requests in progress; try again when some have finished",
            ));
        }
        if usage.all + bytes > BYTES_MAX && caller_bytes + bytes > CALLER_BYTES_GUARANTEED {
            // The caller is not at fault and the condition is brief, so use a status that clients retry.
            return Err(Status::unavailable(
                "this controller has too many large requests in progress; try again later",
            ));
        }
        usage.all += bytes;
        usage.callers.insert(self.caller.clone(), caller_bytes + bytes);
        self.bytes += bytes;
        Ok(())
    }

    /// Releases bytes that were passed on.
    pub(crate) fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        let mut usage = self.quota.usage();
        usage.all -= bytes;
        if let Some(caller_bytes) = usage.callers.get_mut(&self.caller) {
            *caller_bytes -= bytes;
            if *caller_bytes == 0 {
                usage.callers.remove(&self.caller);
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn buffered_bytes_are_limited_per_caller_and_in_total() {
        let intake = BufferQuota::default();
        let hold = |caller: &str| intake.start_charge(caller.to_owned());
        let refused = |held: &mut Charge| held.add(1).unwrap_err().code();
        let mut ann = hold("ann");
        ann.add(CALLER_BYTES_MAX).unwrap();
        assert_eq!(refused(&mut hold("ann")), Code::ResourceExhausted);
        let mut others: Vec<Charge> = ["bob", "cid", "dan"].map(hold).into();
        for other in &mut others {
            other.add(CALLER_BYTES_MAX).unwrap();
        }
        let mut eve = hold("eve");
        eve.add(CALLER_BYTES_GUARANTEED).unwrap();
        assert_eq!(refused(&mut eve), Code::Unavailable);
        ann.release(CALLER_BYTES_GUARANTEED + 1);
        eve.add(1).unwrap();
        drop((ann, others, eve));
        let usage = intake.usage();
        assert_eq!((usage.all, usage.callers.len()), (0, 0));
    }
}

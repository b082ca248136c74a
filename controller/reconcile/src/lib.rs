//! The leader's decisions: workload controllers, the scheduler and the autoscaler.
//!
//! The crate is pure: it has no I/O, clock or randomness. It reads the replicated [`state::State`] and returns commands to propose. Only
//! the leader runs it, so its behaviour may change between versions without a new schema level.
//!
//! Start at [`Reconciler::next_batches`], which computes the next proposals. `cache` tracks which objects need a reconcile, `controllers` has one
//! reconciler per kind, [`scheduler`] selects nodes for pods, and [`autoscaler`] implements the HorizontalPodAutoscaler.

pub mod autoscaler;
mod cache;
mod controllers;
pub mod rollout;
pub mod scheduler;

pub use cache::deletion_admission::{Deleter, DeletionRequest};
pub use cache::object_admission::{ObjectAdmissionOutcome, ObjectAdmissionRequest};
pub use cache::pod_admission::{PodAdmissionOutcome, PodAdmissionRequest};
pub use cache::{Batch, NodeLiveness, Reconciler, TERMINATED_POD_GC_THRESHOLD};
pub use controllers::fencing::CLOCK_DRIFT_DIVISOR;
pub use controllers::{Lease, offer_encryption};

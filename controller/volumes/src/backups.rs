//! Backups of claims, their restores and their schedules. The nodes do the work with the restic repositories.

mod create;
mod csi_placement;
mod empty_volumes;
mod hooks;
mod job;
mod lineage;
mod listing;
mod location;
mod mounts;
mod placement;
mod repository;
mod restore;
mod schedule;
mod tenants;
#[cfg(test)]
mod tests;
mod verification;

pub(crate) use create::back_up;
pub(crate) use empty_volumes::release_filled_volumes;
pub use hooks::hook_denial;
pub use listing::list_snapshots;
pub(crate) use mounts::cleanup;
pub(crate) use restore::restore;
pub use schedule::failing_repositories;
pub(crate) use schedule::plan_schedules;
pub use verification::{oldest_verification_seconds, unverified_claims};

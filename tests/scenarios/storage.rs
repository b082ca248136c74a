//! Scenarios of persistent volumes, backup and restore.

mod backup;
mod interrupted_restore;
mod moves;
mod persistent_volumes;
mod volume_import;
pub(crate) mod volume_backups;

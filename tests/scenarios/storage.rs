//! Scenarios of persistent volumes, backup and restore.

mod backup;
pub(crate) mod backup_pauses;
mod csi;
mod host_users;
mod interrupted_restore;
mod moves;
mod persistent_volumes;
pub(crate) mod volume_backups;
mod volume_import;
mod volume_model;

//! The kinds of `storage.bulkhead.io`: BackupRepository, and the long operations on a claim's data, which share one status.

mod backup;
pub mod mount_pod;
mod repository;
mod restore;

use proto::v1::object::Object as Any;
use proto::v1::{Condition, Object, VolumeOperationStatus};

use crate::rules::{
    BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, Progress, Scope, Status, cell, wide_cell,
};
use crate::validate::Errors;
use crate::{Kind, name};
pub use backup::{CLUSTER_TAG, LIVE, SCHEDULED_TAG};
pub use repository::{
    ACCESS_KEY_ENTRY, CLIENT_CERTIFICATE_ENTRY, PASSWORD_ENTRY, SECRET_KEY_ENTRY, SHARED_NAMESPACE,
    uses_keys, validate_authentication,
};
pub use restore::{OPTIONAL_RESTORE_ANNOTATION, RestoreMode, source_claim};

/// The `apiVersion` of these kinds.
pub const API_VERSION: &str = "storage.bulkhead.io/v1";
/// The kinds of operations.
pub const KINDS: [Kind; 3] = [Kind::VolumeBackup, Kind::VolumeRestore, Kind::VolumeMove];
/// The step in which a restore has filled the new volume, and keeps pods from using the claim.
pub const STOPPING_PODS: &str = "StoppingPods";

/// The value of `status.phase`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The operation has not started.
    Pending,
    /// The operation has started.
    Running,
    /// The operation is complete.
    Succeeded,
    /// The operation is not attempted again.
    Failed,
}

impl Phase {
    /// Returns the stored name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Running => "Running",
            Self::Succeeded => "Succeeded",
            Self::Failed => "Failed",
        }
    }

    /// Returns the phase in a status. A new operation is pending.
    pub fn from_status(status: Option<&VolumeOperationStatus>) -> Self {
        let stored = status.map_or("", |status| &status.phase);
        let mut started = [Self::Running, Self::Succeeded, Self::Failed].into_iter();
        let found = started.find(|phase| phase.as_str() == stored);
        found.unwrap_or(Self::Pending)
    }

    /// Whether the phase is final.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// Returns the status of an operation. `None` for other kinds.
pub fn status(object: &Object) -> Option<&VolumeOperationStatus> {
    match object.object.as_ref()? {
        Any::VolumeBackup(backup) => backup.status.as_ref(),
        Any::VolumeRestore(restore) => restore.status.as_ref(),
        Any::VolumeMove(moved) => moved.status.as_ref(),
        _ => None,
    }
}

/// Returns the status of an operation for modification. `None` for other kinds.
pub fn status_mut(object: &mut Object) -> Option<&mut VolumeOperationStatus> {
    match object.object.as_mut()? {
        Any::VolumeBackup(backup) => Some(backup.status.get_or_insert_default()),
        Any::VolumeRestore(restore) => Some(restore.status.get_or_insert_default()),
        Any::VolumeMove(moved) => Some(moved.status.get_or_insert_default()),
        _ => None,
    }
}

/// Returns the name of an operation's PersistentVolumeClaim. `None` for other kinds.
pub fn claim_name(object: &Object) -> Option<&str> {
    match object.object.as_ref()? {
        Any::VolumeBackup(backup) => Some(&backup.spec.as_ref()?.claim_name),
        Any::VolumeRestore(restore) => Some(&restore.spec.as_ref()?.claim_name),
        Any::VolumeMove(moved) => Some(&moved.spec.as_ref()?.claim_name),
        _ => None,
    }
}

/// Returns the `generateName` for the operations on a claim.
pub fn name_prefix(claim: &str) -> String {
    let kept = &claim[..claim.floor_char_boundary(name::GENERATED_PREFIX_MAX - 1)];
    format!("{}-", kept.trim_end_matches(['.', '-']))
}

/// Returns the static properties of a kind of operation.
pub(super) const fn operation_info(plural: &'static str) -> KindInfo {
    KindInfo {
        api_version: API_VERSION,
        plural,
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Dependent,
        inactive_reason: None,
    }
}

/// Returns the progress of an operation.
pub fn progress(status: Option<&VolumeOperationStatus>) -> Progress {
    let (step, message) = status.map_or(("", ""), |status| (&status.step, &status.message));
    match Phase::from_status(status) {
        Phase::Succeeded => Progress::Reached,
        Phase::Failed => Progress::Failed(message.to_owned()),
        _ if !message.is_empty() => Progress::Waiting(message.to_owned()),
        Phase::Running if !step.is_empty() => Progress::Waiting(step.to_owned()),
        phase @ (Phase::Pending | Phase::Running) => Progress::Waiting(phase.as_str().to_owned()),
    }
}

/// Returns the cells STATUS, PROGRESS, and NODE and MESSAGE for `-o wide`.
pub(super) fn status_cells(status: Option<&VolumeOperationStatus>) -> [Cell; 4] {
    let phase = Phase::from_status(status);
    let running = status.filter(|_| phase == Phase::Running);
    let progress = running.map_or_else(String::new, |status| match status.bytes_total {
        ..=0 => status.step.clone(),
        total => {
            let percent = i128::from(status.bytes_done.clamp(0, total)) * 100 / i128::from(total);
            format!("{} {percent}%", status.step)
        }
    });
    [
        cell("STATUS", phase.as_str()),
        cell("PROGRESS", or_dash(&progress)),
        wide_cell("NODE", or_dash(status.map_or("", |status| &status.node))),
        wide_cell("MESSAGE", or_dash(status.map_or("", |status| &status.message))),
    ]
}

/// Abbreviates a snapshot's ID as restic does.
pub fn short_id(id: &str) -> &str {
    id.get(..restore::SHORT_ID_BYTES).unwrap_or(id)
}

/// Returns the cells of a backup or a restore that follow its claim.
fn snapshot_cells(status: Option<&VolumeOperationStatus>, age: Cell) -> [Cell; 6] {
    let [phase, progress, node, message] = status_cells(status);
    let snapshot = short_id(status.map_or("", |status| &status.snapshot));
    let snapshot = cell("SNAPSHOT", or_dash(snapshot));
    [phase, progress, snapshot, age, node, message]
}

pub(super) fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// Validates the optional name of another object. The names of claims become directories of a repository.
pub(super) fn validate_reference(errors: &mut Errors, path: &str, name: &str) {
    if !name.is_empty() {
        errors.check(path, name::validate_dns1123_subdomain(name));
    }
}

/// Rejects a change of an operation's spec.
pub(super) fn validate_unchanged(errors: &mut Errors, is_unchanged: bool) {
    if !is_unchanged {
        errors.add_forbidden("spec", "is immutable: create another operation");
    }
}

impl Status for VolumeOperationStatus {
    fn initial() -> Self {
        Self {
            phase: Phase::Pending.as_str().to_owned(),
            ..Self::default()
        }
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        None
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        None
    }
}

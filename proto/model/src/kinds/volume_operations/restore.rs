//! VolumeRestore: restores or verifies a snapshot.

use proto::v1::{VolumeRestore, VolumeRestoreSpec};

use super::{operation_info, snapshot_cells, validate_reference, validate_unchanged};
use crate::default;
use crate::rules::{self, Cell, KindInfo, KindRules, Progress, WorkloadFields, cell};
use crate::validate::Errors;

/// The annotation of a restore that succeeds without a change if its claim has never been backed up.
pub const OPTIONAL_RESTORE_ANNOTATION: &str = "storage.bulkhead.io/optional-restore";
/// The length of an abbreviated snapshot ID, as restic prints it.
pub(super) const SHORT_ID_BYTES: usize = 8;
/// The length of a snapshot ID: a SHA-256 digest in hexadecimal.
const ID_BYTES: usize = 64;
/// The longest `spec.path`: PATH_MAX of Linux.
const PATH_BYTES_MAX: usize = 4096;

/// The value of `spec.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreMode {
    /// The restore fails if the volume has data.
    IfEmpty,
    /// The snapshot replaces the volume's data.
    Overwrite,
    /// The snapshot is read and checked, and not written.
    Verify,
}

impl RestoreMode {
    /// Returns the stored name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::IfEmpty => "IfEmpty",
            Self::Overwrite => "Overwrite",
            Self::Verify => "Verify",
        }
    }

    /// Returns the mode of a restore.
    pub fn from_spec(spec: &VolumeRestoreSpec) -> Self {
        let mut explicit = [Self::Overwrite, Self::Verify].into_iter();
        let found = explicit.find(|mode| mode.as_str() == spec.mode);
        found.unwrap_or(Self::IfEmpty)
    }
}

/// Returns the name of the claim whose snapshots a restore reads.
pub fn source_claim(spec: &VolumeRestoreSpec) -> &str {
    match spec.source_claim_name.as_str() {
        "" => &spec.claim_name,
        source => source,
    }
}

impl KindRules for VolumeRestore {
    const INFO: KindInfo = operation_info("volumerestores");

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            default::set_if_empty(&mut spec.mode, RestoreMode::IfEmpty.as_str());
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        validate_reference(errors, "spec.claimName", &spec.claim_name);
        validate_reference(errors, "spec.repository", &spec.repository);
        validate_reference(errors, "spec.sourceClaimName", &spec.source_claim_name);
        validate_reference(errors, "spec.nodeName", &spec.node_name);
        if !spec.path.is_empty() && (!spec.path.starts_with('/') || spec.path.len() > PATH_BYTES_MAX) {
            errors.add(
                "spec.path",
                format!("must be an absolute path of at most {PATH_BYTES_MAX} bytes"),
            );
        }
        let id = spec.snapshot.as_bytes();
        let is_id = (SHORT_ID_BYTES..=ID_BYTES).contains(&id.len())
            && id.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if !id.is_empty() && !is_id {
            let message = "must be 8 to 64 hexadecimal digits, as `ctl volume list` prints them";
            errors.add("spec.snapshot", message);
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        validate_unchanged(errors, self.spec == before.spec);
    }

    fn progress(&self, _: i64) -> Progress {
        super::progress(self.status.as_ref())
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let mut row = vec![
            rules::name_cell(self),
            cell("CLAIM", spec.map_or("", |spec| &spec.claim_name)),
            cell("MODE", spec.map_or("", |spec| &spec.mode)),
        ];
        row.extend(snapshot_cells(self.status.as_ref(), rules::age_cell(self, now)));
        row
    }
}

//! VolumeBackup: one backup of a claim's data.

use proto::v1::VolumeBackup;

use super::{operation_info, snapshot_cells, validate_reference, validate_unchanged};
use crate::rules::{self, Cell, KindInfo, KindRules, Progress, WorkloadFields, cell};
use crate::validate::Errors;
use crate::{default, name};

/// The tag of the backups that a schedule creates.
pub const SCHEDULED_TAG: &str = "scheduled";
/// The tag of the backups that belong to a cluster backup.
pub const CLUSTER_TAG: &str = "cluster";
/// The consistency of a backup that does not freeze pods.
pub const LIVE: &str = "Live";

impl KindRules for VolumeBackup {
    const INFO: KindInfo = operation_info("volumebackups");

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            default::set_if_empty(&mut spec.tag, "manual");
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        validate_reference(errors, "spec.claimName", &spec.claim_name);
        validate_reference(errors, "spec.repository", &spec.repository);
        errors.check("spec.tag", name::validate_dns1123_label(&spec.tag));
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
            cell("TAG", spec.map_or("", |spec| &spec.tag)),
        ];
        row.extend(snapshot_cells(self.status.as_ref(), rules::age_cell(self, now)));
        row
    }
}

//! VolumeMove: moves the data of a PersistentVolumeClaim to another node.

use proto::v1::{VolumeMove, VolumeMoveSpec};

use super::volume_operations::{self, or_dash, validate_reference, validate_unchanged};
use crate::rules::{self, Cell, KindInfo, KindRules, Progress, WorkloadFields, cell};
use crate::validate::Errors;

/// The default of `spec.maxDowntimeSeconds`. It covers long grace periods and the reboot of a node.
pub const DOWNTIME_SECONDS_DEFAULT: i32 = 600;
/// The largest `spec.maxDowntimeSeconds`: one day.
const DOWNTIME_SECONDS_MAX: i32 = 86_400;

impl KindRules for VolumeMove {
    const INFO: KindInfo = volume_operations::operation_info("volumemoves");

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            spec.max_downtime_seconds.get_or_insert(DOWNTIME_SECONDS_DEFAULT);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        errors.required("spec.claimName".to_owned(), &spec.claim_name);
        validate_reference(errors, "spec.claimName", &spec.claim_name);
        validate_reference(errors, "spec.toNode", &spec.to_node);
        validate_reference(errors, "spec.fromNode", &spec.from_node);
        if !spec.to_node.is_empty() && spec.to_node == spec.from_node {
            errors.add("spec.toNode", "must differ from spec.fromNode");
        }
        if let Some(seconds) = spec.max_downtime_seconds {
            errors.range(
                "spec.maxDowntimeSeconds".to_owned(),
                seconds,
                1,
                DOWNTIME_SECONDS_MAX,
            );
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        validate_unchanged(errors, self.spec == before.spec);
    }

    fn progress(&self, _: i64) -> Progress {
        volume_operations::progress(self.status.as_ref())
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let none = VolumeMoveSpec::default();
        let (spec, status) = (self.spec.as_ref().unwrap_or(&none), self.status.as_ref());
        let started = status.filter(|status| !status.target_node.is_empty());
        let [phase, progress, _, message] = volume_operations::status_cells(status);
        vec![
            rules::name_cell(self),
            cell("CLAIM", &spec.claim_name),
            cell(
                "FROM",
                or_dash(started.map_or(&spec.from_node, |status| &status.node)),
            ),
            cell(
                "TO",
                or_dash(started.map_or(&spec.to_node, |status| &status.target_node)),
            ),
            phase,
            progress,
            rules::age_cell(self, now),
            message,
        ]
    }
}

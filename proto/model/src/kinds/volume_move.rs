//! VolumeMove: moves the data of a PersistentVolumeClaim to another node.

use proto::v1::{VolumeMove, VolumeMoveSpec};

use super::volume_operations;
use crate::name;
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
        for (path, text) in [
            ("spec.claimName", &spec.claim_name),
            ("spec.toNode", &spec.to_node),
            ("spec.fromNode", &spec.from_node),
        ] {
            if !text.is_empty() {
                errors.check(path, name::validate_dns1123_subdomain(text));
            }
        }
        if !spec.to_node.is_empty() && spec.to_node == spec.from_node {
            errors.add("spec.toNode", "must differ from spec.fromNode");
        }
        if let Some(seconds) = spec.max_downtime_seconds {
            errors.range("spec.maxDowntimeSeconds".to_owned(), seconds, 1, DOWNTIME_SECONDS_MAX);
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if self.spec != before.spec {
            errors.add_forbidden("spec", "cannot change: delete this VolumeMove and create another");
        }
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
        let mut cells = vec![
            rules::name_cell(self),
            cell("CLAIM", &spec.claim_name),
            cell("FROM", started.map_or(&spec.from_node, |status| &status.node)),
            cell("TO", started.map_or(&spec.to_node, |status| &status.target_node)),
        ];
        cells.extend(volume_operations::status_cells(status));
        cells.push(rules::age_cell(self, now));
        cells
    }
}

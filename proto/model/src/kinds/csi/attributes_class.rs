//! VolumeAttributesClass: volume parameters that a CSI driver can change on an existing volume.

use proto::v1::VolumeAttributesClass;

use super::{IMMUTABLE, kind_info};
use crate::kinds::storage_class::PARAMETERS_MAX;
use crate::name;
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::{Errors, limits};

impl KindRules for VolumeAttributesClass {
    const INFO: KindInfo = KindInfo {
        short_names: &["vac"],
        pruned: true,
        ..kind_info("volumeattributesclasses")
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        if !self.driver_name.is_empty() {
            errors.check(
                "driverName",
                name::validate_label_key(&self.driver_name.to_ascii_lowercase()),
            );
        }
        limits::report_excess(
            errors,
            "parameters",
            self.parameters.len(),
            PARAMETERS_MAX,
            "parameters",
        );
        if self.parameters.contains_key("") {
            errors.add("parameters", "must not have an empty key");
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if self.driver_name != before.driver_name {
            errors.add_forbidden("driverName", IMMUTABLE);
        }
        if self.parameters != before.parameters {
            errors.add_forbidden("parameters", IMMUTABLE);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("DRIVERNAME", &self.driver_name),
            rules::age_cell(self, now),
        ]
    }
}

//! CSIStorageCapacity: the free space that a CSI driver reports for one StorageClass and a set of nodes.

use proto::v1::CsiStorageCapacity;

use super::{IMMUTABLE, kind_info};
use crate::kinds::workload;
use crate::name;
use crate::rules::{self, Cell, KindInfo, KindRules, Scope, cell};
use crate::validate::{Errors, csi};

impl KindRules for CsiStorageCapacity {
    const INFO: KindInfo = KindInfo {
        scope: Scope::Namespaced,
        ..kind_info("csistoragecapacities")
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        errors.check(
            "storageClassName",
            name::validate_dns1123_subdomain(&self.storage_class_name),
        );
        if let Some(selector) = &self.node_topology {
            workload::validate_label_selector(errors, "nodeTopology", selector);
        }
        for (path, size) in [
            ("capacity", &self.capacity),
            ("maximumVolumeSize", &self.maximum_volume_size),
        ] {
            if let Some(size) = size {
                csi::validate_reported_size(errors, path, size);
            }
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if self.node_topology != before.node_topology {
            errors.add("nodeTopology", IMMUTABLE);
        }
        if self.storage_class_name != before.storage_class_name {
            errors.add("storageClassName", IMMUTABLE);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("STORAGECLASSNAME", &self.storage_class_name),
            cell(
                "CAPACITY",
                self.capacity.as_ref().map_or("<unset>", |size| &size.text),
            ),
            rules::age_cell(self, now),
        ]
    }
}

//! CSINode: the CSI drivers that are registered on a node.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{CsiNode, CsiNodeDriver};

use super::kind_info;
use crate::name;
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::{Errors, csi};

/// Maximum length of a node's identifier (CSI specification, NodeGetInfoResponse).
const NODE_ID_BYTES_MAX: usize = 256;

impl KindRules for CsiNode {
    const INFO: KindInfo = kind_info("csinodes");

    fn apply_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    fn validate(&self, errors: &mut Errors) {
        let mut names = BTreeSet::new();
        for (index, driver) in drivers(self).iter().enumerate() {
            let path = format!("spec.drivers[{index}]");
            validate_driver(errors, &path, driver);
            if !names.insert(&driver.name) {
                errors.add_duplicate(format!("{path}.name"), "is the name of another driver too");
            }
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let known = BTreeMap::from_iter(drivers(before).iter().map(|driver| (&driver.name, driver)));
        for (index, new) in drivers(self).iter().enumerate() {
            if let Some(old) = known.get(&new.name)
                && (new.node_id != old.node_id || new.topology_keys != old.topology_keys)
            {
                let message = "cannot change its nodeID or topologyKeys: remove the driver and add it again";
                errors.add(format!("spec.drivers[{index}]"), message);
            }
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("DRIVERS", drivers(self).len()),
            rules::age_cell(self, now),
        ]
    }
}

fn drivers(node: &CsiNode) -> &[CsiNodeDriver] {
    node.spec.as_ref().map_or(&[], |spec| &spec.drivers)
}

fn validate_driver(errors: &mut Errors, path: &str, driver: &CsiNodeDriver) {
    csi::validate_driver(errors, format!("{path}.name"), &driver.name);
    if driver.node_id.len() > NODE_ID_BYTES_MAX {
        errors.add(
            format!("{path}.nodeID"),
            format!("must have at most {NODE_ID_BYTES_MAX} bytes"),
        );
    }
    if let Some(count) = driver.allocatable.as_ref().and_then(|limit| limit.count) {
        errors.range(format!("{path}.allocatable.count"), count, 0, i32::MAX);
    }
    let mut keys = BTreeSet::new();
    for (index, key) in driver.topology_keys.iter().enumerate() {
        let path = format!("{path}.topologyKeys[{index}]");
        errors.check(&path, name::validate_label_key(key));
        if !keys.insert(key) {
            errors.add_duplicate(path, "is listed twice");
        }
    }
}

//! ResourceSlice.

use std::collections::BTreeSet;

use proto::v1::{Device, ResourceSlice, ResourceSliceSpec};

use super::{
    ITEMS_MAX, bounded, kind_info, validate_attribute_name, validate_item_name, validate_length,
    validate_pool_name,
};
use crate::csi::validate_driver_name;
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::Errors;
use crate::validate::scheduling::validate_node_selector;
use crate::{name, quantity};

/// Maximum number of devices in a slice, as in Kubernetes.
const DEVICES_MAX: usize = 128;
/// Maximum length of an attribute's value, as in Kubernetes.
const VALUE_BYTES_MAX: usize = 64;

impl KindRules for ResourceSlice {
    const INFO: KindInfo = kind_info("resourceslices");

    fn apply_defaults(&mut self) {
        self.spec.get_or_insert_default().pool.get_or_insert_default();
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec @ ResourceSliceSpec { pool: Some(pool), .. }) = &self.spec else {
            return;
        };
        errors.check_required("spec.driver".to_owned(), &spec.driver, validate_driver_name);
        errors.check_required("spec.pool.name".to_owned(), &pool.name, validate_pool_name);
        if pool.generation < 0 {
            errors.add("spec.pool.generation", "must not be negative");
        }
        if pool.resource_slice_count < 1 {
            errors.add("spec.pool.resourceSliceCount", "must be at least 1");
        }
        validate_nodes(errors, spec);
        let mut names = BTreeSet::new();
        for (path, device) in bounded(errors, "spec.devices".to_owned(), &spec.devices, DEVICES_MAX) {
            validate_item_name(errors, &path, &device.name, &mut names);
            validate_device(errors, &path, device);
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (new, old) = (location(self), location(before));
        for (index, path) in ["spec.nodeName", "spec.driver", "spec.pool.name"]
            .into_iter()
            .enumerate()
        {
            errors.immutable(path, new[index] != old[index]);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let [node, driver, pool] = location(self);
        vec![
            rules::name_cell(self),
            cell("NODE", node),
            cell("DRIVER", driver),
            cell("POOL", pool),
            rules::age_cell(self, now),
        ]
    }
}

/// Returns the names of the slice's node, driver and pool.
fn location(slice: &ResourceSlice) -> [&str; 3] {
    let Some(spec) = &slice.spec else { return [""; 3] };
    [
        spec.node_name(),
        &spec.driver,
        spec.pool.as_ref().map_or("", |pool| &pool.name),
    ]
}

fn validate_nodes(errors: &mut Errors, spec: &ResourceSliceSpec) {
    let set = [
        spec.node_name.is_some(),
        spec.node_selector.is_some(),
        spec.all_nodes(),
    ];
    errors.exactly_one("spec", &set, "nodeName, nodeSelector and allNodes");
    if let Some(node) = &spec.node_name {
        errors.check("spec.nodeName", name::validate_dns1123_subdomain(node));
    }
    if let Some(selector) = &spec.node_selector {
        validate_node_selector(errors, "spec.nodeSelector", selector);
        if selector.node_selector_terms.len() > 1 {
            errors.add("spec.nodeSelector.nodeSelectorTerms", "must have a single term");
        }
    }
    if spec.all_nodes == Some(false) {
        errors.add("spec.allNodes", "must be true or unset");
    }
}

fn validate_device(errors: &mut Errors, path: &str, device: &Device) {
    if device.attributes.len() + device.capacity.len() > ITEMS_MAX {
        return errors.add(
            path,
            format!("must have at most {ITEMS_MAX} attributes and capacities together"),
        );
    }
    for (name, value) in &device.attributes {
        let path = format!("{path}.attributes[{name}]");
        errors.check(&path, validate_attribute_name(name));
        let set = [
            value.int.is_some(),
            value.bool.is_some(),
            value.string.is_some(),
            value.version.is_some(),
        ];
        errors.exactly_one(&path, &set, "int, bool, string and version");
        validate_length(errors, &format!("{path}.string"), value.string(), VALUE_BYTES_MAX);
        let path = format!("{path}.version");
        if let Some(version) = &value.version
            && validate_length(errors, &path, version, VALUE_BYTES_MAX)
            && cel::Version::parse(version, false).is_none()
        {
            errors.add(path, "must be a semantic version, such as 1.2.0");
        }
    }
    for (name, capacity) in &device.capacity {
        let path = format!("{path}.capacity[{name}]");
        errors.check(&path, validate_attribute_name(name));
        if let Some(Err(error)) = capacity.value.as_ref().map(quantity::from_proto) {
            errors.add(format!("{path}.value"), error.to_string());
        }
    }
}

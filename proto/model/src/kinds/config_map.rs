//! ConfigMap: configuration as keys and values.

use proto::v1::ConfigMap;

use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::{CONFIG_BYTES_MAX, Errors};

impl KindRules for ConfigMap {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "configmaps",
        short_names: &["cm"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let mut bytes = 0;
        for (key, value) in &self.data {
            bytes += value.len();
            errors.check(format!("data[{key}]"), name::validate_config_key(key));
        }
        for (key, value) in &self.binary_data {
            bytes += value.len();
            errors.check(format!("binaryData[{key}]"), name::validate_config_key(key));
            if self.data.contains_key(key) {
                errors.add(format!("binaryData[{key}]"), "the same key is in data");
            }
        }
        if bytes > CONFIG_BYTES_MAX {
            errors.add(
                "data",
                format!("has {bytes} bytes with binaryData, at most {CONFIG_BYTES_MAX} are allowed"),
            );
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if before.immutable != Some(true) {
            return;
        }
        let message = "cannot change: immutable is true; delete the config map and create it again";
        if self.immutable != Some(true) {
            errors.add_forbidden("immutable", message);
        }
        if before.data != self.data {
            errors.add_forbidden("data", message);
        }
        if before.binary_data != self.binary_data {
            errors.add_forbidden("binaryData", message);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("DATA", self.data.len() + self.binary_data.len()),
            rules::age_cell(self, now),
        ]
    }
}

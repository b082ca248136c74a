//! Role: RBAC permissions within a namespace.

use proto::v1::Role;

use crate::kinds::rbac;
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::Errors;

impl KindRules for Role {
    const INFO: KindInfo = KindInfo {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "roles",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_path_segment,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::Admin,
        written_by: BuiltinRole::Admin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        for (index, rule) in self.rules.iter().enumerate() {
            let path = format!("rules[{index}]");
            if !rule.non_resource_ur_ls.is_empty() {
                errors.add(
                    format!("{path}.nonResourceURLs"),
                    "non-resource URLs are not namespaced: only a ClusterRole can name them",
                );
            }
            rbac::validate_rule(errors, &path, rule);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, _: i64) -> Vec<Cell> {
        vec![rules::name_cell(self), rbac::created_cell(self)]
    }
}

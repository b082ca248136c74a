//! ClusterRole: RBAC permissions that apply cluster-wide, or in one namespace through a RoleBinding.

use proto::v1::ClusterRole;

use crate::kinds::{rbac, workload};
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::Errors;

impl KindRules for ClusterRole {
    const INFO: KindInfo = KindInfo {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "clusterroles",
        short_names: &[],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_path_segment,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        for (index, rule) in self.rules.iter().enumerate() {
            rbac::validate_rule(errors, &format!("rules[{index}]"), rule);
        }
        let Some(aggregation) = &self.aggregation_rule else {
            return;
        };
        let path = "aggregationRule.clusterRoleSelectors";
        if aggregation.cluster_role_selectors.is_empty() {
            errors.add_required(path, "at least one selector is required");
        }
        for (index, selector) in aggregation.cluster_role_selectors.iter().enumerate() {
            workload::validate_label_selector(errors, &format!("{path}[{index}]"), selector);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, _: i64) -> Vec<Cell> {
        vec![rules::name_cell(self), rbac::created_cell(self)]
    }
}

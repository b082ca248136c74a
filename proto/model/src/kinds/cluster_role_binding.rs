//! ClusterRoleBinding: grants a ClusterRole to subjects cluster-wide.

use proto::v1::ClusterRoleBinding;

use crate::kinds::rbac;
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::Errors;

impl KindRules for ClusterRoleBinding {
    const INFO: KindInfo = KindInfo {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "clusterrolebindings",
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

    fn apply_defaults(&mut self) {
        rbac::default_binding(&mut self.role_ref, &mut self.subjects);
    }

    fn validate(&self, errors: &mut Errors) {
        rbac::validate_role_ref(errors, self.role_ref.as_ref(), &["ClusterRole"]);
        rbac::validate_subjects(errors, &self.subjects);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        rbac::validate_role_ref_update(errors, before.role_ref.as_ref(), self.role_ref.as_ref());
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let mut row = vec![
            rules::name_cell(self),
            rbac::role_cell(self.role_ref.as_ref()),
            rules::age_cell(self, now),
        ];
        row.extend(rbac::subject_cells(&self.subjects));
        row
    }
}

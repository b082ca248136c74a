//! RoleBinding: grants a role to subjects within a namespace.

use proto::v1::RoleBinding;

use crate::kinds::rbac;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::Errors;
use crate::{default, name};

impl KindRules for RoleBinding {
    const INFO: KindInfo = KindInfo {
        api_version: "rbac.authorization.k8s.io/v1",
        plural: "rolebindings",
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

    fn apply_defaults(&mut self) {
        rbac::default_binding(&mut self.role_ref, &mut self.subjects);
        let namespace = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
        // Kubernetes stores an empty namespace and interprets it as the binding's (pkg/registry/rbac/validation/rule.go,
        // appliesToUser).
        let accounts = self.subjects.iter_mut();
        for subject in accounts.filter(|subject| subject.kind == default::ACCOUNT_KIND) {
            default::set_if_empty(&mut subject.namespace, namespace);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        rbac::validate_role_ref(errors, self.role_ref.as_ref(), &["Role", "ClusterRole"]);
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

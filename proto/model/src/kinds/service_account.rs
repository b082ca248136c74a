//! ServiceAccount: the identity of a pod's processes.

use proto::v1::ServiceAccount;

use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::{Errors, pod};

impl KindRules for ServiceAccount {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "serviceaccounts",
        short_names: &["sa"],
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
        pod::validate_pull_secrets(errors, "", &self.image_pull_secrets);
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![rules::name_cell(self), rules::age_cell(self, now)]
    }
}

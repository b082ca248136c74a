//! MutatingWebhookConfiguration (Kubernetes, pkg/apis/admissionregistration).

use proto::v1::MutatingWebhookConfiguration;

use crate::admission::validation::validate_webhooks;
use crate::admission::webhook::{self, Webhook};
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

impl KindRules for MutatingWebhookConfiguration {
    const INFO: KindInfo = KindInfo {
        api_version: "admissionregistration.k8s.io/v1",
        plural: "mutatingwebhookconfigurations",
        short_names: &[],
        categories: &["api-extensions"],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Dependent,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        for entry in &mut self.webhooks {
            webhook::apply_defaults!(entry);
            default::set_if_empty(&mut entry.reinvocation_policy, "Never");
        }
    }

    fn validate(&self, errors: &mut Errors) {
        validate_webhooks(errors, self.webhooks.iter().map(Webhook::from));
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("WEBHOOKS", self.webhooks.len()),
            rules::age_cell(self, now),
        ]
    }
}

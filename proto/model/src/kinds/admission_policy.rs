//! ValidatingAdmissionPolicy, MutatingAdmissionPolicy and their bindings (Kubernetes, pkg/apis/admissionregistration).

use proto::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, ParamKind, ParamRef, ValidatingAdmissionPolicy,
    ValidatingAdmissionPolicyBinding, ValidatingAdmissionPolicyStatus,
};

use crate::admission_policy::validation;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

/// The table cell for a missing `paramKind` or `paramRef`.
const UNSET: &str = "<unset>";

const fn kind_info(plural: &'static str) -> KindInfo {
    KindInfo {
        api_version: "admissionregistration.k8s.io/v1",
        plural,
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
    }
}

/// Defines the methods that are the same for all four kinds.
macro_rules! shared_rules {
    () => {
        fn validate_update(&self, _: &Self, _: &mut Errors) {}

        rules::passive_kind!();
    };
}

impl KindRules for ValidatingAdmissionPolicy {
    const INFO: KindInfo = kind_info("validatingadmissionpolicies");

    shared_rules!();

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        default::set_if_empty(&mut spec.failure_policy, "Fail");
        validation::default_match_resources(spec.match_constraints.as_mut());
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        validation::validate_validating_policy(errors, name, spec);
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        vec![
            rules::name_cell(self),
            cell("VALIDATIONS", spec.map_or(0, |spec| spec.validations.len())),
            param_kind_cell(spec.and_then(|spec| spec.param_kind.as_ref())),
            rules::age_cell(self, now),
        ]
    }
}

impl KindRules for MutatingAdmissionPolicy {
    const INFO: KindInfo = kind_info("mutatingadmissionpolicies");

    shared_rules!();

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        default::set_if_empty(&mut spec.failure_policy, "Fail");
        validation::default_match_resources(spec.match_constraints.as_mut());
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        validation::validate_mutating_policy(errors, spec);
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        vec![
            rules::name_cell(self),
            cell("MUTATIONS", spec.map_or(0, |spec| spec.mutations.len())),
            param_kind_cell(spec.and_then(|spec| spec.param_kind.as_ref())),
            rules::age_cell(self, now),
        ]
    }
}

impl KindRules for ValidatingAdmissionPolicyBinding {
    const INFO: KindInfo = kind_info("validatingadmissionpolicybindings");

    shared_rules!();

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        validation::default_match_resources(spec.match_resources.as_mut());
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        let resources = spec.match_resources.as_ref();
        validation::validate_binding(errors, &spec.policy_name, spec.param_ref.as_ref(), resources);
        validation::validate_actions(errors, &spec.validation_actions);
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        vec![
            rules::name_cell(self),
            cell("POLICYNAME", spec.map_or("", |spec| &spec.policy_name)),
            param_ref_cell(spec.and_then(|spec| spec.param_ref.as_ref())),
            rules::age_cell(self, now),
        ]
    }
}

impl KindRules for MutatingAdmissionPolicyBinding {
    const INFO: KindInfo = kind_info("mutatingadmissionpolicybindings");

    shared_rules!();

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        validation::default_match_resources(spec.match_resources.as_mut());
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        let resources = spec.match_resources.as_ref();
        validation::validate_binding(errors, &spec.policy_name, spec.param_ref.as_ref(), resources);
        validation::reject_deletes(errors, "spec.matchResources", resources);
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        vec![
            rules::name_cell(self),
            cell("POLICYNAME", spec.map_or("", |spec| &spec.policy_name)),
            param_ref_cell(spec.and_then(|spec| spec.param_ref.as_ref())),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_with_conditions!(ValidatingAdmissionPolicyStatus);

fn param_kind_cell(kind: Option<&ParamKind>) -> Cell {
    let text = kind.map(|kind| format!("{}/{}", kind.api_version, kind.kind));
    cell("PARAMKIND", text.as_deref().unwrap_or(UNSET))
}

/// Kubernetes, pkg/printers/internalversion, `printValidatingAdmissionPolicyBinding`.
fn param_ref_cell(reference: Option<&ParamRef>) -> Cell {
    let text = reference.map(|it| match (&it.selector, it.namespace.as_str()) {
        (Some(selector), _) => crate::selector::Labels::from_selector(selector)
            .map_or_else(|cause| cause.to_string(), |labels| labels.to_string()),
        (None, "") => format!("*/{}", it.name),
        (None, namespace) => format!("{namespace}/{}", it.name),
    });
    cell("PARAMREF", text.as_deref().unwrap_or(UNSET))
}

//! CustomObject and ClusterCustomObject: the internal kinds that store custom resources. Their CRDs determine the valid content
//! ([`crate::crd`]).

use proto::v1::{ClusterCustomObject, CustomObject, CustomObjectStatus, Json};
use serde_json::Value;

use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope};
use crate::validate::Errors;
use crate::{crd, name};

/// The internal apiVersion of both kinds. Clients never see it.
const API_VERSION: &str = "bulkhead.io/v1";

/// Validates a stored name, which joins the CRD's name and the object's name.
fn name_of_both(text: &str) -> name::NameResult {
    match text.split_once(crd::SEPARATOR) {
        Some((definition, own)) => {
            name::validate_dns1123_subdomain(definition).and_then(|()| name::validate_dns1123_subdomain(own))
        }
        None => Err("must begin with the name of its CustomResourceDefinition and a colon".into()),
    }
}

fn check(spec: Option<&Json>, status: Option<&CustomObjectStatus>, errors: &mut Errors) {
    let is_mapping =
        |json: &Json| serde_json::from_str::<Value>(&json.text).is_ok_and(|value| value.is_object());
    if !spec.is_none_or(is_mapping) {
        errors.add("spec", "must be a mapping in JSON");
    }
    let status = status.and_then(|status| status.value.as_ref());
    if status.is_some_and(|json| serde_json::from_str::<Value>(&json.text).is_err()) {
        errors.add("status", "must be JSON");
    }
}

macro_rules! custom {
    ($kind:ident, $plural:literal, $scope:ident) => {
        impl KindRules for $kind {
            const INFO: KindInfo = KindInfo {
                api_version: API_VERSION,
                plural: $plural,
                short_names: &[],
                categories: &[],
                scope: Scope::$scope,
                validate_name: name_of_both,
                created_by: CreatedBy::Users,
                pruned: false,
                read_by: BuiltinRole::ClusterAdmin,
                written_by: BuiltinRole::ClusterAdmin,
                stored: true,
                rank: CreationOrder::Dependent, // after every object that it may reference
                inactive_reason: None,
            };

            fn apply_defaults(&mut self) {}

            fn validate(&self, errors: &mut Errors) {
                check(self.spec.as_ref(), self.status.as_ref(), errors);
            }

            fn validate_update(&self, _: &Self, _: &mut Errors) {}

            rules::passive_kind!();

            fn table_row(&self, now: i64) -> Vec<Cell> {
                vec![rules::name_cell(self), rules::age_cell(self, now)]
            }
        }
    };
}
custom!(CustomObject, "customobjects", Namespaced);
custom!(ClusterCustomObject, "clustercustomobjects", Cluster);

rules::status_without_conditions!(CustomObjectStatus);

//! Selects the bindings and parameters that apply to a request (Kubernetes, plugin/policy/matching and generic/policy_dispatcher.go).

use proto::v1::{MatchResources, NamedRuleWithOperations};
use serde_json::Value;

use super::policy::{Binding, Policy};
use super::{Cluster, PolicySet};
use crate::admission::matching::{self, Rule};
use crate::admission::{self, Attributes};

/// A binding that applies to the request.
pub(super) struct Selection<'a> {
    pub(super) policy: &'a Policy,
    pub(super) binding: &'a Binding,
    /// The version of the resource that the policy's rules match.
    pub(super) version: String,
}

/// Returns the bindings whose policy and `matchResources` match the request.
pub(super) fn select<'a>(
    set: &'a PolicySet,
    cluster: &dyn Cluster,
    request: &Attributes,
) -> Vec<Selection<'a>> {
    let namespace_labels = std::cell::LazyCell::new(|| {
        admission::labels(&cluster.namespace(&request.namespace)).unwrap_or_default()
    });
    let selected_version = |resources: &MatchResources| {
        matched_version(resources, request).filter(|_| {
            matching::matches_object(resources.object_selector.as_ref(), request)
                && matching::matches_namespace(
                    resources.namespace_selector.as_ref(),
                    request,
                    &namespace_labels,
                )
        })
    };
    let mut selections = Vec::new();
    for (policy, bindings) in set.bound() {
        let Some(version) = selected_version(&policy.constraints) else {
            continue;
        };
        let bindings = bindings.filter(|binding| {
            let resources = binding.resources.as_ref();
            resources.is_none_or(|resources| selected_version(resources).is_some())
        });
        selections.extend(bindings.map(|binding| Selection {
            policy,
            binding,
            version: version.to_owned(),
        }));
    }
    selections
}

/// Returns the version of the resource that the rules match and the exclusions do not. Without rules, every request matches.
pub(super) fn matched_version<'a>(resources: &MatchResources, request: &'a Attributes) -> Option<&'a str> {
    let matched = |rules: &[NamedRuleWithOperations]| {
        let named = rules
            .iter()
            .filter(|rule| rule.resource_names.is_empty() || rule.resource_names.contains(&request.name));
        matching::matched_version(named.map(Rule::from), &resources.match_policy, request)
    };
    if request.is_exempt() || matched(&resources.exclude_resource_rules).is_some() {
        return None;
    }
    match resources.resource_rules.as_slice() {
        [] => Some(&request.resource.version),
        rules => matched(rules),
    }
}

impl Selection<'_> {
    /// Returns the values of `params`. The policy is evaluated once for each.
    pub(super) fn params(&self, cluster: &dyn Cluster, request: &Attributes) -> Result<Vec<Value>, String> {
        let (Some(kind), Some(reference)) = (&self.policy.param_kind, &self.binding.param_ref) else {
            return Ok(vec![Value::Null]);
        };
        let found = cluster.find_params(kind, reference, &request.namespace);
        let found = found.and_then(|found| {
            match found.is_empty() && reference.parameter_not_found_action == "Deny" {
                true => Err("no params found for policy binding with `Deny` parameterNotFoundAction".into()),
                false => Ok(found),
            }
        });
        found.map_err(|cause| format!("failed to configure binding: {cause}"))
    }
}

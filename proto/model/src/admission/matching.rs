//! Decides whether a webhook or policy applies to a request (Kubernetes, apiserver/pkg/admission/plugin/webhook/predicates).

use std::collections::BTreeMap;

use proto::v1::{LabelSelector, RuleWithOperations};

use super::{Attributes, Operation, labels};
use crate::selector::Labels;

/// Matches every value in a rule.
pub const WILDCARD: &str = "*";
/// The default `matchPolicy`.
pub const EQUIVALENT: &str = "Equivalent";

/// The fields that the rules of webhooks and policies share.
#[derive(Clone, Copy, Debug)]
pub struct Rule<'a> {
    /// The operations.
    pub operations: &'a [String],
    /// The API groups.
    pub api_groups: &'a [String],
    /// The API versions.
    pub api_versions: &'a [String],
    /// The resources, each with an optional subresource.
    pub resources: &'a [String],
    /// `Cluster`, `Namespaced` or `*`.
    pub scope: &'a str,
}

impl<'a> From<&'a RuleWithOperations> for Rule<'a> {
    fn from(rule: &'a RuleWithOperations) -> Self {
        Self {
            operations: &rule.operations,
            api_groups: &rule.api_groups,
            api_versions: &rule.api_versions,
            resources: &rule.resources,
            scope: &rule.scope,
        }
    }
}

impl Rule<'_> {
    /// Whether the rule matches the request, if the request were for `version` of its resource.
    pub fn matches(&self, request: &Attributes, version: &str) -> bool {
        let is_cluster_scoped = request.namespace.is_empty() || request.is_for_namespace();
        let is_in_scope = match self.scope {
            "Cluster" => is_cluster_scoped,
            "Namespaced" => !is_cluster_scoped,
            _ => true,
        };
        let matches_resource = |pattern: &String| {
            let (resource, subresource) = pattern.split_once('/').unwrap_or((pattern, ""));
            accepts(resource, &request.resource.resource) && accepts(subresource, &request.subresource)
        };
        let has = |patterns: &[String], value: &str| patterns.iter().any(|pattern| accepts(pattern, value));
        is_in_scope
            && has(self.operations, request.operation.as_str())
            && has(self.api_groups, &request.resource.group)
            && has(self.api_versions, version)
            && self.resources.iter().any(matches_resource)
    }
}

/// Returns the version of the resource that one of the rules matches. The request's own version has priority. This function reads neither
/// `object` nor `old_object`, so a caller can use it before building them.
pub fn matched_version<'a, 'r>(
    rules: impl Iterator<Item = Rule<'r>> + Clone,
    match_policy: &str,
    request: &'a Attributes,
) -> Option<&'a str> {
    let own = request.resource.version.as_str();
    if rules.clone().any(|rule| rule.matches(request, own)) {
        return Some(own);
    }
    if match_policy != EQUIVALENT {
        return None;
    }
    let mut rules = rules;
    rules.find_map(|rule| {
        let mut versions = request.equivalent_versions.iter().map(String::as_str);
        versions.find(|version| rule.matches(request, version))
    })
}

/// Whether a `namespaceSelector` matches. `stored` has the labels of the request's namespace. A request that writes a Namespace is matched
/// by the new labels, and other cluster-scoped resources always match.
pub fn matches_namespace(
    selector: Option<&LabelSelector>,
    request: &Attributes,
    stored: &BTreeMap<String, String>,
) -> bool {
    if !request.is_for_namespace() {
        return request.namespace.is_empty() || matches_labels(selector, stored);
    }
    let is_write = matches!(request.operation, Operation::Create | Operation::Update);
    match labels(&request.object).filter(|_| is_write && request.subresource.is_empty()) {
        Some(written) => matches_labels(selector, &written),
        None => matches_labels(selector, stored),
    }
}

/// Whether an `objectSelector` matches the new or the old object.
pub fn matches_object(selector: Option<&LabelSelector>, request: &Attributes) -> bool {
    let mut objects = [&request.object, &request.old_object]
        .into_iter()
        .filter_map(labels);
    selects_everything(selector) || objects.any(|labels| matches_labels(selector, &labels))
}

/// Whether a selector matches these labels. An unset selector matches everything.
pub fn matches_labels(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    // Validation rejects a selector that does not parse. If one were stored, matching everything would keep the check in force.
    let parsed = selector.and_then(|selector| Labels::from_selector(selector).ok());
    parsed.is_none_or(|selector| selector.matches(labels))
}

fn selects_everything(selector: Option<&LabelSelector>) -> bool {
    selector.is_none_or(|it| it.match_labels.is_empty() && it.match_expressions.is_empty())
}

fn accepts(pattern: &str, value: &str) -> bool {
    pattern == WILDCARD || pattern == value
}

//! Aggregated ClusterRoles (Kubernetes, pkg/controller/clusterroleaggregation).

use model::selector::Labels;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{ClusterRole, Object, PolicyRule};

use super::rules;
use crate::record::Record;
use crate::store::State;

/// Returns the distinct rules of all other ClusterRoles that this one selects; `None` if it is not aggregated.
pub fn aggregated_rules(state: &State, role: &ClusterRole) -> Option<Vec<PolicyRule>> {
    let selectors = &role.aggregation_rule.as_ref()?.cluster_role_selectors;
    // Validation has rejected invalid selectors.
    let selectors: Vec<Labels> = selectors
        .iter()
        .filter_map(|selector| Labels::from_selector(selector).ok())
        .collect();
    let own = role.metadata.as_ref().map_or("", |meta| &meta.name);
    let mut all = Vec::new();
    for (key, record) in state.entries(Kind::ClusterRole, None, None) {
        let Record::Whole(other) = record else { continue };
        let labels = &object::meta(other).labels;
        if key.name() == own || !selectors.iter().any(|selector| selector.matches(labels)) {
            continue;
        }
        for rule in rules(other).unwrap_or_default() {
            if !all.contains(rule) {
                all.push(rule.clone());
            }
        }
    }
    Some(all)
}

/// Returns an aggregated ClusterRole with its rules filled in; `None` for other objects.
pub(crate) fn with_aggregated_rules(state: &State, role: &Object) -> Option<Object> {
    let Some(Any::ClusterRole(role)) = &role.object else {
        return None;
    };
    let rules = aggregated_rules(state, role)?;
    Some(object::from(ClusterRole {
        rules,
        ..*role.clone()
    }))
}

/// Whether an aggregated role's rules differ from those of the roles that it selects.
pub fn is_outdated(state: &State, role: &ClusterRole) -> bool {
    let Some(rules) = aggregated_rules(state, role) else {
        return false;
    };
    // Ignore the order; otherwise roles that select each other would be rewritten forever.
    rules.len() != role.rules.len() || !rules.iter().all(|rule| role.rules.contains(rule))
}

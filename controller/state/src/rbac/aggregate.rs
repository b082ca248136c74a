//! ClusterRoles whose rules are those of others (Kubernetes, pkg/controller/clusterroleaggregation).

use model::selector::Labels;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::{ClusterRole, Object, PolicyRule};

use super::rules;
use crate::record::Record;
use crate::store::State;

/// The rules of every other ClusterRole that this one selects, each once; none: it has rules of its own.
pub fn aggregated(state: &State, role: &ClusterRole) -> Option<Vec<PolicyRule>> {
    let selectors = &role.aggregation_rule.as_ref()?.cluster_role_selectors;
    // What is no selector was refused before.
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

/// A role as it is stored, where its rules are those of others.
pub(crate) fn with_rules(state: &State, role: &Object) -> Option<Object> {
    let Some(Any::ClusterRole(role)) = &role.object else {
        return None;
    };
    let rules = aggregated(state, role)?;
    Some(object::from(ClusterRole {
        rules,
        ..*role.clone()
    }))
}

/// Whether the rules of a role are no longer those of the roles that it selects.
pub fn is_outdated(state: &State, role: &ClusterRole) -> bool {
    let Some(rules) = aggregated(state, role) else {
        return false;
    };
    // In any order: roles that select each other would go on for ever.
    rules.len() != role.rules.len() || !rules.iter().all(|rule| role.rules.contains(rule))
}

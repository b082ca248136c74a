//! The filter and the score for `nodeAffinity`. Both apply only at scheduling time.

use model::selector::NodeMatcher;

use super::NodeInfo;
use super::reason::FilterFailure;
use crate::record::Template;

pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    let required = template.constraints.as_ref()?.required_nodes.as_ref()?;
    let is_match = required.iter().any(|nodes| nodes.matches(node.meta()));
    (!is_match).then_some(FilterFailure::Affinity)
}

/// Returns the total weight of the preferred terms that the node matches.
#[inline]
pub fn score(node: &NodeInfo, template: &Template) -> i64 {
    let liked = template
        .constraints
        .iter()
        .flat_map(|wishes| &wishes.preferred_nodes);
    let here = liked.filter(|(_, nodes)| nodes.matches(node.meta()));
    here.map(|(weight, _)| weight).sum()
}

/// Returns the highest score that any node can have.
pub fn max_score(template: &Template) -> i64 {
    let liked = template
        .constraints
        .iter()
        .flat_map(|wishes| &wishes.preferred_nodes);
    liked.map(|(weight, _)| weight).sum()
}

/// Describes the rejected node that lacks the fewest requirements, and those requirements.
pub(super) fn describe_nearest(nodes: &[&NodeInfo], template: &Template) -> String {
    let required = template
        .constraints
        .iter()
        .filter_map(|wishes| wishes.required_nodes.as_ref());
    let terms: Vec<&NodeMatcher> = required.flatten().collect();
    let lacking = |node: &&NodeInfo, term: &NodeMatcher| match term.unmet_requirements(node.meta()).count() {
        0 => usize::MAX, // an empty term matches no node
        count => count,
    };
    let pairs = nodes
        .iter()
        .flat_map(|node| terms.iter().map(move |term| (node, term)));
    match pairs.min_by_key(|(node, term)| (lacking(node, term), node.name())) {
        Some((node, term)) if lacking(node, term) < usize::MAX => {
            let missing: Vec<String> = term
                .unmet_requirements(node.meta())
                .map(|one| one.to_string())
                .collect();
            format!(
                "; nearest is {}, which lacks {}",
                node.name(),
                missing.join(" and ")
            )
        }
        _ => ", which matches no node".to_owned(),
    }
}

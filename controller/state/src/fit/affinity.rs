//! The filter and the score for `nodeAffinity`. Both apply only at scheduling time.

use model::selector::Nodes;

use super::Slot;
use super::reason::Misfit;
use crate::record::Template;

pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let required = template.wishes.as_ref()?.nodes.as_ref()?;
    let is_meant = required.iter().any(|nodes| nodes.matches(node.meta()));
    (!is_meant).then_some(Misfit::Affinity)
}

/// Returns the total weight of the preferred terms that the node matches.
#[inline]
pub fn liking(node: &Slot, template: &Template) -> i64 {
    let liked = template.wishes.iter().flat_map(|wishes| &wishes.liked);
    let here = liked.filter(|(_, nodes)| nodes.matches(node.meta()));
    here.map(|(weight, _)| weight).sum()
}

/// Returns the highest score that any node can have.
pub fn most_liking(template: &Template) -> i64 {
    let liked = template.wishes.iter().flat_map(|wishes| &wishes.liked);
    liked.map(|(weight, _)| weight).sum()
}

/// Describes the rejected node that lacks the fewest requirements, and those requirements.
pub(super) fn nearest(nodes: &[&Slot], template: &Template) -> String {
    let required = template.wishes.iter().filter_map(|wishes| wishes.nodes.as_ref());
    let terms: Vec<&Nodes> = required.flatten().collect();
    let lacking = |node: &&Slot, term: &Nodes| match term.missing(node.meta()).count() {
        0 => usize::MAX, // an empty term matches no node
        count => count,
    };
    let pairs = nodes
        .iter()
        .flat_map(|node| terms.iter().map(move |term| (node, term)));
    match pairs.min_by_key(|(node, term)| (lacking(node, term), node.name())) {
        Some((node, term)) if lacking(node, term) < usize::MAX => {
            let missing: Vec<String> = term.missing(node.meta()).map(|one| one.to_string()).collect();
            format!(
                "; nearest is {}, which lacks {}",
                node.name(),
                missing.join(" and ")
            )
        }
        _ => ", which matches no node".to_owned(),
    }
}

//! `nodeAffinity`: which nodes a pod may go to by their labels and names, and which it would rather. Nobody looks again once it is there.

use model::selector::Nodes;

use super::Slot;
use super::reason::Misfit;
use crate::record::Template;

pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let required = template.wishes.as_ref()?.nodes.as_ref()?;
    let is_meant = required.iter().any(|nodes| nodes.matches(node.meta()));
    (!is_meant).then_some(Misfit::Affinity)
}

/// How much more a node is liked than one without any of what is preferred.
#[inline]
pub fn liking(node: &Slot, template: &Template) -> i64 {
    let liked = template.wishes.iter().flat_map(|wishes| &wishes.liked);
    let here = liked.filter(|(_, nodes)| nodes.matches(node.meta()));
    here.map(|(weight, _)| weight).sum()
}

/// No node is liked more.
pub fn most_liking(template: &Template) -> i64 {
    let liked = template.wishes.iter().flat_map(|wishes| &wishes.liked);
    liked.map(|(weight, _)| weight).sum()
}

/// Of nodes that are not meant the one that lacks least, and what that is.
pub(super) fn nearest(nodes: &[&Slot], template: &Template) -> String {
    let required = template.wishes.iter().filter_map(|wishes| wishes.nodes.as_ref());
    let terms: Vec<&Nodes> = required.flatten().collect();
    let lacking = |node: &&Slot, term: &Nodes| match term.missing(node.meta()).count() {
        0 => usize::MAX, // an empty term, which means none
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
        _ => ", which means no node".to_owned(),
    }
}

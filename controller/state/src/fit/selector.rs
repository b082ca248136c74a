//! The filter for `nodeSelector`.

use super::Slot;
use super::reason::Misfit;
use crate::record::Template;

pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let wanted = template.spec().into_iter().flat_map(|spec| &spec.node_selector);
    let mut missing = wanted.filter(|(key, value)| node.label(key) != Some(value));
    missing.next().map(|(key, value)| Misfit::Label {
        key: key.clone(),
        value: value.clone(),
    })
}

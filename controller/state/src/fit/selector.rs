//! The filter for `nodeSelector`.

use super::NodeInfo;
use super::reason::FilterFailure;
use crate::record::Template;

pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    let wanted = template.spec().into_iter().flat_map(|spec| &spec.node_selector);
    let mut missing = wanted.filter(|(key, value)| node.label(key) != Some(value));
    missing.next().map(|(key, value)| FilterFailure::Label {
        key: key.clone(),
        value: value.clone(),
    })
}

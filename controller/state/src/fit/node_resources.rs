//! The filter for CPU, memory, ephemeral storage, extended resources and the number of pods.

use super::NodeInfo;
use super::reason::FilterFailure;
use crate::record::Template;

pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    let requests = &template.requests;
    if requests.memory > node.free_memory() && requests.memory > 0 {
        return Some(FilterFailure::Memory);
    }
    if requests.cpu > node.free_cpu() && requests.cpu > 0 {
        return Some(FilterFailure::Cpu);
    }
    if requests.storage > node.free_storage() && requests.storage > 0 {
        return Some(FilterFailure::Storage);
    }
    let mut extended = requests.extended.iter();
    if let Some((name, need)) = extended.find(|(name, need)| *need > node.free_extended(name)) {
        return Some(FilterFailure::Extended(name.clone(), *need));
    }
    (node.load.pods() >= node.pods_max).then_some(FilterFailure::Pods)
}

//! The filter for CPU, memory, ephemeral storage, extended resources and the number of pods.

use super::Slot;
use super::reason::Misfit;
use crate::record::Template;

pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let requests = &template.requests;
    if requests.memory > node.free_memory() && requests.memory > 0 {
        return Some(Misfit::Memory);
    }
    if requests.cpu > node.free_cpu() && requests.cpu > 0 {
        return Some(Misfit::Cpu);
    }
    if requests.storage > node.free_storage() && requests.storage > 0 {
        return Some(Misfit::Storage);
    }
    let mut extended = requests.extended.iter();
    if let Some((name, need)) = extended.find(|(name, need)| *need > node.free_extended(name)) {
        return Some(Misfit::Extended(name.clone(), *need));
    }
    (node.load.pods() >= node.pods_max).then_some(Misfit::Pods)
}

//! The node filters, which decide whether a pod fits a node.
//!
//! The scheduler uses them to select nodes. Every member also runs them when it applies a binding, because the scheduler may have seen an
//! older state. A change of their results therefore needs a new schema level.
//!
//! **To add a filter:** write a file with `fn misfit(node: &Slot, template: &Template) -> Option<Misfit>`, add it to `FILTERS`, and add a
//! case of [`FilterFailure`] with its message. A constraint that depends on other pods belongs in the scheduler.

pub mod affinity;
mod labels;
mod ports;
mod pressure;
mod reason;
mod room;
mod selector;
mod slot;
pub mod taint;
mod usable;
mod wishes;

pub use reason::{FilterFailure, describe_failure};
pub(crate) use slot::NodeInfos;
pub use slot::{NodeInfo, Utilization};
pub use taint::tolerates_cordon;
pub use wishes::{AffinityTerm, SchedulingConstraints, SpreadConstraint};

use crate::record::{PodRecord, Template};

/// The node filters. The first that fails gives the reason.
const FILTERS: [fn(&NodeInfo, &Template) -> Option<FilterFailure>; 6] = [
    usable::check,
    selector::check,
    affinity::check,
    taint::check,
    ports::check,
    room::check,
];

/// Explains why a node rejects a pod now, ignoring inter-pod constraints.
pub(crate) fn rejection_message(node: &NodeInfo, pod: &PodRecord) -> Option<String> {
    let misfit = node.run_filters(&pod.template, pod.pinned_node.as_deref())?;
    Some(describe_failure(&misfit, &[node], &pod.template))
}

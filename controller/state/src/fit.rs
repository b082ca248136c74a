//! The node filters, which decide whether a pod fits a node.
//!
//! The scheduler uses them to select nodes. Every member also runs them when it applies a binding, because the scheduler may have seen an
//! older state. A change of their results therefore needs a new schema level.
//!
//! **To add a filter:** write a file with `fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure>`, add it to `FILTERS`,
//! and add a case of [`FilterFailure`] with its message. A constraint that depends on other pods belongs in the scheduler.

pub mod affinity;
mod constraints;
mod host_faults;
mod labels;
mod node_conditions;
mod node_info;
pub mod node_load;
mod node_resources;
mod ports;
mod pressure;
mod reason;
mod selector;
pub mod taint;

pub use constraints::{AffinityTerm, SchedulingConstraints, SpreadConstraint};
pub(crate) use node_info::NodeInfos;
pub use node_info::{NodeInfo, Utilization};
pub use reason::{FilterFailure, describe_failure};
pub use taint::tolerates_cordon;

use crate::record::{PodRecord, Template};

/// The node filters. The first that fails gives the reason.
const FILTERS: [fn(&NodeInfo, &Template) -> Option<FilterFailure>; 6] = [
    node_conditions::check,
    selector::check,
    affinity::check,
    taint::check,
    ports::check,
    node_resources::check,
];

/// Explains why a node rejects a pod now, ignoring inter-pod constraints.
pub(crate) fn rejection_message(node: &NodeInfo, pod: &PodRecord) -> Option<String> {
    let misfit = node.run_filters(&pod.template, pod.pinned_node.as_deref())?;
    Some(describe_failure(&misfit, &[node], &pod.template))
}

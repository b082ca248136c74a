//! The node filters, which decide whether a pod fits a node.
//!
//! The scheduler uses them to select nodes. Every member also runs them when it applies a binding, because the scheduler may have seen an
//! older state. A change of their results therefore needs a new schema level.
//!
//! **To add a filter:** write a file with `fn misfit(node: &Slot, template: &Template) -> Option<Misfit>`, add it to `RULES`, and add a
//! case of [`Misfit`] with its message. A constraint that depends on other pods belongs in the scheduler.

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

pub use reason::{Misfit, tell};
pub(crate) use slot::Slots;
pub use slot::{Slot, Use};
pub use taint::bears_cordon;
pub use wishes::{Pods, Spread, Wishes};

use crate::record::{PodRecord, Template};

/// The node filters. The first that fails gives the reason.
const RULES: [fn(&Slot, &Template) -> Option<Misfit>; 6] = [
    usable::misfit,
    selector::misfit,
    affinity::misfit,
    taint::misfit,
    ports::misfit,
    room::misfit,
];

/// Explains why a node rejects a pod now, ignoring inter-pod constraints.
pub(crate) fn misfit(node: &Slot, pod: &PodRecord) -> Option<String> {
    let misfit = node.misfit(&pod.template, pod.pinned.as_deref())?;
    Some(tell(&misfit, &[node], &pod.template))
}

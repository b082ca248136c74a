//! A node that is short of memory, disk or tasks takes no new pods, but those that tolerate Kubernetes' taint for that. No node has the
//! taint itself: its condition is enough, and nobody has to write a second thing that could lag behind.
//!
//! Deviation: Kubernetes lets pods with requests come to a node that is short of memory, and so the successor of one that was just
//! evicted there.

use model::taint::{NO_SCHEDULE, is_tolerated, own};
use proto::v1::Condition;

use super::Slot;
use super::reason::Misfit;
use crate::conditions;
use crate::record::Template;

/// Conditions of a node, each with the taint that it stands for.
const KINDS: [(&str, &str); 3] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
];

/// Which of them hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pressure([bool; KINDS.len()]);

impl Pressure {
    pub(super) fn of(conditions: &[Condition]) -> Pressure {
        Pressure(KINDS.map(|(name, _)| conditions::holds(conditions, name)))
    }

    pub(super) fn is_none(self) -> bool {
        self == Pressure::default()
    }
}

#[cold]
pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let mut kinds = KINDS.iter().zip(node.pressure.0);
    let keeps_away = |key: &str| !is_tolerated(&own(key, NO_SCHEDULE), template.tolerations());
    let ((condition, _), _) = kinds.find(|((_, key), holds)| *holds && keeps_away(key))?;
    Some(Misfit::Pressure(condition))
}

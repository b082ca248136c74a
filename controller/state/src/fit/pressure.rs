//! The filter for nodes under memory, disk or PID pressure. Such a node accepts only pods that tolerate the corresponding Kubernetes taint.
//! The taint is never written to the Node: the condition suffices, and a second field could lag behind it.
//!
//! Unlike Bulkhead, Kubernetes schedules pods with requests on a node under memory pressure, including the replacement of a pod that was
//! just evicted there.

use model::taint::{NO_SCHEDULE, is_tolerated, own};
use proto::v1::Condition;

use super::Slot;
use super::reason::Misfit;
use crate::conditions;
use crate::record::Template;

/// The pressure conditions, each with its taint.
const KINDS: [(&str, &str); 3] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
];

/// Whether each condition of `KINDS` is true.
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

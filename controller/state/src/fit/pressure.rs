//! The filter for nodes under memory, disk or PID pressure. Such a node accepts only pods that tolerate the corresponding Kubernetes taint.
//! The taint is never written to the Node: the condition suffices, and a second field could lag behind it.
//!
//! Unlike Bulkhead, Kubernetes schedules pods with requests on a node under memory pressure, including the replacement of a pod that was
//! just evicted there.

use model::pod_spec::taint::{NO_SCHEDULE, is_tolerated, system_taint};
use proto::v1::Condition;

use super::NodeInfo;
use super::reason::FilterFailure;
use crate::fields::conditions;
use crate::record::Template;

/// The pressure conditions, each with its taint.
const CONDITIONS: [(&str, &str); 3] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
];

/// Whether each condition of `CONDITIONS` is true.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pressure([bool; CONDITIONS.len()]);

impl Pressure {
    pub(super) fn from_conditions(conditions: &[Condition]) -> Pressure {
        Pressure(CONDITIONS.map(|(name, _)| conditions::is_true(conditions, name)))
    }

    pub(super) fn is_none(self) -> bool {
        self == Pressure::default()
    }
}

#[cold]
pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    let mut kinds = CONDITIONS.iter().zip(node.pressure.0);
    let keeps_away = |key: &str| !is_tolerated(&system_taint(key, NO_SCHEDULE), template.tolerations());
    let ((condition, _), _) = kinds.find(|((_, key), holds)| *holds && keeps_away(key))?;
    Some(FilterFailure::Pressure(condition))
}

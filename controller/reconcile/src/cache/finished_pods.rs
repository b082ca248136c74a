//! The cluster's finished pods, in the order in which the pod garbage collector deletes them.

use std::collections::BTreeSet;

use state::key::ObjectKey;
use state::record::{PodRecord, millis};

use crate::controllers::OPERATIONS_MAX;

/// Finished pods that a cluster keeps by default: the default of kube-controller-manager's `--terminated-pod-gc-threshold`.
pub const TERMINATED_POD_GC_THRESHOLD: usize = 12_500;

/// Finished pods whose deletion has not been requested.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FinishedPods {
    /// 0: no limit.
    threshold: usize,
    ranks: BTreeSet<Rank>,
}

/// Evicted pods come first, then the oldest (Kubernetes, pkg/controller/podgc/gc_controller.go, byEvictionAndCreationTimestamp).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_not_evicted: bool,
    created: i64,
    key: ObjectKey,
}

impl Default for FinishedPods {
    fn default() -> Self {
        Self {
            threshold: TERMINATED_POD_GC_THRESHOLD,
            ranks: BTreeSet::new(),
        }
    }
}

impl FinishedPods {
    pub(super) fn set_threshold(&mut self, threshold: usize) {
        self.threshold = threshold;
    }

    /// Records the change of a pod. Returns whether the pod is or was in this set.
    pub(super) fn update(
        &mut self,
        key: &ObjectKey,
        before: Option<&PodRecord>,
        after: Option<&PodRecord>,
    ) -> bool {
        let [before, after] = [before, after].map(|pod| rank(key, pod?));
        let is_member = before.is_some() || after.is_some();
        if let Some(before) = before {
            self.ranks.remove(&before);
        }
        self.ranks.extend(after);
        is_member
    }

    /// Returns the pods above the threshold, at most as many as one turn deletes.
    pub(super) fn surplus(&self) -> impl Iterator<Item = &ObjectKey> {
        let count = match self.threshold {
            0 => 0,
            threshold => self.ranks.len().saturating_sub(threshold),
        };
        self.ranks
            .iter()
            .take(count.min(OPERATIONS_MAX))
            .map(|rank| &rank.key)
    }

    pub(super) fn has_same_pods(&self, other: &FinishedPods) -> bool {
        self.ranks == other.ranks
    }
}

fn rank(key: &ObjectKey, pod: &PodRecord) -> Option<Rank> {
    (pod.status.finished && pod.deleted.is_none()).then(|| Rank {
        is_not_evicted: pod.status.decoded().reason != "Evicted",
        created: millis(pod.created.as_ref()),
        key: key.clone(),
    })
}

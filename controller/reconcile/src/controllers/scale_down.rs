//! Chooses the pods to delete when a workload scales down.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use model::annotations::wellknown;
use proto::v1::ObjectMeta;
use state::key::ObjectKey;
use state::record::{PodRecord, controller_ref, millis};

use super::ReconcileContext;
use super::replica_set::active_pods;
use crate::cache::pod_classes::PodOwner;

/// The facts about a pod that decide its rank.
#[derive(Clone, Copy, Debug)]
struct Candidate<'a> {
    bound: bool,
    phase: u8,
    ready: bool,
    /// The value of its deletion cost annotation.
    cost: i32,
    /// Pods of the same workload on its node.
    pods_per_node: u32,
    /// Milliseconds since 1970; 0 if it is not ready.
    ready_since: i64,
    restarts: i32,
    created: i64,
    name: &'a str,
}

impl<'a> Candidate<'a> {
    fn new(key: &'a ObjectKey, pod: &PodRecord, neighbours: u32) -> Self {
        let status = pod.status.decoded();
        let annotations = pod
            .template
            .content
            .metadata
            .as_ref()
            .map(|meta| &meta.annotations);
        let restarts = status.container_statuses.iter().map(|one| one.restart_count);
        Candidate {
            bound: pod.is_bound(),
            phase: match status.phase.as_str() {
                "Running" => 2,
                "Unknown" => 1,
                _ => 0,
            },
            ready: pod.status.ready,
            cost: annotations.map_or(0, wellknown::deletion_cost),
            pods_per_node: neighbours,
            ready_since: if pod.status.ready {
                pod.status.ready_since
            } else {
                0
            },
            restarts: restarts.max().unwrap_or(0),
            created: millis(pod.created.as_ref()),
            name: key.name(),
        }
    }

    /// The smallest rank is deleted first, as in Kubernetes (pkg/controller/controller_utils.go, ActivePodsWithRanks): unscheduled,
    /// pending, unready, low deletion cost, many on one node, recently ready, often restarted, new. Ages are compared by magnitude, so one
    /// second does not outweigh the later criteria.
    ///
    /// Kubernetes breaks remaining ties at random. Here the newest pod is deleted, so that the result is deterministic.
    fn deletion_rank(self, now: i64) -> impl Ord + use<'a> {
        let state = (
            self.bound,
            self.phase,
            self.ready,
            self.cost,
            Reverse(self.pods_per_node),
        );
        let age = (
            age_magnitude(self.ready_since, now),
            Reverse(self.restarts),
            age_magnitude(self.created, now),
        );
        (
            state,
            age,
            Reverse(self.ready_since),
            Reverse(self.created),
            self.name,
        )
    }
}

/// Returns the binary logarithm of an age in nanoseconds, as in Kubernetes. An unset time ranks lowest.
fn age_magnitude(time: i64, now: i64) -> i64 {
    if time == 0 {
        return -2;
    }
    let age = i128::from(now - time) * 1_000_000;
    age.checked_ilog2().map_or(-1, i64::from)
}

/// Returns the first `count` pods to delete.
pub(super) fn pods_to_delete<'a>(
    view: &ReconcileContext<'a>,
    set: &'a ObjectMeta,
    count: usize,
) -> Vec<(&'a ObjectKey, &'a PodRecord)> {
    if count == 0 {
        return Vec::new();
    }
    let on_node = pods_per_node(view, set);
    let mut active: Vec<_> = active_pods(view.state, &set.uid).collect();
    active.sort_by_cached_key(|(key, pod)| {
        let neighbours = on_node.get(pod.node.as_str()).copied().unwrap_or(0);
        Candidate::new(key, pod, neighbours).deletion_rank(view.now)
    });
    active.truncate(count);
    active
}

/// Counts, per node, the pods of this ReplicaSet and of its Deployment's other ReplicaSets.
fn pods_per_node<'a>(view: &ReconcileContext<'a>, set: &'a ObjectMeta) -> BTreeMap<&'a str, u32> {
    let owner = controller_ref(&set.owner_references);
    let siblings = owner.into_iter().flat_map(|owner| view.state.owned(&owner.uid));
    let siblings = siblings
        .map(|(_, record)| record.uid())
        .filter(|uid| *uid != set.uid);
    let mut on_node: BTreeMap<&str, u32> = BTreeMap::new();
    for uid in siblings.chain([set.uid.as_str()]) {
        for (node, here) in view.classes.counts_by_node(&PodOwner::Uid(uid.into())).flatten() {
            *on_node.entry(node).or_default() += here.active;
        }
    }
    on_node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_criterion_breaks_ties_of_earlier_ones() {
        const HOUR: i64 = 3_600_000;
        let now = 1000 * HOUR;
        // This pod ranks last by every criterion.
        let last = Candidate {
            bound: true,
            phase: 2,
            ready: true,
            cost: 10,
            pods_per_node: 1,
            ready_since: now - 100 * HOUR,
            restarts: 0,
            created: now - 200 * HOUR,
            name: "a",
        };
        let newest = Candidate {
            created: now - 190 * HOUR,
            ..last
        };
        let new = Candidate {
            created: now - HOUR,
            ..last
        };
        let restarted = Candidate { restarts: 3, ..last };
        let ready_lately = Candidate {
            ready_since: now - HOUR,
            ..last
        };
        let crowded = Candidate {
            pods_per_node: 2,
            ..last
        };
        let cheap = Candidate { cost: -1, ..last };
        let not_ready = Candidate {
            ready: false,
            cost: 99,
            ..last
        };
        let unknown = Candidate {
            phase: 1,
            cost: 99,
            ..last
        };
        let pending = Candidate {
            phase: 0,
            cost: 99,
            ..last
        };
        let unbound = Candidate {
            bound: false,
            cost: 99,
            ..last
        };
        let wanted = [
            unbound,
            pending,
            unknown,
            not_ready,
            cheap,
            crowded,
            ready_lately,
            restarted,
            new,
            newest,
            last,
        ];
        for pair in wanted.windows(2) {
            assert!(
                pair[0].deletion_rank(now) < pair[1].deletion_rank(now),
                "{pair:#?}"
            );
        }
        let a_second_later = Candidate {
            ready_since: last.ready_since + 1000,
            ..last
        };
        assert!(restarted.deletion_rank(now) < a_second_later.deletion_rank(now));
    }
}

//! Which pod is evicted next (Kubernetes, "Node-pressure Eviction", Pod selection for kubelet eviction). Pure.

use std::cmp::Reverse;

use model::kinds::priority_class::CRITICAL;
use model::quantity::Amount;

use super::thresholds::{Signal, Threshold};

/// Less of the disk than this a pod has by being there. Deviation: a kubelet ends pods whose end frees nothing, and so all of them
/// where claims or others' files fill the disk.
const BYTES_MIN: u64 = 1 << 20;
/// The same of inodes.
const INODES_MIN: u64 = 256;

/// A pod that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) uid: String,
    pub(super) priority: i32,
    /// Of what the node is short of.
    pub(super) uses: u64,
    pub(super) requests: u64,
}

/// Of those that use more than they request the least important, and of them who is most above; then the others in the same order.
pub(super) fn next(signal: Signal, candidates: Vec<Candidate>) -> Option<Candidate> {
    let least = match signal {
        Signal::Memory => 1,
        Signal::Disk => BYTES_MIN,
        Signal::Inodes => INODES_MIN,
    };
    let candidates = candidates.into_iter();
    let possible = candidates.filter(|pod| pod.priority < CRITICAL && pod.uses >= least);
    possible.min_by_key(|pod| {
        let above = i128::from(pod.uses) - i128::from(pod.requests);
        (above <= 0, pod.priority, Reverse(above))
    })
}

/// What the status of an evicted pod says; it begins as the kubelet's does.
pub(super) fn message(threshold: &Threshold, victim: &Candidate) -> String {
    let kib = |bytes: u64| {
        let rounded = i64::try_from(bytes.div_ceil(1 << 10) << 10).unwrap_or(i64::MAX);
        Amount::from_units(rounded).binary()
    };
    let own = match threshold.signal {
        Signal::Inodes => format!("had {} files", victim.uses),
        Signal::Memory | Signal::Disk => {
            format!("used {} and requests {}", kib(victim.uses), kib(victim.requests))
        }
    };
    let resource = threshold.signal.resource();
    format!("The node was low on resource: {resource}. Its {threshold}; the pod {own}.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(signal: Signal, pods: &[(&str, i32, u64, u64)]) -> Vec<String> {
        let candidate = |&(uid, priority, uses, requests): &(&str, i32, u64, u64)| Candidate {
            uid: uid.to_owned(),
            priority,
            uses,
            requests,
        };
        let mut left: Vec<Candidate> = pods.iter().map(candidate).collect();
        let mut order = Vec::new();
        while let Some(victim) = next(signal, left.clone()) {
            left.retain(|pod| *pod != victim);
            order.push(victim.uid);
        }
        order
    }

    #[test]
    fn who_is_above_its_request_goes_first_then_the_least_important_then_who_is_most_above() {
        let pods = [
            ("within, low", -5, 900, 1_000),
            ("at its request", 0, 10, 10),
            ("above, high", 9, 5_000, 0),
            ("a little above", 0, 2_001, 2_000),
            ("much above", 0, 100, 0),
            ("critical", CRITICAL, 9_000, 0),
        ];
        assert_eq!(
            order(Signal::Memory, &pods),
            [
                "much above",
                "a little above",
                "above, high",
                "within, low",
                "at its request"
            ]
        );
    }

    #[test]
    fn nobody_goes_for_a_disk_that_it_does_not_fill() {
        let disk = [("idle", 0, BYTES_MIN - 1, 0), ("writer", 9, BYTES_MIN, 0)];
        assert_eq!(order(Signal::Disk, &disk), ["writer"]);
        let inodes = [("idle", 0, INODES_MIN - 1, 0), ("writer", 9, INODES_MIN, 0)];
        assert_eq!(order(Signal::Inodes, &inodes), ["writer"]);
    }
}

//! Chooses the next pod to evict (Kubernetes, "Node-pressure Eviction", Pod selection for kubelet eviction). Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use model::kinds::priority_class::CRITICAL;
use model::quantity::Amount;

use crate::host::thresholds::{Availability, Signal, Threshold};

/// The smallest disk usage for which a pod is evicted. Even an idle pod uses up to this much, so its eviction is pointless. The kubelet
/// differs: it evicts such pods too, and therefore all pods if PersistentVolumeClaims or other files fill the disk.
const BYTES_MIN: u64 = 1 << 20;
/// The same limit for inodes.
const INODES_MIN: u64 = 256;

/// A running pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) uid: String,
    pub(super) priority: i32,
    /// Its usage of the resource under pressure.
    pub(super) uses: u64,
    pub(super) requests: u64,
}

/// A PersistentVolumeClaim that uses more than it requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OversizedClaim {
    /// NAMESPACE/NAME.
    pub(super) claim: String,
    pub(super) uses: u64,
    pub(super) requests: u64,
    /// Uids of the pods that mount it read-write.
    pub(super) writers: Vec<String>,
}

impl OversizedClaim {
    fn excess(&self) -> u64 {
        self.uses.saturating_sub(self.requests)
    }
}

/// A pod to evict, and the message for its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Victim {
    pub(super) uid: String,
    pub(super) message: String,
}

/// Chooses the next pod to evict. `baselines` keeps the first usage that was seen of each pod while the pressure lasts.
///
/// The writers of oversized claims are evicted first, the largest excess first. Their eviction frees nothing, so the node stays
/// under pressure. If their excess explains the shortage, other pods are not at fault: such a pod is evicted only if it is
/// filling the remaining space, that is, if it has grown by more than is still free.
pub(super) fn choose(
    threshold: &Threshold,
    supply: Availability,
    mut candidates: Vec<Candidate>,
    mut overuse: Vec<OversizedClaim>,
    baselines: &mut BTreeMap<String, u64>,
) -> Option<Victim> {
    overuse.sort_by_key(|volume| Reverse(volume.excess()));
    let mut without_excess = supply;
    for volume in &overuse {
        if !threshold.is_crossed(without_excess) {
            break;
        }
        let writers = candidates.iter().filter(|pod| volume.writers.contains(&pod.uid));
        if let Some(writer) = writers
            .filter(|pod| pod.priority < CRITICAL)
            .min_by_key(|pod| pod.priority)
        {
            return Some(describe_victim(threshold, writer, Some(volume)));
        }
        without_excess.free = without_excess.free.saturating_add(volume.excess());
    }
    let written_by = |uid: &str| -> Vec<&OversizedClaim> {
        let writes = |volume: &&OversizedClaim| volume.writers.iter().any(|writer| writer == uid);
        overuse.iter().filter(writes).collect()
    };
    if !threshold.is_crossed(without_excess) {
        let growth_max = supply.free.max(minimum_usage(threshold.signal));
        let mut current = BTreeMap::new();
        candidates.retain_mut(|pod| {
            let excess: u64 = written_by(&pod.uid).into_iter().map(OversizedClaim::excess).sum();
            pod.uses = pod.uses.saturating_add(excess);
            let baseline = baselines.get(&pod.uid).copied().unwrap_or(pod.uses);
            current.insert(pod.uid.clone(), baseline);
            (excess > 0 || pod.uses > pod.requests) && pod.uses.saturating_sub(baseline) > growth_max
        });
        *baselines = current;
    }
    let pod = highest_ranked_candidate(threshold.signal, candidates)?;
    Some(describe_victim(
        threshold,
        &pod,
        written_by(&pod.uid).first().copied(),
    ))
}

/// The smallest usage that makes an eviction worthwhile.
fn minimum_usage(signal: Signal) -> u64 {
    match signal {
        Signal::Memory => 1,
        Signal::Disk => BYTES_MIN,
        Signal::Inodes => INODES_MIN,
    }
}

/// Ranks like the kubelet: pods above their request first, then by lowest priority, then by largest excess.
fn highest_ranked_candidate(signal: Signal, candidates: Vec<Candidate>) -> Option<Candidate> {
    let candidates = candidates.into_iter();
    let possible = candidates.filter(|pod| pod.priority < CRITICAL && pod.uses >= minimum_usage(signal));
    possible.min_by_key(|pod| {
        let above = i128::from(pod.uses) - i128::from(pod.requests);
        (above <= 0, pod.priority, Reverse(above))
    })
}

/// Builds the eviction message, which begins like the kubelet's. `volume` is the oversized claim that the pod writes to.
fn describe_victim(threshold: &Threshold, pod: &Candidate, volume: Option<&OversizedClaim>) -> Victim {
    let kib = |bytes: u64| {
        let rounded = i64::try_from(bytes.div_ceil(1 << 10) << 10).unwrap_or(i64::MAX);
        Amount::from_units(rounded).format_binary()
    };
    let usage = |uses: u64, requests: u64| match threshold.signal {
        Signal::Inodes => format!("had {uses} files"),
        Signal::Memory | Signal::Disk => format!("used {} and requests {}", kib(uses), kib(requests)),
    };
    let cause = match volume {
        None => usage(pod.uses, pod.requests),
        Some(volume) => format!(
            "writes to the PersistentVolumeClaim {}, which {}. The claim's data is kept",
            volume.claim,
            usage(volume.uses, volume.requests)
        ),
    };
    let resource = threshold.signal.resource();
    Victim {
        uid: pod.uid.clone(),
        message: format!("The node was low on resource: {resource}. Its {threshold}; the pod {cause}."),
    }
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
        while let Some(victim) = highest_ranked_candidate(signal, left.clone()) {
            left.retain(|pod| *pod != victim);
            order.push(victim.uid);
        }
        order
    }

    #[test]
    fn pods_are_ranked_by_exceeding_requests_then_priority_then_excess() {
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

    /// Chooses on a disk that needs 100 MiB free. Pods are (uid, usage), claims are (writer, excess); all sizes are in MiB.
    fn chosen(
        free: u64,
        pods: &[(&str, u64)],
        claims: &[(&str, u64)],
        baselines: &mut BTreeMap<String, u64>,
    ) -> Option<String> {
        let candidates = pods.iter().map(|(uid, uses)| Candidate {
            uid: (*uid).to_owned(),
            priority: 0,
            uses: uses << 20,
            requests: 0,
        });
        let overuse = claims.iter().map(|(writer, excess)| OversizedClaim {
            claim: format!("default/{writer}"),
            uses: (excess + 1) << 20,
            requests: 1 << 20,
            writers: vec![(*writer).to_owned()],
        });
        let supply = Availability {
            free: free << 20,
            total: 1 << 30,
        };
        let threshold = "nodefs.available<100Mi".parse().unwrap();
        choose(
            &threshold,
            supply,
            candidates.collect(),
            overuse.collect(),
            baselines,
        )
        .map(|victim| victim.uid)
    }

    #[test]
    fn only_growing_pods_are_evicted_if_a_claim_explains_the_shortage() {
        let claims = [("slightly-over", 2), ("writer", 500)];
        let mut baselines = BTreeMap::new();
        let mut round = |free, pods: &[_]| chosen(free, pods, &claims, &mut baselines);
        let all = [("innocent", 50), ("slightly-over", 0), ("writer", 0)];
        assert_eq!(round(40, &all).as_deref(), Some("writer"));
        assert_eq!(round(40, &all[..2]), None);
        assert_eq!(round(30, &[("innocent", 60)]), None);
        assert_eq!(round(10, &[("innocent", 80)]).as_deref(), Some("innocent"));
    }

    #[test]
    fn eviction_continues_if_an_oversized_claim_does_not_explain_the_shortage() {
        let victim = chosen(40, &[("greedy", 700)], &[("evicted", 5)], &mut BTreeMap::new());
        assert_eq!(victim.as_deref(), Some("greedy"));
    }

    #[test]
    fn idle_pods_are_not_evicted_for_disk_pressure() {
        let disk = [("idle", 0, BYTES_MIN - 1, 0), ("writer", 9, BYTES_MIN, 0)];
        assert_eq!(order(Signal::Disk, &disk), ["writer"]);
        let inodes = [("idle", 0, INODES_MIN - 1, 0), ("writer", 9, INODES_MIN, 0)];
        assert_eq!(order(Signal::Inodes, &inodes), ["writer"]);
    }
}

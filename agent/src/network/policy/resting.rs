//! Withholds the addresses of deleted pods from reuse while some node's policies may still admit them, or its Services may still
//! send clients there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::objects::Services;

/// Longest wait for other nodes. A hung node loses its lease shortly afterwards.
const NODES_MAX: Duration = Duration::from_secs(5);

/// Tracks which of this node's addresses other nodes may still refer to.
#[derive(Debug, Default)]
pub(super) struct Resting {
    /// The last revision that was received.
    revision: u64,
    /// Addresses that policy rules select, or whose pods are terminating.
    meant: BTreeSet<Ipv4Addr>,
    /// Pods that were deleted without a terminating phase.
    gone: BTreeMap<String, (Ipv4Addr, String)>,
    /// Released addresses, with the revision that released each and its time of arrival.
    left: BTreeMap<Ipv4Addr, (u64, Instant)>,
}

impl Resting {
    /// Applies a new revision.
    pub(super) fn follow(&mut self, told: &Services, node: &str, now: Instant) {
        if std::mem::replace(&mut self.revision, told.revision) == told.revision {
            return;
        }
        let meant = told.policies.on(node).flat_map(|pods| &pods.addresses);
        let meant = meant.map(|bits| Ipv4Addr::from_bits(*bits));
        // This includes addresses of other nodes, which are harmless because this node never assigns them.
        let meant: BTreeSet<Ipv4Addr> = meant.chain(told.ending.values().copied()).collect();
        let went = told.gone.iter();
        let went = went.filter(|(key, pod)| self.gone.get(*key) != Some(pod));
        let went = went.map(|(_, (address, _))| *address);
        let left = self.meant.difference(&meant).copied().chain(went);
        self.left
            .extend(left.map(|address| (address, (told.revision, now))));
        self.gone.clone_from(&told.gone);
        self.left.retain(|address, (_, since)| {
            !meant.contains(address) && now.saturating_duration_since(*since) < NODES_MAX
        });
        self.meant = meant;
    }

    /// Returns the addresses that must not be reused yet. `settled` is the revision that all nodes have reached.
    pub(super) fn addresses(&self, settled: u64, now: Instant) -> BTreeSet<Ipv4Addr> {
        let rests = |(revision, since): &(u64, Instant)| {
            *revision > settled && now.saturating_duration_since(*since) < NODES_MAX
        };
        let left = self.left.iter().filter(|(_, left)| rests(left));
        let left = left.map(|(address, _)| *address);
        self.meant.iter().copied().chain(left).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rpc::v1::SelectedPods;

    use super::*;
    use crate::objects::Policies;

    #[test]
    fn an_address_rests_until_all_nodes_have_heard_that_its_pod_is_gone() {
        let told = |last: &[u32], revision| {
            let pods = |node: &str, addresses| {
                let pods = SelectedPods {
                    node: node.to_owned(),
                    addresses,
                    ..SelectedPods::default()
                };
                (format!("Selection/x/{node}"), Arc::new(pods))
            };
            let own = last.iter().map(|last| 0x0af4_0100 + last).collect();
            let policies = Policies {
                selections: [("Selection/x".to_owned(), Arc::default())].into(),
                selected: [pods("n1", own), pods("n2", vec![0x0af4_0202])].into(),
                ..Policies::default()
            };
            Services {
                revision,
                policies: Arc::new(policies),
                ..Services::default()
            }
        };
        let at = |last: u8| Ipv4Addr::new(10, 244, 1, last);
        let mut resting = Resting::default();
        let now = Instant::now();
        resting.follow(&told(&[2, 3], 5), "n1", now);
        assert_eq!(resting.addresses(5, now), [at(2), at(3)].into());
        resting.follow(&told(&[3], 7), "n1", now);
        assert_eq!(resting.addresses(6, now), [at(2), at(3)].into());
        assert_eq!(resting.addresses(7, now), [at(3)].into());
        assert_eq!(
            resting.addresses(6, now + NODES_MAX),
            [at(3)].into(),
            "a node hangs"
        );
    }

    #[test]
    fn an_address_rests_until_all_nodes_have_forgotten_the_connections_to_it() {
        let [ending, gone] = [2, 3].map(|last| Ipv4Addr::new(10, 244, 1, last));
        let mut resting = Resting::default();
        let now = Instant::now();
        let mut told = Services {
            revision: 5,
            ending: [("Pod/default/a".to_owned(), ending)].into(),
            ..Services::default()
        };
        resting.follow(&told, "n1", now);
        assert_eq!(
            resting.addresses(5, now),
            [ending].into(),
            "the pod is terminating"
        );
        told.revision = 8;
        told.ending.clear();
        told.gone
            .insert("Gone/10.244.1.3".to_owned(), (gone, "uid".to_owned()));
        resting.follow(&told, "n1", now);
        assert_eq!(resting.addresses(7, now), [ending, gone].into());
        assert_eq!(resting.addresses(8, now), BTreeSet::new());
    }
}

//! Withholds the addresses of deleted pods from reuse while some node's policies may still admit them, or its Services may still
//! send clients there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::items::ClusterItems;

/// Longest wait for other nodes. A hung node loses its lease shortly afterwards.
const QUARANTINE_MAX: Duration = Duration::from_secs(5);

/// Tracks which of this node's addresses other nodes may still refer to.
#[derive(Debug, Default)]
pub(super) struct AddressQuarantine {
    /// The last revision that was received.
    revision: u64,
    /// Addresses that policy rules select, or whose pods are terminating.
    referenced: BTreeSet<Ipv4Addr>,
    /// Pods that were deleted without a terminating phase.
    force_deleted: BTreeMap<String, (Ipv4Addr, String)>,
    /// Released addresses, with the revision that released each and its time of arrival.
    released: BTreeMap<Ipv4Addr, (u64, Instant)>,
}

impl AddressQuarantine {
    /// Applies a new revision.
    pub(super) fn update(&mut self, services: &ClusterItems, node: &str, now: Instant) {
        if std::mem::replace(&mut self.revision, services.revision) == services.revision {
            return;
        }
        let referenced = services
            .policies
            .pods_on_node(node)
            .flat_map(|pods| &pods.addresses);
        let referenced = referenced.map(|bits| Ipv4Addr::from_bits(*bits));
        // This includes addresses of other nodes, which are harmless because this node never assigns them.
        let referenced: BTreeSet<Ipv4Addr> = referenced
            .chain(services.terminating_pods.values().copied())
            .collect();
        let force_deleted = services.deleted_pods.iter();
        let force_deleted = force_deleted.filter(|(key, pod)| self.force_deleted.get(*key) != Some(pod));
        let force_deleted = force_deleted.map(|(_, (address, _))| *address);
        let released = self
            .referenced
            .difference(&referenced)
            .copied()
            .chain(force_deleted);
        self.released
            .extend(released.map(|address| (address, (services.revision, now))));
        self.force_deleted.clone_from(&services.deleted_pods);
        self.released.retain(|address, (_, since)| {
            !referenced.contains(address) && now.saturating_duration_since(*since) < QUARANTINE_MAX
        });
        self.referenced = referenced;
    }

    /// Returns the addresses that must not be reused yet. `settled` is the revision that all nodes have reached.
    pub(super) fn addresses(&self, settled: u64, now: Instant) -> BTreeSet<Ipv4Addr> {
        let is_withheld = |(revision, since): &(u64, Instant)| {
            *revision > settled && now.saturating_duration_since(*since) < QUARANTINE_MAX
        };
        let released = self.released.iter().filter(|(_, released)| is_withheld(released));
        let released = released.map(|(address, _)| *address);
        self.referenced.iter().copied().chain(released).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rpc::v1::SelectedPods;

    use super::*;
    use crate::items::Policies;

    #[test]
    fn address_is_withheld_until_all_nodes_update_their_policies() {
        let services = |last: &[u32], revision| {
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
            ClusterItems {
                revision,
                policies: Arc::new(policies),
                ..ClusterItems::default()
            }
        };
        let at = |last: u8| Ipv4Addr::new(10, 244, 1, last);
        let mut quarantine = AddressQuarantine::default();
        let now = Instant::now();
        quarantine.update(&services(&[2, 3], 5), "n1", now);
        assert_eq!(quarantine.addresses(5, now), [at(2), at(3)].into());
        quarantine.update(&services(&[3], 7), "n1", now);
        assert_eq!(quarantine.addresses(6, now), [at(2), at(3)].into());
        assert_eq!(quarantine.addresses(7, now), [at(3)].into());
        assert_eq!(
            quarantine.addresses(6, now + QUARANTINE_MAX),
            [at(3)].into(),
            "a node hangs"
        );
    }

    #[test]
    fn address_is_withheld_until_all_nodes_flush_conntrack() {
        let [ending, gone] = [2, 3].map(|last| Ipv4Addr::new(10, 244, 1, last));
        let mut quarantine = AddressQuarantine::default();
        let now = Instant::now();
        let mut services = ClusterItems {
            revision: 5,
            terminating_pods: [("Pod/default/a".to_owned(), ending)].into(),
            ..ClusterItems::default()
        };
        quarantine.update(&services, "n1", now);
        assert_eq!(
            quarantine.addresses(5, now),
            [ending].into(),
            "the pod is terminating"
        );
        services.revision = 8;
        services.terminating_pods.clear();
        services
            .deleted_pods
            .insert("Gone/10.244.1.3".to_owned(), (gone, "uid".to_owned()));
        quarantine.update(&services, "n1", now);
        assert_eq!(quarantine.addresses(7, now), [ending, gone].into());
        assert_eq!(quarantine.addresses(8, now), BTreeSet::new());
    }
}

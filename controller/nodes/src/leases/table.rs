//! The leader's record of the leases that nodes may hold. The caller supplies the time.
//!
//! Each renewal is recorded with its own duration, so a change of the cluster's lease does not affect the leases that were granted before.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use reconcile::{CLOCK_DRIFT_DIVISOR, Lease, NodeLiveness};
use tokio::time::Instant;

/// The end of all leases that one node may hold.
#[derive(Clone, Copy, Debug)]
struct Entry {
    expiry: Instant,
    /// The expiry on a node with the slowest possible clock.
    latest_expiry: Instant,
    /// Whether the node has sent a heartbeat in this term. If not, it may be alive and hold a lease from the previous leader.
    has_heartbeat: bool,
}

impl Entry {
    fn new(start: Instant, lease: Duration) -> Self {
        Self {
            expiry: start + lease,
            latest_expiry: start + lease + lease / CLOCK_DRIFT_DIVISOR,
            has_heartbeat: false,
        }
    }

    /// Adds a lease. As in a pod's monitor, a shorter lease does not replace a longer one.
    fn extend(&mut self, other: Self) {
        self.expiry = self.expiry.max(other.expiry);
        self.latest_expiry = self.latest_expiry.max(other.latest_expiry);
    }
}

/// The leases of one term.
#[derive(Debug)]
pub(super) struct LeaseTable {
    /// When this member became the leader.
    began: Instant,
    /// Whether a snapshot was taken in this term. Nodes that appear after the first snapshot have joined since.
    pub(super) was_queried: bool,
    nodes: BTreeMap<String, Entry>,
    /// The nodes that were not lost at the first snapshot. They may still hold a lease from the previous leader.
    pub(super) inherited: BTreeSet<String>,
}

impl LeaseTable {
    pub(super) fn new(began: Instant) -> Self {
        Self {
            began,
            was_queried: false,
            nodes: BTreeMap::new(),
            inherited: BTreeSet::new(),
        }
    }

    /// Records heartbeats. Returns whether any node has become live.
    pub(super) fn renew(&mut self, nodes: Vec<String>, lease: Duration, now: Instant) -> bool {
        let renewal = Entry::new(now, lease);
        let mut became_live = false;
        for node in nodes {
            let entry = self.nodes.entry(node).or_insert(renewal);
            became_live |= !entry.has_heartbeat || entry.expiry <= now;
            entry.extend(renewal);
            entry.has_heartbeat = true;
        }
        became_live
    }

    /// Returns the leases of `nodes` and forgets all other nodes. `longest` is the longest lease that a node may hold. A node without a
    /// heartbeat in this term is omitted until it has had that time to send one.
    pub(super) fn snapshot<'a>(
        &mut self,
        longest: Duration,
        nodes: impl Iterator<Item = &'a str>,
        now: Instant,
        now_ms: i64,
    ) -> NodeLiveness {
        let is_first = !std::mem::replace(&mut self.was_queried, true);
        let assumed = Entry::new(if is_first { self.began } else { now }, longest);
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let mut current = BTreeMap::new();
        let mut liveness = NodeLiveness::default();
        for name in nodes {
            let mut entry = *self.nodes.get(name).unwrap_or(&assumed);
            if is_first {
                entry.extend(assumed); // the previous leader's lease may outlast a renewal of this term
            }
            current.insert(name.to_owned(), entry);
            let lease = match now.checked_duration_since(entry.expiry).map(millis) {
                None if entry.has_heartbeat => Lease::Live,
                None => continue,
                Some(past_ms) => Lease::Lost {
                    since: now_ms.saturating_sub(past_ms),
                    past_ms,
                    drift_ms: millis(entry.latest_expiry - entry.expiry),
                },
            };
            liveness.leases.insert(name.to_owned(), lease);
        }
        self.nodes = current;
        liveness
    }

    /// Returns the nodes that may hold a lease from this leader or the previous one.
    pub(super) fn holders(&self, now: Instant) -> impl Iterator<Item = &str> {
        let holders = self.nodes.iter().filter(move |(node, entry)| {
            now < entry.expiry && (entry.has_heartbeat || self.inherited.contains(*node))
        });
        holders.map(|(node, _)| node.as_str())
    }

    /// Returns when the next lease expires.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Instant> {
        let ends = self.nodes.values().map(|entry| entry.expiry);
        ends.filter(|end| *end > now).min()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: i64 = 1_700_000_000_000;
    const LEASE: Duration = Duration::from_secs(6);

    /// A leader's table with a manual clock.
    struct Leader {
        table: LeaseTable,
        now: Instant,
    }

    impl Leader {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                table: LeaseTable::new(now),
                now,
            }
        }

        fn renew(&mut self, node: &str) -> bool {
            self.table.renew(vec![node.to_owned()], LEASE, self.now)
        }

        fn snapshot(&mut self, nodes: &[&str]) -> BTreeMap<String, Lease> {
            self.table
                .snapshot(LEASE, nodes.iter().copied(), self.now, NOW_MS)
                .leases
        }

        fn advance(&mut self, millis: u64) {
            self.now += Duration::from_millis(millis);
        }
    }

    const BOTH: &[&str] = &["n1", "n2"];

    #[test]
    fn new_leader_waits_full_lease_before_marking_node_lost() {
        let mut leader = Leader::new();
        leader.advance(5999);
        leader.renew("n1");
        assert_eq!(leader.snapshot(BOTH), [("n1".to_owned(), Lease::Live)].into());
        leader.advance(1);
        let lost = Lease::Lost {
            since: NOW_MS,
            past_ms: 0,
            drift_ms: 1500,
        };
        let expected = [("n1".to_owned(), Lease::Live), ("n2".to_owned(), lost)];
        assert_eq!(leader.snapshot(BOTH), expected.into());
    }

    #[test]
    fn lease_expires_without_heartbeats_and_the_next_one_renews_it() {
        let mut leader = Leader::new();
        assert!(leader.renew("n1"));
        leader.advance(2000);
        assert!(!leader.renew("n1"), "it was live before");
        assert_eq!(leader.table.next_expiry(leader.now), Some(leader.now + LEASE));
        leader.advance(6500);
        let lost = Lease::Lost {
            since: NOW_MS - 500,
            past_ms: 500,
            drift_ms: 1500,
        };
        assert_eq!(leader.snapshot(BOTH)["n1"], lost);
        assert_eq!(leader.snapshot(&["n1"]).len(), 1);
        assert_eq!(leader.table.next_expiry(leader.now), None);
        assert!(leader.renew("n1"));
        assert_eq!(leader.snapshot(BOTH)["n1"], Lease::Live);
    }

    #[test]
    fn new_node_gets_a_full_lease_for_its_first_heartbeat() {
        let mut leader = Leader::new();
        leader.renew("n1");
        assert_eq!(leader.snapshot(&["n1"]).len(), 1);
        for _ in 0..5 {
            leader.advance(2000);
            leader.renew("n1");
        }
        assert!(!leader.snapshot(BOTH).contains_key("n2"));
        leader.advance(5999);
        assert!(!leader.snapshot(BOTH).contains_key("n2"));
        leader.advance(1);
        assert!(matches!(leader.snapshot(BOTH)["n2"], Lease::Lost { .. }));
        assert!(!leader.snapshot(&["n1"]).contains_key("n2"), "it was deleted");
    }

    #[test]
    fn shorter_renewals_end_neither_a_longer_lease_nor_its_drift() {
        let mut leader = Leader::new();
        leader.table.renew(vec!["n1".to_owned()], 30 * LEASE, leader.now);
        leader.renew("n1");
        leader.advance(179_000);
        assert_eq!(leader.snapshot(BOTH)["n1"], Lease::Live);
        leader.renew("n1");
        leader.advance(6000);
        let lost = Lease::Lost {
            since: NOW_MS,
            past_ms: 0,
            drift_ms: 225_000 - 185_000,
        };
        assert_eq!(leader.snapshot(BOTH)["n1"], lost);
    }

    #[test]
    fn heartbeat_before_the_first_snapshot_does_not_end_an_inherited_lease() {
        let mut leader = Leader::new();
        leader.table.renew(vec!["n1".to_owned()], LEASE / 2, leader.now);
        leader.advance(5999);
        assert_eq!(leader.snapshot(BOTH)["n1"], Lease::Live);
    }

    #[test]
    fn longer_lease_does_not_revive_a_lost_node() {
        let mut leader = Leader::new();
        leader.renew("n1");
        leader.advance(7000);
        let before = leader.snapshot(BOTH);
        let after = leader
            .table
            .snapshot(10 * LEASE, BOTH.iter().copied(), leader.now, NOW_MS);
        assert_eq!(after.leases, before);
    }

    proptest! {
        #[test]
        fn a_node_is_lost_exactly_when_it_was_silent_for_a_lease(beats in prop::collection::vec(0_u64..9000, 0..12)) {
            let began = Instant::now();
            let mut table = LeaseTable::new(began);
            let mut now = began;
            let mut last = None;
            for pause in beats {
                now += Duration::from_millis(pause);
                let since = last.unwrap_or(began);
                let lease = table.snapshot(LEASE, ["n1"].into_iter(), now, NOW_MS).leases.get("n1").copied();
                match lease {
                    None => prop_assert!(last.is_none() && now < began + LEASE),
                    Some(Lease::Live) => prop_assert!(last.is_some() && now < since + LEASE),
                    Some(Lease::Lost { past_ms, .. }) => {
                        let past = Duration::from_millis(u64::try_from(past_ms).unwrap());
                        prop_assert_eq!(since + LEASE + past, now);
                    }
                }
                prop_assert_eq!(table.renew(vec!["n1".to_owned()], LEASE, now), lease != Some(Lease::Live));
                last = Some(now);
            }
        }
    }
}

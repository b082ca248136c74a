//! Chooses a pod's user id range, address and SELinux categories. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Range;

use ipnet::Ipv4Net;
use runtime::spec::IdRange;

use super::{LedgerError, Slot};

/// The first user id of pods. It is above the ids of users, subordinate ids (/etc/subuid starts at 100,000) and systemd's dynamic
/// users.
const IDS_BEGIN: u32 = 1_000_000_000;
/// The number of user ids in one pod's range.
pub(super) const IDS_PER_POD: u32 = 65_536;
/// The maximum number of ledgers on one machine. `ctl dev up` creates at most 100 nodes.
pub(super) const PARTITIONS: u32 = 128;
/// The id ranges of one ledger: twice the pods of a full node, to allow for terminating pods.
const RANGES_PER_PARTITION: u32 = 256;
const _: () = assert!(
    (IDS_BEGIN as u64) + (PARTITIONS as u64) * (RANGES_PER_PARTITION as u64) * (IDS_PER_POD as u64)
        < u32::MAX as u64,
    "u32::MAX is the kernel's invalid id"
);
/// SELinux categories: c0 to c1023.
const CATEGORIES: u32 = 1024;
/// The number of pairs of two different SELinux categories.
const PAIRS: u32 = CATEGORIES * (CATEGORIES - 1) / 2;

/// The resources that a pod needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotRequest {
    /// The pod needs its own range of user ids.
    pub ids: bool,
    /// The pod needs an IP address.
    pub address: bool,
    /// The pod needs a pair of SELinux categories.
    pub categories: bool,
}

/// The resources that this ledger may allocate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pool {
    /// The indices of the user id ranges in this pool.
    ranges: Range<u32>,
    /// The indices of the SELinux category pairs in this pool.
    pairs: Range<u32>,
}

impl Pool {
    /// Returns one of the machine's `PARTITIONS` equal partitions.
    pub(super) fn for_partition(part: u32) -> Self {
        assert!(part < PARTITIONS, "the partition number is out of range");
        let pairs = PAIRS / PARTITIONS;
        Self {
            ranges: part * RANGES_PER_PARTITION..(part + 1) * RANGES_PER_PARTITION,
            pairs: part * pairs..(part + 1) * pairs,
        }
    }
}

/// The resources that other pods hold.
#[derive(Debug, Default)]
pub(super) struct UsedResources {
    starts: BTreeSet<u32>,
    addresses: BTreeSet<Ipv4Addr>,
    categories: BTreeSet<(u16, u16)>,
}

impl UsedResources {
    /// Starts with the addresses that are free but must not be reused yet.
    pub(super) fn with_quarantined(addresses: BTreeSet<Ipv4Addr>) -> Self {
        Self {
            addresses,
            ..Self::default()
        }
    }

    pub(super) fn overlaps(&self, slot: &Slot) -> bool {
        slot.ids.is_some_and(|ids| self.starts.contains(&ids.start))
            || slot
                .address
                .is_some_and(|address| self.addresses.contains(&address))
            || slot
                .categories
                .is_some_and(|pair| self.categories.contains(&pair))
    }

    pub(super) fn add(&mut self, slot: &Slot) {
        self.starts.extend(slot.ids.map(|ids| ids.start));
        self.addresses.extend(slot.address);
        self.categories.extend(slot.categories);
    }
}

/// Returns `have` with the missing resources of `want` added. `last` is the number of the last allocated address; its new value is
/// returned too.
pub(super) fn allocate(
    have: Slot,
    want: SlotRequest,
    taken: &UsedResources,
    pool: &Pool,
    preferred: Option<IdRange>,
    range: Option<Ipv4Net>,
    last: u32,
) -> Result<(Slot, u32), LedgerError> {
    let mut slot = have;
    let mut last = last;
    if want.ids && slot.ids.is_none() {
        slot.ids = Some(choose_ids(taken, pool, preferred)?);
    }
    if want.address {
        let range = range.ok_or(LedgerError::NoRange)?;
        // An address outside the range belongs to a cluster that the node has left.
        if !slot.address.is_some_and(|address| range.contains(&address)) {
            let (address, number) = choose_address(range, &taken.addresses, last)?;
            slot.address = Some(address);
            last = number;
        }
    }
    if want.categories && slot.categories.is_none() {
        let free = pool
            .pairs
            .clone()
            .map(category_pair)
            .find(|pair| !taken.categories.contains(pair));
        slot.categories = Some(free.ok_or(LedgerError::Exhausted {
            what: "pair of SELinux categories",
        })?);
    }
    Ok((slot, last))
}

/// Returns the preferred range if it is free. Otherwise returns the lowest free range, so that cached layers with shifted owners are
/// reused.
pub(super) fn choose_ids(
    taken: &UsedResources,
    pool: &Pool,
    preferred: Option<IdRange>,
) -> Result<IdRange, LedgerError> {
    let all = pool.ranges.clone().map(|number| IdRange {
        start: IDS_BEGIN + number * IDS_PER_POD,
        count: IDS_PER_POD,
    });
    let free = all.filter(|ids| !taken.starts.contains(&ids.start));
    free.min_by_key(|ids| Some(*ids) != preferred)
        .ok_or(LedgerError::Exhausted {
            what: "range of user ids",
        })
}

/// Returns the next free address after the last one. This delays the reuse of a freed address, which peers may still have cached.
fn choose_address(
    range: Ipv4Net,
    taken: &BTreeSet<Ipv4Addr>,
    last: u32,
) -> Result<(Ipv4Addr, u32), LedgerError> {
    let first = range.network().to_bits();
    // Offset 0 is the network address, offset 1 belongs to the bridge, and the last offset is the broadcast address.
    let end = range.broadcast().to_bits() - first;
    let usable = 2..end;
    let from = if usable.contains(&(last + 1)) { last + 1 } else { 2 };
    (from..end)
        .chain(2..from)
        .map(|number| (Ipv4Addr::from_bits(first + number), number))
        .find(|(address, _)| !taken.contains(address))
        .ok_or(LedgerError::Exhausted { what: "address" })
}

/// Returns the pair of categories with this index, the smaller category first.
fn category_pair(number: u32) -> (u16, u16) {
    let mut rest = number;
    for small in 0..CATEGORIES - 1 {
        let row = CATEGORIES - 1 - small;
        if rest < row {
            return (small as u16, (small + 1 + rest) as u16); // below 1024
        }
        rest -= row;
    }
    unreachable!("{number} is below the number of pairs")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ALL: SlotRequest = SlotRequest {
        ids: true,
        address: true,
        categories: true,
    };

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn category_pairs_are_distinct_and_ordered() {
        let all: BTreeSet<(u16, u16)> = (0..PAIRS).map(category_pair).collect();
        assert_eq!(all.len(), PAIRS as usize);
        assert!(all.iter().all(|(a, b)| a < b && *b < 1024));
    }

    #[test]
    fn partitions_do_not_overlap() {
        for part in 1..PARTITIONS {
            let (before, this) = (Pool::for_partition(part - 1), Pool::for_partition(part));
            assert_eq!(before.ranges.end, this.ranges.start);
            assert_eq!(before.pairs.end, this.pairs.start);
        }
        assert!(Pool::for_partition(PARTITIONS - 1).pairs.end <= PAIRS);
    }

    #[test]
    fn first_allocation_matches_the_documented_values() {
        let (slot, _) = allocate(
            Slot::default(),
            ALL,
            &UsedResources::default(),
            &Pool::for_partition(0),
            None,
            Some(net("10.244.1.0/24")),
            0,
        )
        .unwrap();
        assert_eq!(
            slot.ids,
            Some(IdRange {
                start: 1_000_000_000,
                count: 65_536
            })
        );
        assert_eq!(slot.address, Some(Ipv4Addr::new(10, 244, 1, 2)));
        assert_eq!(slot.categories, Some((0, 1)));
    }

    #[test]
    fn an_address_of_another_range_is_replaced() {
        let have = Slot {
            address: Some(Ipv4Addr::new(10, 1, 0, 5)),
            ..Slot::default()
        };
        let want = SlotRequest {
            address: true,
            ..SlotRequest::default()
        };
        let range = Some(net("10.244.1.0/24"));
        let (slot, _) = allocate(
            have,
            want,
            &UsedResources::default(),
            &Pool::for_partition(0),
            None,
            range,
            0,
        )
        .unwrap();
        assert_eq!(slot.address, Some(Ipv4Addr::new(10, 244, 1, 2)));
    }

    #[test]
    fn addresses_are_allocated_round_robin() {
        let range = net("10.0.0.0/29"); // 2 to 6 are for pods
        let mut last = 0;
        let mut seen = Vec::new();
        for _ in 0..6 {
            let (address, number) = choose_address(range, &BTreeSet::new(), last).unwrap();
            seen.push(address.octets()[3]);
            last = number;
        }
        assert_eq!(seen, [2, 3, 4, 5, 6, 2]);
    }

    #[test]
    fn a_range_without_hosts_is_exhausted_at_once() {
        for text in ["10.0.0.0/30", "10.0.0.0/31", "10.0.0.0/32"] {
            let found =
                choose_address(net(text), &BTreeSet::new(), 0).map(|(address, _)| address.octets()[3]);
            match text {
                "10.0.0.0/30" => assert_eq!(found.unwrap(), 2),
                _ => assert!(matches!(found, Err(LedgerError::Exhausted { .. })), "{text}"),
            }
        }
    }

    proptest! {
        #[test]
        fn no_resource_is_allocated_twice(
            steps in prop::collection::vec((0u8..40, any::<bool>(), any::<[bool; 3]>()), 1..300)
        ) {
            let pool = Pool::for_partition(3);
            let range = Some(net("10.0.7.0/27"));
            let mut held: std::collections::BTreeMap<u8, Slot> = std::collections::BTreeMap::new();
            let mut last = 0;
            for (pod, keep, [ids, address, categories]) in steps {
                if !keep {
                    held.remove(&pod);
                    continue;
                }
                let want = SlotRequest { ids, address, categories };
                let have = held.get(&pod).copied().unwrap_or_default();
                let mut taken = UsedResources::default();
                held.iter().filter(|(other, _)| **other != pod).for_each(|(_, slot)| taken.add(slot));
                // A preferred range is never allocated if another pod holds it or if it is outside the pool.
                let preferred = held.values().find_map(|slot: &Slot| slot.ids).or(Some(IdRange { start: 1, count: IDS_PER_POD }));
                match allocate(have, want, &taken, &pool, preferred, range, last) {
                    Ok((slot, number)) => {
                        last = number;
                        prop_assert!(have.ids.is_none() || have.ids == slot.ids);
                        prop_assert!(have.address.is_none() || have.address == slot.address);
                        prop_assert!(have.categories.is_none() || have.categories == slot.categories);
                        prop_assert!(!ids || slot.ids.is_some());
                        held.insert(pod, slot);
                    }
                    Err(LedgerError::Exhausted { what }) => prop_assert_eq!(what, "address"),
                    Err(error) => prop_assert!(false, "{error}"),
                }
                let mut all = UsedResources::default();
                held.values().for_each(|slot| all.add(slot));
                let count = |has: fn(&Slot) -> bool| held.values().filter(|slot| has(slot)).count();
                prop_assert_eq!(all.starts.len(), count(|slot| slot.ids.is_some()));
                prop_assert_eq!(all.addresses.len(), count(|slot| slot.address.is_some()));
                prop_assert_eq!(all.categories.len(), count(|slot| slot.categories.is_some()));
                for address in &all.addresses {
                    let last_byte = address.octets()[3];
                    prop_assert!((2..31).contains(&last_byte), "{}", address);
                }
            }
        }
    }
}

//! A set of IP addresses, written as a comma-separated list of addresses and CIDR ranges.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use crate::InvalidValue;
use crate::text::excerpt;

/// The maximum number of entries in one list. Published lists of a CDN or a cloud provider have a few hundred.
const ENTRIES_MAX: usize = 4_096;

/// A set of IP addresses. A lookup is a binary search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRanges {
    /// Disjoint and in ascending order, IPv4 before IPv6.
    ranges: Vec<IpNet>,
}

impl AddressRanges {
    /// Whether the set contains an address. An IPv4-mapped IPv6 address counts as its IPv4 address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let end = self.ranges.partition_point(|range| range.network() <= address);
        self.ranges[..end]
            .last()
            .is_some_and(|range| range.contains(&address))
    }

    /// Whether the set contains no address.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

impl FromStr for AddressRanges {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let entries = entries.take(ENTRIES_MAX + 1).map(parse_entry);
        let mut ranges = entries.collect::<Result<Vec<_>, _>>()?;
        if ranges.len() > ENTRIES_MAX {
            return Err(InvalidValue(format!(
                "must have at most {ENTRIES_MAX} entries: merge adjacent ranges"
            )));
        }
        // Two CIDR ranges are either disjoint or nested, and the outer one sorts first.
        ranges.sort_unstable_by_key(|range| (range.network(), range.prefix_len()));
        ranges.dedup_by(|next, kept| kept.contains(&*next));
        Ok(Self { ranges })
    }
}

fn parse_entry(entry: &str) -> Result<IpNet, String> {
    let range = entry.parse::<IpAddr>().map(IpNet::from);
    match range.or_else(|_| entry.parse::<IpNet>()) {
        Ok(range) if range.addr() != range.addr().to_canonical() => {
            Err(format!("`{entry}` is an IPv4-mapped address: write it as IPv4"))
        }
        Ok(range) => Ok(range.trunc()),
        Err(_) => Err(format!(
            "`{}` is not an IP address or a CIDR range: write a comma-separated list such as 192.0.2.0/24,2001:db8::1",
            excerpt(entry)
        )),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn families_are_separate_and_mapped_clients_count_as_ipv4() {
        let ranges: AddressRanges = "10.1.2.3/8,\n 192.0.2.7, 2001:db8::/32,".parse().unwrap();
        for (address, is_inside) in [
            ("10.255.0.1", true),
            ("::ffff:10.0.0.1", true),
            ("192.0.2.7", true),
            ("192.0.2.8", false),
            ("2001:db8::9", true),
            ("::a00:1", false),
        ] {
            assert_eq!(ranges.contains(address.parse().unwrap()), is_inside, "{address}");
        }
    }

    #[test]
    fn invalid_and_oversized_lists_are_rejected() {
        let oversized = "10.0.0.1,".repeat(ENTRIES_MAX + 1);
        for text in [
            "10.0.0.0/33",
            "example.com",
            "10.0.0.1 10.0.0.2",
            "::ffff:10.0.0.1",
            &oversized,
        ] {
            assert!(text.parse::<AddressRanges>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn lookup_equals_a_linear_search(entries in prop::collection::vec((any::<u8>(), 24..=32_u8), 0..12), last: u8) {
            let entries: Vec<String> = entries.iter().map(|(last, bits)| format!("10.0.0.{last}/{bits}")).collect();
            let address = IpAddr::from([10, 0, 0, last]);
            let is_inside = entries.iter().any(|entry| entry.parse::<IpNet>().unwrap().contains(&address));
            prop_assert_eq!(entries.join(",").parse::<AddressRanges>().unwrap().contains(address), is_inside);
        }
    }
}

//! Allocates one pod CIDR to each node.

use std::net::Ipv4Addr;

use proto::state::v1::ClusterSettings;

/// The default prefix length of a node's pod CIDR.
const NODE_PREFIX: u32 = 24;
/// The longest allowed prefix. A node's CIDR needs network, gateway and broadcast addresses, and some for pods.
const NODE_PREFIX_MAX: u32 = 28;

/// The division of the cluster's pod CIDR into node CIDRs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeCidrs {
    base: u32,
    node_prefix: u32,
    /// The number of node CIDRs.
    count: u64,
}

impl NodeCidrs {
    /// Divides the pod CIDR of the cluster settings. The error explains why the settings are invalid.
    pub(crate) fn from_settings(settings: &ClusterSettings) -> Result<NodeCidrs, String> {
        let text = &settings.pod_cidr;
        let Some((base, prefix)) = parse(text) else {
            return Err(format!("podCIDR `{text}` is not an IPv4 network"));
        };
        let node_prefix = if settings.node_prefix == 0 {
            NODE_PREFIX
        } else {
            settings.node_prefix
        };
        if node_prefix < prefix || node_prefix > NODE_PREFIX_MAX {
            return Err(format!(
                "nodePrefix {node_prefix} is not between podCIDR's {prefix} and {NODE_PREFIX_MAX}"
            ));
        }
        Ok(NodeCidrs {
            base,
            node_prefix,
            count: 1 << (node_prefix - prefix),
        })
    }

    /// Returns the first free CIDR; `None` if all are taken. `taken`: their first addresses, in ascending order.
    pub(crate) fn first_free(&self, taken: impl Iterator<Item = u32>) -> Option<String> {
        let mut free = 0;
        for index in taken.filter_map(|address| self.index_of(address)) {
            if index > free {
                break;
            }
            free = index + 1;
        }
        (free < self.count).then(|| self.cidr_at(free))
    }

    /// Whether this is one of the node CIDRs.
    pub(crate) fn contains(&self, text: &str) -> bool {
        let index = first_address(text).and_then(|address| self.index_of(address));
        index.is_some_and(|index| self.cidr_at(index) == text)
    }

    fn cidr_at(&self, index: u64) -> String {
        // Cannot overflow: `index` is below `count`, and the cluster's CIDR lies within 32 bits.
        let address = u64::from(self.base) + (index << (32 - self.node_prefix));
        let address = Ipv4Addr::from(u32::try_from(address).unwrap_or(u32::MAX));
        format!("{address}/{}", self.node_prefix)
    }

    fn index_of(&self, address: u32) -> Option<u64> {
        let index = u64::from(address.checked_sub(self.base)?) >> (32 - self.node_prefix);
        (index < self.count).then_some(index)
    }
}

/// Returns the first address of a CIDR; `None` if it is invalid.
pub(crate) fn first_address(range: &str) -> Option<u32> {
    parse(range).map(|(address, _)| address)
}

/// Parses an IPv4 network into address and prefix length. Prefix length 0 is rejected.
pub(crate) fn parse(text: &str) -> Option<(u32, u32)> {
    let (address, prefix) = text.split_once('/')?;
    let address = u32::from(address.parse::<Ipv4Addr>().ok()?);
    let prefix: u32 = prefix.parse().ok()?;
    if prefix == 0 || prefix > 32 {
        return None;
    }
    let host_bits = (1_u64 << (32 - prefix)) - 1;
    (u64::from(address) & host_bits == 0).then_some((address, prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(pod_cidr: &str, node_prefix: u32) -> Result<NodeCidrs, String> {
        NodeCidrs::from_settings(&ClusterSettings {
            pod_cidr: pod_cidr.to_owned(),
            node_prefix,
            ..Default::default()
        })
    }

    fn free(ranges: &NodeCidrs, taken: &[&str]) -> Option<String> {
        ranges.first_free(taken.iter().filter_map(|range| first_address(range)))
    }

    #[test]
    fn first_free_cidr_is_allocated() {
        let ranges = ranges("10.244.0.0/16", 0).unwrap();
        for (taken, expected) in [
            (&[][..], "10.244.0.0/24"),
            (&["10.244.1.0/24"][..], "10.244.0.0/24"),
            (&["10.244.0.0/24", "10.244.2.0/24"][..], "10.244.1.0/24"),
            (&["10.244.0.0/24", "10.244.1.0/24"][..], "10.244.2.0/24"),
            (
                &["10.1.0.0/24", "10.244.0.0/25", "10.244.0.128/25"][..],
                "10.244.1.0/24",
            ),
        ] {
            assert_eq!(free(&ranges, taken).unwrap(), expected, "{taken:?}");
        }
    }

    #[test]
    fn foreign_cidr_is_not_contained() {
        let ranges = ranges("10.244.0.0/16", 0).unwrap();
        assert!(ranges.contains("10.244.255.0/24"));
        for other in [
            "10.243.0.0/24",
            "10.245.0.0/24",
            "10.244.0.0/25",
            "10.244.0.0/16",
            "",
            "x",
        ] {
            assert!(!ranges.contains(other), "{other}");
        }
    }

    #[test]
    fn exhausted_cluster_cidr_allocates_nothing() {
        let ranges = ranges("10.0.0.0/23", 24).unwrap();
        assert_eq!(free(&ranges, &["10.0.0.0/24", "10.0.1.0/24"]), None);
    }

    #[test]
    fn invalid_cidrs_are_rejected() {
        for (cidr, prefix) in [
            ("10.0.0.0", 0),
            ("10.0.0.1/16", 0),
            ("10.0.0.0/25", 0),
            ("10.0.0.0/16", 31),
            ("::/64", 0),
            ("0.0.0.0/0", 8),
        ] {
            assert!(ranges(cidr, prefix).is_err(), "{cidr} {prefix}");
        }
    }
}

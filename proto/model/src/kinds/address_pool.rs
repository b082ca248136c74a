//! AddressPool: the IPv4 addresses that LoadBalancer Services get. The notations follow MetalLB's IPAddressPool.
//!
//! The rules that involve other objects, and the allocation, are in `state::kinds::address_pools`.

use std::fmt;
use std::net::Ipv4Addr;

use proto::v1::{AddressPool, AddressPoolSpec, AddressPoolStatus};

use super::service::is_special_address;
use super::workload::validate_label_selector;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::text::excerpt;
use crate::validate::Errors;
use crate::{InvalidValue, name};

/// The reason of a node's report that it has no working interface for a pool address.
pub const NO_INTERFACE: &str = "NoInterface";
/// Maximum number of addresses in a pool, a /20. It bounds the search for a free address, which runs in Raft's apply.
const ADDRESSES_MAX: u64 = 4096;
/// Maximum number of items in `spec.addresses`. Each is compared with the items of all pools.
const RANGES_MAX: usize = 64;
/// Maximum number of items in `spec.namespaces`, which every allocation searches.
const NAMESPACES_MAX: usize = 256;

/// Consecutive addresses, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    /// The lowest address.
    pub first: Ipv4Addr,
    /// The highest address.
    pub last: Ipv4Addr,
}

impl AddressRange {
    /// Parses `192.0.2.16/28`, `192.0.2.40-192.0.2.49` or `192.0.2.7`. The error is a message for the user.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        let invalid = || {
            InvalidValue(format!(
                "`{}` is not an IPv4 CIDR, range or address: write 192.0.2.16/28, 192.0.2.40-192.0.2.49 or 192.0.2.7",
                excerpt(text)
            ))
        };
        let address = |part: &str| part.trim().parse::<Ipv4Addr>().map_err(|_| invalid());
        let Some((base, prefix)) = text.split_once('/') else {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let (first, last) = (address(first)?, address(last)?);
            return match first <= last {
                true => Ok(Self { first, last }),
                false => Err(InvalidValue(format!(
                    "the range is reversed: write {last}-{first}"
                ))),
            };
        };
        let prefix = prefix.parse().ok().filter(|prefix| *prefix <= 32);
        let prefix: u32 = prefix.ok_or_else(invalid)?;
        let (first, host_bits) = (address(base)?, u32::MAX.checked_shr(prefix).unwrap_or(0));
        let network = Ipv4Addr::from_bits(first.to_bits() & !host_bits);
        if network != first {
            return Err(InvalidValue(format!(
                "{first} is not the first address of a /{prefix}: write {network}/{prefix}, or a range"
            )));
        }
        let last = Ipv4Addr::from_bits(first.to_bits() | host_bits);
        Ok(Self { first, last })
    }

    /// Whether the range includes this address.
    pub fn contains(self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Whether the two ranges have a common address.
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Returns the number of addresses.
    pub fn size(self) -> u64 {
        u64::from(self.last.to_bits() - self.first.to_bits()) + 1
    }

    /// Returns the addresses in ascending order.
    pub fn addresses(self) -> impl Iterator<Item = Ipv4Addr> {
        self.first..=self.last
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

/// Returns the ranges of a valid pool, in the order of `spec.addresses`.
pub fn ranges(pool: &AddressPool) -> impl Iterator<Item = AddressRange> {
    let texts = pool.spec.iter().flat_map(|spec| &spec.addresses);
    texts.filter_map(|text| AddressRange::parse(text).ok())
}

/// Whether a pool includes this address.
pub fn contains(pool: &AddressPool, address: Ipv4Addr) -> bool {
    ranges(pool).any(|range| range.contains(address))
}

/// Whether the pool serves Services that request neither an address nor a pool.
pub fn assigns_automatically(pool: &AddressPool) -> bool {
    pool.spec
        .as_ref()
        .is_some_and(|spec| spec.auto_assign != Some(false))
}

impl KindRules for AddressPool {
    const INFO: KindInfo = KindInfo {
        api_version: "networking.bulkhead.io/v1",
        plural: "addresspools",
        short_names: &[],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Foundation,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            spec.auto_assign.get_or_insert(true);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        validate_addresses(errors, &spec.addresses);
        if let Some(selector) = &spec.node_selector {
            validate_label_selector(errors, "spec.nodeSelector", selector);
        }
        validate_namespaces(errors, &spec.namespaces);
        if let Some(selector) = &spec.namespace_selector {
            validate_label_selector(errors, "spec.namespaceSelector", selector);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let none = AddressPoolSpec::default();
        let spec = self.spec.as_ref().unwrap_or(&none);
        let status = self.status.as_ref();
        vec![
            rules::name_cell(self),
            cell("ADDRESSES", spec.addresses.join(",")),
            cell("AUTO-ASSIGN", assigns_automatically(self)),
            cell("ASSIGNED", status.map_or(0, |status| status.assigned)),
            cell("AVAILABLE", status.map_or(0, |status| status.available)),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_without_conditions!(AddressPoolStatus);

fn validate_addresses(errors: &mut Errors, texts: &[String]) {
    let path = "spec.addresses";
    if texts.is_empty() {
        return errors.add_required(path, "list at least one CIDR, range or address");
    }
    if texts.len() > RANGES_MAX {
        return errors.add(
            path,
            format!("has {} items, the limit is {RANGES_MAX}", texts.len()),
        );
    }
    let mut valid: Vec<AddressRange> = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        match AddressRange::parse(text)
            .map_err(String::from)
            .and_then(|range| check_range(range, &valid))
        {
            Ok(range) => valid.push(range),
            Err(message) => errors.add(format!("{path}[{index}]"), message),
        }
    }
    let size: u64 = valid.iter().map(|range| range.size()).sum();
    if size > ADDRESSES_MAX {
        errors.add(
            path,
            format!("has {size} addresses, the limit is {ADDRESSES_MAX}"),
        );
    }
}

fn validate_namespaces(errors: &mut Errors, names: &[String]) {
    if names.len() > NAMESPACES_MAX {
        let message = format!(
            "has {} items, the limit is {NAMESPACES_MAX}: use namespaceSelector",
            names.len()
        );
        return errors.add("spec.namespaces", message);
    }
    for (index, namespace) in names.iter().enumerate() {
        if let Err(message) = name::validate_dns1123_label(namespace) {
            errors.add(format!("spec.namespaces[{index}]"), message);
        }
    }
}

fn check_range(range: AddressRange, earlier: &[AddressRange]) -> Result<AddressRange, String> {
    // Each block of special addresses is larger than a pool, so a range that touches one has an end in it.
    let is_special =
        |address: &Ipv4Addr| is_special_address(*address) || matches!(address.octets()[0], 0 | 240..);
    if let Some(address) = [range.first, range.last].into_iter().find(is_special) {
        return Err(format!(
            "{address} is a loopback, link-local, multicast or reserved address: use addresses of the nodes' network"
        ));
    }
    match earlier.iter().find(|other| other.overlaps(range)) {
        Some(other) => Err(format!("overlaps the earlier item {other}")),
        None => Ok(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_of(texts: &[&str]) -> Vec<String> {
        let mut errors = Errors::default();
        let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
        validate_addresses(&mut errors, &texts);
        errors.list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn every_notation_is_parsed() {
        for (text, range, size) in [
            ("192.0.2.16/28", "192.0.2.16-192.0.2.31", 16),
            ("192.0.2.7/32", "192.0.2.7", 1),
            ("192.0.2.7", "192.0.2.7", 1),
            ("192.0.2.250 - 192.0.3.1", "192.0.2.250-192.0.3.1", 8),
            ("0.0.0.0/0", "0.0.0.0-255.255.255.255", 1 << 32),
        ] {
            let parsed = AddressRange::parse(text).unwrap();
            assert_eq!((parsed.to_string().as_str(), parsed.size()), (range, size));
        }
        assert_eq!(errors_of(&["10.1.0.0/20"]), [""; 0]);
    }

    #[test]
    fn invalid_addresses_are_rejected_with_their_place() {
        let cases: [(&[&str], &str); 10] = [
            (&[], "spec.addresses: list at least one"),
            (&["192.0.2.1"; RANGES_MAX + 1], "spec.addresses: has 65 items"),
            (&["10.1.0.0/20", "10.2.0.1"], "spec.addresses: has 4097 addresses"),
            (&["2001:db8::/120"], "[0]: `2001:db8::/120` is not an IPv4"),
            (&["192.0.2.0/33"], "is not an IPv4"),
            (&["192.0.2.17/28"], "write 192.0.2.16/28"),
            (&["192.0.2.9-192.0.2.1"], "write 192.0.2.1-192.0.2.9"),
            (&["126.255.255.250-127.0.0.1"], "127.0.0.1 is a loopback"),
            (&["240.0.0.1"], "reserved address"),
            (&["192.0.2.0/28", "192.0.2.15"], "[1]: overlaps the earlier item"),
        ];
        for (texts, expected) in cases {
            let errors = errors_of(texts);
            assert!(
                errors.len() == 1 && errors[0].contains(expected),
                "{texts:?}: {errors:?}"
            );
        }
    }
}

//! Endpoints: the predecessor of EndpointSlice.

use proto::v1::Endpoints;

use super::endpoint_slice::{
    abbreviate_list, default_ports, validate_address, validate_hostname, validate_ports,
};
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;

/// Maximum number of addresses in one object. Kubernetes' controllers truncate at this number
/// (`endpoints.kubernetes.io/over-capacity`).
const ADDRESSES_MAX: usize = 1_000;

impl KindRules for Endpoints {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "endpoints",
        short_names: &["ep"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin, // as for EndpointSlices
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        for subset in &mut self.subsets {
            default_ports(&mut subset.ports);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let counts = self.subsets.iter();
        let count: usize = counts
            .map(|subset| subset.addresses.len() + subset.not_ready_addresses.len())
            .sum();
        if count > ADDRESSES_MAX {
            let message =
                format!("have {count} addresses, at most {ADDRESSES_MAX} are allowed: write EndpointSlices");
            return errors.add("subsets", message);
        }
        for (index, subset) in self.subsets.iter().enumerate() {
            let path = format!("subsets[{index}]");
            for (field, all) in [
                ("addresses", &subset.addresses),
                ("notReadyAddresses", &subset.not_ready_addresses),
            ] {
                for (index, one) in all.iter().enumerate() {
                    let path = format!("{path}.{field}[{index}]");
                    validate_address(errors, format!("{path}.ip"), &one.ip);
                    validate_hostname(errors, &path, &one.hostname);
                }
            }
            validate_ports(errors, &format!("{path}.ports"), &subset.ports);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let places = self.subsets.iter().flat_map(|subset| {
            let addresses = subset.addresses.iter();
            addresses.flat_map(|address| match subset.ports.is_empty() {
                true => vec![address.ip.clone()],
                false => {
                    let ports = subset.ports.iter();
                    ports
                        .map(|port| format!("{}:{}", address.ip, port.port))
                        .collect()
                }
            })
        });
        vec![
            rules::name_cell(self),
            cell("ENDPOINTS", abbreviate_list(places, "<none>")),
            rules::age_cell(self, now),
        ]
    }
}

//! Endpoints: the predecessor of EndpointSlice.

use proto::v1::Endpoints;

use super::endpoint_slice::{address, complete_ports, hostname, ports, some};
use crate::name;
use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;

/// Maximum number of addresses in one object. Kubernetes' controllers truncate at this number
/// (`endpoints.kubernetes.io/over-capacity`).
const ADDRESSES_MAX: usize = 1_000;

impl Rules for Endpoints {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "endpoints",
        short: &["ep"],
        categories: &[],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::ClusterAdmin, // as for EndpointSlices
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {
        for subset in &mut self.subsets {
            complete_ports(&mut subset.ports);
        }
    }

    fn check(&self, errors: &mut Errors) {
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
                    address(errors, format!("{path}.ip"), &one.ip);
                    hostname(errors, &path, &one.hostname);
                }
            }
            ports(errors, &format!("{path}.ports"), &subset.ports);
        }
    }

    fn check_change(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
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
            rules::name(self),
            cell("ENDPOINTS", some(places, "<none>")),
            rules::age(self, now),
        ]
    }
}

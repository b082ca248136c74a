//! The filter for host ports, which only one pod can use at a time.

use super::NodeInfo;
use super::reason::FilterFailure;
use crate::fields::quantity::HostPort;
use crate::record::Template;

pub(super) fn check(node: &NodeInfo, template: &Template) -> Option<FilterFailure> {
    let taken = |port: &HostPort| match node.ports_by_address {
        true => port.clone(),
        false => port.on_all_addresses(),
    };
    let mut ports = template.requests.ports.iter().map(taken);
    ports
        .find(|port| node.load.has_port_conflict(port))
        .map(FilterFailure::Port)
}

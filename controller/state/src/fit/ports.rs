//! The filter for host ports, which only one pod can use at a time.

use super::Slot;
use super::reason::Misfit;
use crate::quantity::HostPort;
use crate::record::Template;

pub(super) fn misfit(node: &Slot, template: &Template) -> Option<Misfit> {
    let taken = |port: &HostPort| match node.by_address {
        true => port.clone(),
        false => port.everywhere(),
    };
    let mut ports = template.requests.ports.iter().map(taken);
    ports.find(|port| node.load.excludes(port)).map(Misfit::Port)
}

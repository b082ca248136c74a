//! Checks the name, addresses, ports and clock of a host that is about to join. These checks need no installed program.

use ipnet::Ipv4Net;

use super::{Machine, checks};
use crate::facts::{Facts, HostFacts};
use crate::file::Role::{Agent, Controller};
use crate::file::{ClusterFile, InitSettings, Role};

/// A greater difference between clocks causes a warning, because new certificates and tokens may appear invalid.
const CLOCK_TOLERANCE_SECONDS: u64 = 60;
/// The controller's ports, each with the settings that can avoid a conflict.
const CONTROLLER_PORTS: [(u16, &[&str]); 4] = [
    (6443, &["BULKHEAD_LISTEN", "BULKHEAD_KUBE_API"]),
    (7443, &["BULKHEAD_LISTEN"]),
    (7444, &["BULKHEAD_LISTEN"]),
    (7480, &["BULKHEAD_METRICS_ADDRESS"]),
];

pub(super) fn find_refusals(file: &ClusterFile, facts: &Facts, machine: Machine<'_>) -> Vec<String> {
    let (spec, mut problems) = (machine.spec, Vec::new());
    if !is_joining(machine) {
        return problems;
    }
    if spec.name.is_none()
        && !machine.facts.has_joined()
        && machine.facts.hostname.split('.').next() == Some("localhost")
    {
        problems.push(format!(
            "its host name is {}; set its `name`",
            machine.facts.hostname
        ));
    }
    if !facts.hosts.iter().any(HostFacts::has_joined) {
        problems.extend(
            find_overlap(&file.init, machine)
                .map(|overlap| format!("{overlap}; set it to an unused network")),
        );
    }
    if joins_as(machine, Controller) {
        problems.extend(find_port_conflicts(machine));
    }
    problems
}

/// Returns the probable mistakes, with which a cluster can still work.
pub(super) fn find_warnings(facts: &Facts, machine: Machine<'_>) -> Vec<String> {
    let (spec, host, mut warnings) = (machine.spec, machine.facts, Vec::new());
    if !is_joining(machine) {
        return warnings;
    }
    let seconds = host.clock_offset.unsigned_abs();
    if seconds > CLOCK_TOLERANCE_SECONDS {
        let direction = if host.clock_offset > 0 {
            "ahead of"
        } else {
            "behind"
        };
        warnings.push(format!(
            "its clock is {seconds} s {direction} this machine's, so certificates may be rejected; run `timedatectl set-ntp true`"
        ));
    }
    if host.lacks_iproute {
        warnings.push("its routes and ports are not checked, because iproute2 is not installed".to_owned());
    }
    if let (None, Some(dialed), Some(own)) = (spec.address, host.ssh_address, host.route_address)
        && dialed != own
        && !dialed.is_loopback()
    {
        let clients = if spec.has(Controller) {
            "this machine and the other hosts"
        } else {
            "the other hosts"
        };
        warnings.push(format!(
            "its own address is {own}; unless {clients} can reach that address, first set `address: {dialed}`"
        ));
    }
    if let Some(overlap) = checks::recorded_init(facts).and_then(|init| find_overlap(init, machine)) {
        warnings.push(format!("{overlap}; move the host to another network"));
    }
    let mut nodes = facts.cluster.iter().flat_map(|cluster| &cluster.nodes);
    if joins_as(machine, Agent)
        && let Some(volumes) = nodes
            .find(|node| node.name == machine.name(Agent))
            .and_then(checks::list_volumes)
    {
        warnings.push(format!(
            "it replaces the node that had the data of {volumes}; if that disk is lost, use `ctl volume restore`"
        ));
    }
    Vec::from_iter(warnings.iter().map(|warning| format!("{}: {warning}", spec.ssh)))
}

fn joins_as(machine: Machine<'_>, role: Role) -> bool {
    machine.spec.has(role) && machine.facts.identity(role).is_none()
}

fn is_joining(machine: Machine<'_>) -> bool {
    Role::ALL.into_iter().any(|role| joins_as(machine, role))
}

/// A node takes addresses from both networks and routes them to its bridge, which would cut off the machines that have them.
fn find_overlap(init: &InitSettings, machine: Machine<'_>) -> Option<String> {
    let host = machine.facts;
    let addresses = [
        ("address", machine.spec.address),
        ("address", host.route_address),
        ("address", host.ssh_address),
        ("gateway", host.gateway),
    ];
    [("podCIDR", &init.pod_cidr), ("serviceCIDR", &init.service_cidr)]
        .into_iter()
        .find_map(|(field, cidr)| {
            let network: Ipv4Net = cidr.parse().ok()?;
            addresses.into_iter().find_map(|(kind, address)| {
                let address = address.filter(|address| network.contains(address))?;
                Some(format!("its {kind} {address} is in `init.{field}`, {network}"))
            })
        })
}

fn find_port_conflicts(machine: Machine<'_>) -> impl Iterator<Item = String> {
    CONTROLLER_PORTS
        .into_iter()
        .filter_map(move |(port, alternatives)| {
            let (program, settings) = (
                machine.facts.listeners.get(&port)?,
                machine.spec.roles.get(&Controller)?,
            );
            alternatives
                .iter()
                .all(|name| !settings.contains_key(*name))
                .then(|| {
                    format!(
                        "{program} uses port {port}, which the controller needs; stop it, or set {}",
                        alternatives.join(" or ")
                    )
                })
        })
}

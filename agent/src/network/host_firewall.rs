//! The commands that an administrator runs to admit the cluster's traffic in ufw and firewalld. Pure.
//!
//! Messages print them for pasting, so they have no placeholders and can be repeated. Their rules are permanent, because a reload of
//! firewalld discards all other rules (containers/netavark#723). `tests/vm/platforms/firewalls` runs them.

use std::fmt;
use std::net::Ipv4Addr;

use super::Protocol;
use super::encryption::wireguard_interfaces;
use super::node::tunnel_name;

/// The nftables table of firewalld.
pub(crate) const FIREWALLD_TABLE: &str = "inet firewalld";
/// The firewalld zone for the interfaces of the pod network.
pub(crate) const POD_ZONE: &str = "bulkhead";

/// A program that manages a machine's firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirewallManager {
    Ufw,
    Firewalld,
}

impl FirewallManager {
    /// Returns the command that opens ports for one address, or for all addresses.
    pub(crate) fn open_command(self, protocol: Protocol, ports: &[u16], source: Option<Ipv4Addr>) -> String {
        match self {
            Self::Ufw => {
                let source = source.map_or("any".to_owned(), |address| address.to_string());
                let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(",");
                format!("ufw allow proto {protocol} from {source} to any port {ports}")
            }
            Self::Firewalld => {
                let options = String::from_iter(ports.iter().map(|port| match source {
                    None => format!(" --add-port={port}/{protocol}"),
                    Some(address) => format!(
                        " --add-rich-rule='rule family=ipv4 source address={address} port port={port} protocol={protocol} accept'"
                    ),
                }));
                format!("firewall-cmd --permanent{options} && firewall-cmd --reload")
            }
        }
    }
}

impl fmt::Display for FirewallManager {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(match self {
            Self::Ufw => "ufw",
            Self::Firewalld => "firewalld",
        })
    }
}

/// Returns the command that creates [`POD_ZONE`].
///
/// The zone `trusted` would open all ports of the machine to pods. A zone's target also applies to forwarded packets, but its rich rules
/// do not. This zone therefore forwards everything, and rejects local ports except those of DNS, Ingresses, the APIs and the kubelet.
pub(crate) fn pod_zone_command(bridge: &str) -> String {
    let [first, second] = wireguard_interfaces(bridge);
    let interfaces =
        [bridge, &tunnel_name(bridge), &first, &second].map(|name| format!("--add-interface={name}"));
    let ports = [53, 80, 443, 6443, 7443, 10250].map(|port| format!("--add-port={port}/tcp"));
    // firewall-cmd accepts only one kind of change in each call.
    let changes = [
        "--add-rich-rule='rule protocol value=icmp accept' --add-rich-rule='rule priority=32767 reject'",
        &format!("--add-port=53/udp {}", ports.join(" ")),
        "--set-target=ACCEPT",
        &interfaces.join(" "),
    ];
    let changes = changes.map(|change| format!("firewall-cmd --permanent --zone={POD_ZONE} {change} && "));
    format!(
        "firewall-cmd --permanent --new-zone={POD_ZONE}; {}firewall-cmd --reload",
        changes.concat()
    )
}

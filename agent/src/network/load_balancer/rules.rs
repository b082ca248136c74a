//! The table `ip bh-lb`, which exists while the node holds a pool address.
//!
//! A pool address is a local address, so the node's own servers, node ports and host ports would be reachable at it. The table admits only
//! the Service's ports. It also keeps TCP connections alive across a move: a segment of a connection that this node does not know is passed
//! on to the previous node, which has its conntrack entry and responds directly to the client.

use std::net::Ipv4Addr;

use rpc::v1::ServiceView;

use crate::network::firewall::{delete_table_script, run_batch};
use crate::network::nft::{Netfilter, POOL_TABLE};
use crate::network::{NetworkError, Protocol};

/// The bit of the packet mark for a new connection to a pool address. Host ports ignore such connections.
pub(in crate::network) const POOL_ADDRESS_MARK: u32 = 0x0800_0000;

/// A pool address that the node holds.
#[derive(Debug)]
pub(super) struct HeldAddress<'a> {
    pub(super) address: Ipv4Addr,
    pub(super) service: &'a ServiceView,
    /// The node that may have established connections. It must be on the same subnet.
    pub(super) previous: Option<Ipv4Addr>,
}

/// Writes the table when its content changes or another program has deleted it.
#[derive(Debug, Default)]
pub(super) struct PoolTable {
    /// The content of the last successful write.
    written: Option<String>,
}

impl PoolTable {
    pub(super) async fn write(&mut self, held: &[HeldAddress<'_>]) -> Result<(), NetworkError> {
        let chains = Netfilter::open().and_then(|mut netfilter| netfilter.rule_comments(POOL_TABLE));
        let exists = !chains
            .map_err(NetworkError::io("read the rules for pool addresses"))?
            .is_empty();
        let handover = handover_rule(held);
        let wanted = table(held, &handover);
        let is_current = match held {
            [] => !exists,
            _ => exists && self.written.as_ref() == Some(&wanted),
        };
        if is_current {
            return Ok(());
        }
        self.written = None;
        let replace =
            async |table: String| run_batch("nft", &(delete_table_script(POOL_TABLE) + &table)).await;
        match replace(wanted.clone()).await {
            // The statement `dup` needs the kernel module nft_dup_ipv4.
            Err(error) if !handover.is_empty() => {
                tracing::warn!(%error, "established connections to a pool address cannot be passed to its previous node");
                replace(table(held, "")).await?
            }
            written => written?,
        };
        self.written = Some(wanted);
        Ok(())
    }
}

/// Returns the declaration of the table, or nothing if no address is held.
fn table(held: &[HeldAddress<'_>], handover: &str) -> String {
    if held.is_empty() {
        return String::new();
    }
    let addresses: Vec<String> = held.iter().map(|held| held.address.to_string()).collect();
    let ports = held.iter().flat_map(|held| {
        let ports = held.service.ports.iter();
        ports.filter_map(|port| {
            Some(format!(
                "{} . {} . {}",
                held.address,
                Protocol::from_name(&port.protocol)?,
                port.port
            ))
        })
    });
    let (addresses, ports) = (addresses.join(", "), Vec::from_iter(ports).join(", "));
    let is_new = "ip daddr @addresses meta l4proto { tcp, udp, sctp } ct state new";
    // The priority -120 is after conntrack and before the table of Services. A connection reaches `input` with the pool address only while
    // that table lacks the Service; it is dropped so that the client retries.
    format!(
        "table {POOL_TABLE} {{
  set addresses {{ type ipv4_addr; elements = {{ {addresses} }} }}
  set ports {{ type ipv4_addr . inet_proto . inet_service; elements = {{ {ports} }} }}
  chain screen {{
    ip daddr . meta l4proto . th dport @ports meta mark set meta mark | {POOL_ADDRESS_MARK} return
    meta l4proto tcp reject with tcp reset
    reject with icmp type port-unreachable
  }}
  chain prerouting {{
    type filter hook prerouting priority -120;
    {handover}
    {is_new} jump screen
  }}
  chain output {{
    type filter hook output priority -120;
    {is_new} jump screen
  }}
  chain input {{
    type filter hook input priority -10;
    {is_new} drop
  }}
}}
"
    )
}

fn handover_rule(held: &[HeldAddress<'_>]) -> String {
    let routes = held
        .iter()
        .filter_map(|held| Some(format!("{} : {}", held.address, held.previous?)));
    match Vec::from_iter(routes).join(", ") {
        routes if routes.is_empty() => routes,
        routes => format!(
            "ip daddr @addresses tcp flags & syn == 0 ct state new,invalid dup to ip daddr map {{ {routes} }} drop"
        ),
    }
}

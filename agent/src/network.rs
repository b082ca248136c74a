//! The node's pod network: a bridge, a veth pair per pod, WireGuard, VXLAN or routes to the other nodes, and the nftables tables for
//! the node, for Services and for NetworkPolicies.
//!
//! Every pod has a /32 address and uses the bridge's address as its gateway. Bridge ports are isolated, so all traffic is routed,
//! even between two pods of one node, and nothing depends on the host's br_netfilter. All calls are idempotent. The kernel's
//! state survives the agent, and a new agent finds it by name. `plan` computes the differences from the desired state, and `repair`
//! applies them.

mod bandwidth;
mod connect;
pub mod conntrack_cleanup;
mod conntrack_limits;
pub mod dns;
pub mod encryption;
mod firewall;
mod frontend;
pub(crate) mod host_firewall;
mod host_ports;
mod iptables;
mod kernel;
mod link;
pub(crate) mod load_balancer;
mod nft;
mod node;
mod plan;
mod pod;
pub mod policy;
pub mod probe;
mod repair;
pub(crate) mod resolv_conf;
pub mod services;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Once};

use ipnet::Ipv4Net;
use tokio::sync::{Mutex, watch};

pub(crate) use connect::connect_on_host;
pub use firewall::{HostPort, Protocol};
pub(crate) use node::VXLAN_PORT;
pub use repair::RepairReport;

use crate::items::ClusterItems;
use encryption::{EncryptionMode, PodTransport, WireguardKeys};
use firewall::Firewall;
use pod::AttachedPod;
use policy::{Identity, LocalPod, PolicyEnforcer};

/// The lowest configurable MTU: the datagram size that every IPv4 host accepts (RFC 791, section 3.1).
pub const MTU_MIN: u16 = 576;

/// The address ranges of the node and the cluster, and the transport between nodes.
#[derive(Clone, Debug)]
pub struct NetworkConfig {
    /// Name of the bridge, `bulkhead0` unless several agents share a network namespace.
    pub bridge: String,
    /// How packets travel between nodes.
    pub backend: Backend,
    /// Addresses of this node's pods; the first one is the bridge's.
    pub range: Ipv4Net,
    /// The cluster's pod range. Traffic within it is not masqueraded.
    pub cluster: Ipv4Net,
    /// The range of cluster IPs; `None` if the cluster has not reported one.
    pub services: Option<Ipv4Net>,
    /// Address by which other nodes reach this one.
    pub node_address: Ipv4Addr,
    /// The network between the nodes.
    pub underlay: Underlay,
}

impl NetworkConfig {
    /// Returns the destination that packets for `node_address` have when they arrive.
    fn local_address(&self) -> Ipv4Addr {
        self.underlay.local_address.unwrap_or(self.node_address)
    }
}

/// The properties of the network between the nodes that the node's interface does not show.
#[derive(Clone, Copy, Debug, Default)]
pub struct Underlay {
    /// The machine's own address, if NAT translates the node's address to it.
    pub local_address: Option<Ipv4Addr>,
    /// The largest packet that reaches other nodes. The interface's MTU applies if it is lower.
    pub mtu: Option<u16>,
    /// How the agent knows whether the node is behind NAT.
    pub nat: Nat,
}

/// How the agent knows whether its node is behind NAT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Nat {
    /// NAT is assumed between a private and a public address.
    #[default]
    Inferred,
    /// The administrator has declared that the node is behind NAT.
    Declared,
}

/// How packets travel between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// VXLAN tunnels, which work wherever nodes can reach each other.
    Vxlan,
    /// Plain routes, which are faster but require all nodes on one layer 2 network.
    HostGateway,
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Its address.
    pub address: Ipv4Addr,
    /// Addresses of its pods.
    pub range: Ipv4Net,
}

/// The network configuration of one pod.
#[derive(Debug)]
pub struct PodNet {
    /// The pod's uid; names its interfaces.
    pub uid: String,
    /// Its network namespace.
    pub netns: OwnedFd,
    /// Its address, out of the node's range.
    pub address: Ipv4Addr,
    /// Its bandwidth limits.
    pub bandwidth: Bandwidth,
    /// Its host ports.
    pub ports: Vec<HostPort>,
    /// The properties that NetworkPolicies match.
    pub identity: Identity,
}

/// Limits of a pod's traffic, in bits per second; `None` for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bandwidth {
    /// Limit of incoming traffic.
    pub ingress_bps: Option<u64>,
    /// Limit of outgoing traffic.
    pub egress_bps: Option<u64>,
}

/// Why the network could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A netlink request failed.
    #[error("failed to {what}")]
    Netlink {
        /// The failed operation.
        what: String,
        /// The kernel's error.
        source: rtnetlink::Error,
    },
    /// A file, a thread or a namespace failed.
    #[error("failed to {what}")]
    Io {
        /// The failed operation.
        what: String,
        /// Cause.
        source: io::Error,
    },
    /// A program such as `nft` or `tc` refused its input.
    #[error("{program} refused its rules: {message}")]
    Rules {
        /// Which program.
        program: &'static str,
        /// Its error output.
        message: String,
    },
    /// The kernel can't encrypt.
    #[error("this kernel has no WireGuard")]
    NoWireguard,
    /// No interface has the node's address.
    #[error(
        "no interface of this node has the address {address}; give the right one with --node-address. If NAT translates that address and the nodes use a tunnel, set BULKHEAD_BEHIND_NAT=true in /etc/bulkhead/agent.env"
    )]
    NoSuchAddress {
        /// The configured address.
        address: Ipv4Addr,
    },
    /// Another pod holds the node's port.
    #[error("port {port}/{protocol} of the node is taken by pod {uid}")]
    PortTaken {
        /// The port.
        port: u16,
        /// Its protocol.
        protocol: Protocol,
        /// The uid of the pod that holds it.
        uid: String,
    },
}

impl NetworkError {
    fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    fn netlink(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> Self {
        let what = what.into();
        move |source| Self::Netlink { what, source }
    }
}

/// The node's network. A lock serializes its changes to the kernel.
#[derive(Debug)]
pub struct Network {
    config: NetworkConfig,
    /// Index of the interface that has the node's local address.
    interface: u32,
    /// The kernel has WireGuard.
    has_wireguard: bool,
    state: Mutex<State>,
    enforcer: PolicyEnforcer,
    /// The warning that the host's firewall may drop pod traffic is logged only once.
    warned: Once,
}

/// The desired state, and the known state of the kernel.
#[derive(Debug)]
struct State {
    /// The last known MTU of `Network::interface`.
    interface_mtu: u32,
    /// The attached pods, by uid, and the probe.
    pods: BTreeMap<String, AttachedPod>,
    firewall: Firewall,
    /// `None` until the other nodes are known; existing routes are kept until then.
    peers: Option<Vec<Peer>>,
    encryption: EncryptionMode,
    keys: WireguardKeys,
    /// The kernel has the current encryption settings.
    is_encryption_applied: bool,
}

impl Network {
    /// Creates the bridge, the tunnel and the table, or takes over existing ones.
    pub async fn open(config: NetworkConfig) -> Result<Self, NetworkError> {
        Self::open_with_encryption(config, EncryptionMode::Plain).await
    }

    /// Like `open`, with the cluster's encryption settings.
    pub async fn open_with_encryption(
        config: NetworkConfig,
        mode: EncryptionMode,
    ) -> Result<Self, NetworkError> {
        let handle = link::connect()?;
        let address = match config.backend {
            Backend::Vxlan => config.local_address(),
            // Other nodes use the node's address as a next hop, which does not work through NAT.
            Backend::HostGateway => config.node_address,
        };
        let interface = node::find_interface(&handle, address).await?;
        let interface_mtu = link::read_mtu(&handle, interface).await?;
        let interface_mtu = interface_mtu.ok_or(NetworkError::NoSuchAddress { address })?;
        if config
            .underlay
            .mtu
            .is_some_and(|mtu| u32::from(mtu) > interface_mtu)
        {
            tracing::warn!(
                interface_mtu,
                "--mtu exceeds the interface's MTU, which applies instead"
            );
        }
        let state = State {
            interface_mtu,
            pods: BTreeMap::new(),
            firewall: Firewall::open().await?,
            peers: None,
            encryption: mode,
            keys: WireguardKeys::default(),
            is_encryption_applied: false,
        };
        let network = Self {
            config,
            interface,
            has_wireguard: encryption::has_wireguard(),
            state: Mutex::new(state),
            enforcer: PolicyEnforcer::open().map_err(NetworkError::io("open a netfilter socket"))?,
            warned: Once::new(),
        };
        let mut state = network.state.lock().await;
        network.reconcile(&handle, &mut state, &[]).await?.into_result()?;
        state.is_encryption_applied = true;
        drop(state);
        conntrack_limits::raise_limits(); // writing the NAT rules has loaded the conntrack module
        Ok(network)
    }

    /// MTU of the network between the nodes.
    fn underlay_mtu(&self, state: &State) -> u32 {
        let configured = self.config.underlay.mtu.map_or(u32::MAX, u32::from);
        configured.min(state.interface_mtu)
    }

    /// MTU of pods and bridge.
    fn mtu(&self, state: &State) -> u32 {
        node::pod_mtu(
            self.underlay_mtu(state),
            self.config.backend,
            state.encryption.config().is_some(),
        )
    }

    /// Applies the cluster's encryption settings. `is_settled` means that all nodes already send through the interface that the
    /// settings name.
    pub async fn set_encryption(
        &self,
        mode: EncryptionMode,
        is_settled: bool,
    ) -> Result<PodTransport, NetworkError> {
        let mut state = self.state.lock().await;
        let are_keys_due = state.keys.set_settled(is_settled) && mode.config().is_some();
        if state.encryption != mode || are_keys_due {
            state.is_encryption_applied = false;
            state.encryption = mode;
        }
        if !state.is_encryption_applied {
            let report = self.reconcile(&link::connect()?, &mut state, &[]).await?;
            // Ignore `report.disconnected_pods`: a pod without an interface is not a failure of encryption.
            if let Some(error) = report.errors.into_iter().next() {
                return Err(error);
            }
            state.is_encryption_applied = true;
        }
        Ok(PodTransport::new(
            &state.encryption,
            &state.keys,
            self.config.backend,
            self.has_wireguard,
        ))
    }

    /// Starts enforcing the policies of `services`: at once for `pods`, which an earlier agent attached, and for every later pod before it
    /// has an interface. `node` is the name of this node.
    pub async fn start_policies(
        &self,
        pods: Vec<(String, LocalPod)>,
        services: watch::Receiver<Arc<ClusterItems>>,
        node: &str,
    ) -> Result<(), NetworkError> {
        let is_first_write = self.enforcer.start(&self.config, pods, services, node).await?;
        self.add_fail_closed_rules(&link::connect()?, is_first_write)
            .await
    }

    /// Adds the routing rules that drop every packet that the policy tables have not checked.
    async fn add_fail_closed_rules(
        &self,
        handle: &rtnetlink::Handle,
        is_first_write: bool,
    ) -> Result<(), NetworkError> {
        for gate in node::fail_closed_rules(&self.config)
            .into_iter()
            .filter(|_| is_first_write)
        {
            kernel::add_entry(handle, &plan::Entry::FailClosedRule(gate), 0).await?;
        }
        Ok(())
    }

    /// Returns addresses of deleted pods that some node's policies may still admit. `settled` is the revision that all nodes have reached.
    pub async fn quarantined_addresses(&self, settled: u64) -> BTreeSet<Ipv4Addr> {
        self.enforcer.quarantined_addresses(settled).await
    }

    /// Enforces policies and repairs foreign changes until the sender of `services` is dropped. `applied` receives the revision that the
    /// kernel enforces.
    pub async fn enforce_policies(
        &self,
        services: &mut watch::Receiver<Arc<ClusterItems>>,
        applied: &watch::Sender<u64>,
    ) {
        self.enforcer.enforce(&self.config, services, applied).await;
    }

    /// Returns a guard that blocks `attach` until it is dropped.
    #[cfg(test)]
    pub(crate) async fn block_attach(&self) -> impl Sized {
        self.state.lock().await
    }

    /// Gives a pod its `eth0`, routes, bandwidth limits and host ports. A repeated call only updates the limits. After a failure,
    /// removing the pod's network namespace removes all leftovers.
    pub async fn attach(&self, pod: &PodNet) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        let mut ports = pod.ports.clone();
        for port in &mut ports {
            if port.host_ip == Some(self.config.node_address) {
                port.host_ip = Some(self.config.local_address());
            }
        }
        if let Some((port, uid)) = state.firewall.ports.conflict(&pod.uid, &ports) {
            return Err(NetworkError::PortTaken {
                port: port.host_port,
                protocol: port.protocol,
                uid,
            });
        }
        let handle = link::connect()?;
        let netns = pod.netns.try_clone();
        let attached = AttachedPod {
            netns: Arc::new(netns.map_err(NetworkError::io("copy a descriptor"))?),
            address: pod.address,
            bandwidth: pod.bandwidth,
        };
        let known = self
            .enforcer
            .add_pod(&self.config, &pod.uid, pod.address, &pod.identity);
        self.add_fail_closed_rules(&handle, known.await?).await?;
        let plugged = self
            .connect_to_bridge(&handle, &mut state, &pod.uid, attached)
            .await?;
        let before = match plugged.is_new {
            true => Bandwidth::default(),
            false => bandwidth::read(&handle, &[&pod.uid]).await?.swap_remove(0),
        };
        bandwidth::apply(&handle, &pod.uid, before, pod.bandwidth).await?;
        state.firewall.ports.assign(&pod.uid, pod.address, &ports);
        state.firewall.write(&self.config).await
    }

    /// Gives a network namespace its veth pair and routes, and records it for repairs.
    async fn connect_to_bridge(
        &self,
        handle: &rtnetlink::Handle,
        state: &mut State,
        uid: &str,
        attached: AttachedPod,
    ) -> Result<pod::VethIndices, NetworkError> {
        let plugged = pod::ensure_veth(handle, &self.config, self.mtu(state), uid, &attached).await?;
        let port = pod::host_veth_name(uid);
        for entry in pod::entries(&self.config.bridge, &port, attached.address) {
            let index = match entry.link() == Some(&port) {
                true => plugged.port,
                false => plugged.bridge,
            };
            kernel::add_entry(handle, &entry, index).await?;
        }
        state.pods.insert(uid.to_owned(), attached);
        Ok(plugged)
    }

    /// Removes the objects that outlive the pod's network namespace: host ports, routes and the egress limiter.
    pub async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.firewall.ports.release(uid);
        state.firewall.write(&self.config).await?;
        let handle = link::connect()?;
        if let Some(pod) = state.pods.get(uid) {
            // The route is removed first, so that no packet triggers a neighbour lookup.
            let entries = pod::entries(&self.config.bridge, &pod::host_veth_name(uid), pod.address);
            for entry in entries.iter().rev() {
                kernel::delete_entry(&handle, entry).await?;
            }
            state.pods.remove(uid);
        }
        let gone = pod::host_veth_name(uid);
        self.enforcer.retain(&self.config, &|link| link != gone).await?;
        link::remove(&handle, &bandwidth::limiter_name(uid)).await
    }

    /// The limits that the kernel enforces on a pod's traffic.
    pub async fn bandwidth(&self, uid: &str) -> Result<Bandwidth, NetworkError> {
        Ok(bandwidth::read(&link::connect()?, &[uid]).await?.swap_remove(0))
    }

    /// Makes policies aware of the other nodes before [`Network::start_policies`] first writes them, so that a restart does not interrupt
    /// the connections of those nodes.
    pub async fn set_policy_peers(&self, peers: &[Peer]) -> Result<(), NetworkError> {
        self.enforcer.set_peers(&self.config, peers).await
    }

    /// Sets the routes to the other nodes, and removes the routes to nodes that are not in `peers`.
    pub async fn set_peers(&self, peers: &[Peer]) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.peers = Some(peers.to_vec());
        self.enforcer.set_peers(&self.config, peers).await?;
        self.reconcile(&link::connect()?, &mut state, &[])
            .await?
            .into_result()
    }

    /// Removes the interfaces of pods that are not in `uids`, left by an agent that was killed at the wrong moment.
    pub async fn retain(&self, uids: &[String]) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.pods.retain(|uid, _| uids.contains(uid));
        state.firewall.ports.retain(uids);
        state.firewall.write(&self.config).await?;
        let handle = link::connect()?;
        let keep: Vec<String> = uids
            .iter()
            .flat_map(|uid| [pod::host_veth_name(uid), bandwidth::limiter_name(uid)])
            .collect();
        for name in link::list_names(&handle).await? {
            let ours = name.starts_with(pod::HOST_PREFIX) || name.starts_with(bandwidth::LIMITER_PREFIX);
            if ours && !keep.contains(&name) {
                link::remove(&handle, &name).await?;
            }
        }
        let stays = |link: &str| keep.iter().any(|kept| kept == link);
        self.enforcer.retain(&self.config, &stays).await
    }

    /// Removes the host ports of pods that have not been attached since `open`.
    pub async fn drop_inherited_ports(&self) -> Result<(), NetworkError> {
        let mut state = self.state.lock().await;
        state.firewall.ports.drop_inherited();
        state.firewall.write(&self.config).await
    }

    /// Removes bridge, tunnel, routes and tables: the node leaves the cluster.
    pub async fn close(self) -> Result<(), NetworkError> {
        self.retain(&[]).await?;
        let handle = link::connect()?;
        link::remove(&handle, &self.config.bridge).await?;
        link::remove(&handle, &node::tunnel_name(&self.config.bridge)).await?;
        for encrypted in encryption::wireguard_interfaces(&self.config.bridge) {
            link::remove(&handle, &encrypted).await?;
        }
        let link = self.config.bridge.clone();
        kernel::delete_entry(&handle, &plan::Entry::Rule { link }).await?;
        for gate in node::fail_closed_rules(&self.config) {
            kernel::delete_entry(&handle, &plan::Entry::FailClosedRule(gate)).await?;
        }
        kernel::delete_own_routes(&handle).await?;
        load_balancer::remove_addresses(&handle, &self.config).await?;
        for table in nft::TABLES {
            firewall::run_batch("nft", &firewall::delete_table_script(table)).await?;
        }
        iptables::remove_rules(&self.config.bridge).await
    }

    /// The bridge's address, where the node's services for pods listen.
    pub fn gateway(&self) -> Ipv4Addr {
        gateway(self.config.range)
    }
}

/// Whether an address is not routed on the internet. Carrier-grade NAT and Tailscale use 100.64.0.0/10 (RFC 6598).
pub(crate) fn is_private(address: Ipv4Addr) -> bool {
    address.is_private() || address.is_link_local() || matches!(address.octets(), [100, 64..128, ..])
}

/// First address of a range.
pub fn gateway(range: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() | 1)
}

/// The probe's address: the last one of a range, which no release assigns to a pod.
fn probe_address(range: Ipv4Net) -> Ipv4Addr {
    range.broadcast()
}

/// Returns the DNS address on every node: the tenth address of the Service range, which manifests commonly hard-code.
pub fn name_server(services: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(services.network().to_bits() | 10)
}

/// Eight hexadecimal digits that stand for a uid in interface names, which have at most fifteen characters.
fn uid_hash(uid: &str) -> String {
    use sha2::{Digest, Sha256};
    hex::encode(Sha256::digest(uid.as_bytes()).get(..4).unwrap_or_default())
}

/// Name of the node's end of a pod's veth pair.
pub(crate) fn pod_interface(uid: &str) -> String {
    pod::host_veth_name(uid)
}
